"""Effects are requests from the coordinator to the leader, which carries them out in order."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Self

from pydantic import Field

from fluffle.aggregator.strategies.base import State
from fluffle.schemas import (
    Assignment,
    ClientFailed,
    ClientUpdate,
    Evaluation,
    GlobalModel,
    UnmaskRequest,
)
from fluffle.schemas.wire.auc_bins import AucBins
from fluffle.schemas.wire.update_facts import UpdateFacts

#: The sender of a deadly turn's failure, which counts for no machine.
NO_WORKER = "dispatcher"

_FACTS = tuple(UpdateFacts.model_fields)


class UpdateRecord(UpdateFacts):
    """What the ledger stores about an update that was added to the buffer: its facts and what the
    aggregator has measured, but not its tensors.
    """

    staleness: int
    #: The length of each group of tensors (``norms_of``).
    norms: dict[str, float] = Field(default_factory=dict)

    @classmethod
    def of(
        cls, update: ClientUpdate, staleness: int, norms: dict[str, float] | None = None
    ) -> Self:
        """Returns the record of this update."""
        values = update.__dict__
        fields = {name: values[name] for name in _FACTS}
        fields["staleness"] = staleness
        fields["norms"] = norms or {}
        return cls.unchecked(fields)

    @classmethod
    def unchecked(cls, fields: dict[str, Any]) -> Self:
        """Returns a record with a value for each field, without validating the values again. Every
        update passes here, and ``model_construct`` takes several times as long.
        """
        record = cls.__new__(cls)
        empty = {"__pydantic_extra__": None, "__pydantic_private__": None}  # instead of {}
        record.__setstate__({"__dict__": fields, "__pydantic_fields_set__": set(fields), **empty})
        return record


@dataclass(frozen=True, slots=True)
class Publish:
    """Send this model to all workers."""

    model: GlobalModel


@dataclass(frozen=True, slots=True)
class Assign:
    """Put these turns into the work queue."""

    assignments: Sequence[Assignment]
    expires_s: float
    #: Whether these turns are already open, and are meant for another worker.
    needs_other_worker: bool = False
    #: For turns on which workers have died: those that may try them, or () for any. Otherwise None.
    only_for: tuple[str, ...] | None = None


@dataclass(frozen=True, slots=True)
class Hold:
    """Do not ack this update until the ledger has stored it."""

    update_id: str


@dataclass(frozen=True, slots=True)
class Duplicate:
    """This update was already counted. Ack the message, and do nothing else."""

    update_id: str


@dataclass(frozen=True, slots=True)
class Reject:
    """Reject the message. Record the reason, store a copy, and ack the message."""

    update_id: str
    reason: str
    #: What exactly is wrong with this message, for the log.
    detail: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class MakeVersion:
    """Store this version with its updates, then ack the updates."""

    version: int
    state: State
    closed_by: str
    #: The updates that the ledger has not recorded yet.
    records: Sequence[UpdateRecord]
    #: The number of the next turn.
    turn: int
    #: Versions whose evaluations the strategy has received since the last version.
    heard: Sequence[int] = ()
    #: The model to publish after the ledger has recorded the version. None for the last version,
    #: and within a round.
    model: GlobalModel | None = None
    #: The run's time as the strategy was told it. A replay needs exactly this number.
    at_s: float | None = None


@dataclass(frozen=True, slots=True)
class SaveBuffer:
    """Make a partial checkpoint. Store the open buffer, then ack the buffer's updates."""

    state: State
    records: Sequence[UpdateRecord]
    #: Updates that will be aggregated when the buffer closes, in the order of their clients. Only
    #: deterministic cohorts have such updates.
    waiting: Sequence[ClientUpdate]
    turn: int
    #: Whether to store the whole state. A user's ``accept`` may change more than ``buffer/…``.
    whole: bool = False


@dataclass(frozen=True, slots=True)
class RejectBuffer:
    """Reject the updates of the saved open buffer after all. They are all of this client."""

    client: str
    reason: str


@dataclass(frozen=True, slots=True)
class RecordDeparture:
    """Record that a site has withdrawn, so that a restart and a replay forget it too."""

    site: str


@dataclass(frozen=True, slots=True)
class RecordNewData:
    """Record the newest editions of the data, and forget the best version."""

    editions: dict[str, int]
    #: Only this version and later ones can be the best one.
    compared_from: int


@dataclass(frozen=True, slots=True)
class Unmask:
    """Ask the helper for the sum of the masks in a closed buffer. Accept no updates until the
    helper answers.
    """

    request: UnmaskRequest


@dataclass(frozen=True, slots=True)
class RecordFailure:
    """Record a failed training, then ack the message that reported it, if there is one."""

    failure: ClientFailed
    #: Whether the coordinator requested this training, and still expects the answer. The ledger
    #: records fewer details of other failures.
    asked: bool


@dataclass(frozen=True, slots=True)
class SkipFailure:
    """Ack a failure without recording it, because it may be its worker's and not its client's."""

    update_id: str


