"""The headers that add to the body of a run's message.

A receiver refuses unknown fields in a body, and ignores unknown headers. A header has at most 512
characters. ``task_headers``, ``verdict_headers``, ``protection`` and ``refusal_codes`` write
further headers. ``decoded_headers`` has types for receivers.
"""

from collections.abc import Mapping

from fluffle.schemas.wire.auc_bins import AUC_BINS, AucBins
from fluffle.schemas.wire.field_types import Strict

# ---- of a model

#: The largest allowed staleness, if there is a limit.
MAX_STALENESS = "max_staleness"
#: The version with which a restarted aggregator began. Newer ones of its predecessors are lost.
RESUMED_FROM = "resumed_from"
#: This last version will come again, with ``BEST_VERSION``.
BEST_FOLLOWS = "best_follows"
#: The number of the best version. Unless it is the last one, its tensors come with this prefix.
BEST_VERSION = "best_version"
BEST_TENSORS = f"{BEST_VERSION}/"
#: The run's result is its best version, and not its last one.
BEST_IS_RESULT = "best_is_result"
#: With the last version: the run has failed.
FAILED = "failed"
#: The leader keeps the states of pooled clients (``client_states.StateOffer``).
STATE_OFFER = "state_offer"
#: The parts of ``WorkerNews``. ``RESTING`` has its backoffs.
FINISHED_TURNS = "finished_turns"
RESTING = "resting"
PREFETCH = "prefetch"
ELAPSED_MS = "elapsed_ms"

# ---- of a turn

#: The turn is a retry or a speculative attempt. A worker that has already tried it passes.
COPY = "copy"
#: The ``worker_key``s of those that may train the turn. The others pass.
ONLY_FOR = "only_for"
#: Its value if every worker of this protocol may.
EVERYBODY = "*"

# ---- of a failure

#: The worker has not trained the turn, and leaves it to the others.
PASSED = "passed"
#: With ``PASSED``: the broker has delivered the turn before, and it may have killed that worker.
RETURNED = "returned"

# ---- of an update

#: Its ``OptionalFacts``, as JSON.
FACTS = "facts"
#: An approval or a privacy budget limits how many more updates the site may send.
RATIONED = "rationed"
#: The evaluations that the site has approved are used up.
NO_EVALUATIONS = "no_evaluations"

# ---- of an evaluation

#: The fields that travel as JSON, each in a header of its name. A site's audit log shows them.
EVALUATION_FIELDS: Mapping[str, type[Strict]] = {AUC_BINS: AucBins}

# ---- of an event

#: The device on which a worker trains.
TRAINED_ON = "trained_on"
#: The ``Progress`` of a download or an upload.
TRANSFER = "transfer"
#: A pooled worker has a turn, and will send its next heartbeat within so many seconds.
NEXT_SIGN = "next_sign"
#: The memory of a pooled worker's machine or container, in bytes.
MEMORY = "memory"
#: With "left": the worker's process has died while it trained the event's client.
CRASHED = "crashed"
#: With "training": the number of a pooled client's examples.
EXAMPLES = "examples"
#: With "training": its ``PauseReport``.
PAUSE = "still"
#: With "joined": the newest version after ``RESUMED_FROM`` that the site had received. The site's
#: answers repeat it, because an event may be lost.
LOST_VERSION = "lost_version"