@dataclass(frozen=True, slots=True)
class BlameWorker:
    """Record that a client has failed on this worker, and that another worker has trained it."""

    worker: str
    client: str
    error: str
    #: For how long the worker therefore gets no turns. 0 if no new backoff begins.
    backoff_s: float


@dataclass(frozen=True, slots=True)
class NoteSpeculation:
    """Tell people that a turn gets a speculative attempt because of this worker."""

    worker: str
    client: str
    #: False if the turn only takes long.
    is_missing: bool


@dataclass(frozen=True, slots=True)
class RecordEvaluation:
    """Record an evaluation, then ack its message. A mean over sites has no message."""

    evaluation: Evaluation
    #: Whether the strategy receives the evaluation before it makes the next version.
    heard: bool = False


@dataclass(frozen=True, slots=True)
class RecordSiteResult:
    """Record the metrics of a site's held-out examples, then ack their message."""

    site: str
    evaluation: Evaluation


@dataclass(frozen=True, slots=True)
class RecordDropouts:
    """Record turns that returned nothing before their deadline."""

    assignments: Sequence[Assignment]


@dataclass(frozen=True, slots=True)
class CallAt:
    """Call ``on_timer`` at this time. The next effect ``CallAt`` replaces this effect."""

    time: float


@dataclass(frozen=True, slots=True)
class Finish:
    """The run has ended. ``unused``: those updates of the last, unfinished buffer that are not in
    the ledger yet.
    """

    status: str
    detail: str
    unused: Sequence[UpdateRecord]
    #: The clients whose turns were still open.
    unfinished: Sequence[str] = field(default=(), compare=False)


Effect = (
    Publish
    | Assign
    | Hold
    | Duplicate
    | Reject
    | MakeVersion
    | SaveBuffer
    | RejectBuffer
    | RecordDeparture
    | RecordNewData
    | Unmask
    | RecordFailure
    | SkipFailure
    | BlameWorker
    | NoteSpeculation
    | RecordEvaluation
    | RecordSiteResult
    | RecordDropouts
    | CallAt
    | Finish
)


#: The outlier check knows the first updates of so many clients, and those of so many versions.
FIRSTS = 20
VERSIONS = 20


@dataclass(slots=True)
class ResumeState:
    """The state that the ledger stores, so that a run can continue."""

    version: int = 0
    #: None before version 0 exists.
    state: State | None = None
    #: The number of the next turn.
    turn: int = 0
    #: The number of updates in all versions.
    updates: int = 0
    #: Updates of the open buffer that a partial checkpoint contains.
    buffered: list[UpdateRecord] = field(default_factory=list)
    waiting: list[ClientUpdate] = field(default_factory=list)
    #: For each client, the name of the state from which the client continues. Empty if clients keep
    #: no state.
    states: dict[str, str] = field(default_factory=dict)
    #: For each site, the newest base version of its counted updates.
    residents: dict[str, int] = field(default_factory=dict)
    #: With ``[dp_sgd]``: how many updates of each client have arrived, counted or not.
    trainings: dict[str, int] = field(default_factory=dict)
    #: With ``[dp_sgd]``: the noisy number of patients in each client's first update.
    noisy_counts: dict[str, int] = field(default_factory=dict)
    #: The sites that have reported a failure, and have no update in the ledger.
    failed_sites: list[str] = field(default_factory=list)
    #: The number of the next attempt for this version. Earlier attempts were already published.
    attempt: int = 0
    #: The secret for sampling cohorts, if the run has one.
    sampling_key: bytes | None = None
    #: The duration of the run before the aggregator started this time, in seconds.
    elapsed_s: float = 0.0
    #: The updates of each of the last versions, oldest first.
    recent: list[list[UpdateRecord]] = field(default_factory=list)
    #: The first update of each of the first clients.
    firsts: list[UpdateRecord] = field(default_factory=list)
    #: Every version with its updates, in order, for selections that learn. This iterator can be
    #: read only once.
    history: Iterable[tuple[int, list[UpdateRecord]]] = ()
    #: ``unheard``: the evaluations that the strategy has not received yet, by version. ``heard``:
    #: the newest version whose evaluation the strategy has received or will receive.
    unheard: list[tuple[int, dict[str, float]]] = field(default_factory=list)
    heard: int = -1
    #: Evaluated versions in order, with their metrics, as far as they can be compared with the
    #: newest evaluation. ``yardstick``: that of the newest evaluation; "" if there is none.
    evaluations: list[tuple[int, dict[str, float]]] = field(default_factory=list)
    yardstick: str = ""
    #: As in the last ``RecordNewData``.
    editions: dict[str, int] = field(default_factory=dict)
    compared_from: int = 0
    #: As in ``Suspects``.
    send_change: frozenset[str] = frozenset()
    #: For each site that shares metrics: its newest metrics, by version.
    site_results: dict[str, dict[int, dict[str, float]]] = field(default_factory=dict)
    #: The bins that came with these metrics, by site and version.
    site_bins: dict[tuple[str, int], AucBins] = field(default_factory=dict)
