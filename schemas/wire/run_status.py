"""A snapshot: the present state of a run, sent by its leader for display only.

A snapshot may arrive late or get lost. This does no harm: each snapshot contains the whole
state, and no decision depends on snapshots.
"""

from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from fluffle.schemas.wire.field_types import Count, Metrics, Seconds
from fluffle.schemas.wire.update_facts import SiteHealth

#: A snapshot names at most this many turns, and at most this many workers. The other turns and
#: workers are only counted.
MAX_NAMED = 20
#: It has the health of at most this many sites, those with a trouble first.
MAX_HEALTH = 100
#: The file with the newest snapshot, in a run's folder.
LIVE = "live.json"
#: The largest size of a snapshot.
MAX_BYTES = 64 * 1024
#: What logs and displays say while an endless run rests.
RESTS = (
    "The run rests, because it has learnt the present data. It goes on when a site has new data."
)
#: What they say with ``experiment.hold``.
HELD = "The run is held at its newest version. To let it learn, remove experiment.hold."
#: A site reports its work every few seconds. The work is taken to go on for this time.
SITE_REPORTED_S = 30.0

_Text = Annotated[str, Field(max_length=400)]
_Moment = Annotated[float, Field(ge=0, le=1e12)]


class _Part(BaseModel):
    model_config = ConfigDict(frozen=True, strict=True, extra="ignore", allow_inf_nan=False)


class OpenTurn(_Part):
    """A client that has a turn and has not answered yet."""

    client: _Text
    version: Count
    #: Seconds since the turn was issued, by the run's clock. The time includes the wait for a
    #: worker.
    for_s: Seconds
    #: The worker that trains the client, if known.
    worker: _Text | None = None
    #: The client's name in its data, if the leader knows one.
    name: _Text = ""


class Participant(_Part):
    """A connected worker or site."""

    name: _Text
    slots: Count
    #: The time of its last message, in seconds since 1970.
    heard_at: _Moment
    #: The device on which it trains, such as "CPU"; empty if it has not named one.
    trained_on: _Text = ""
    #: Such as "downloading, 40 %, 1.8 Mbit/s"; empty if it transfers nothing.
    transfer: _Text = ""


class QueueDepth(_Part):
    """A queue, with the number of its messages and consumers."""

    ready: Count
    consumers: Count | None = None


class RunStatus(_Part):
    """The state of a run at one moment, for display. ``MAX_NAMED`` limits its size."""

    run_id: _Text
    #: A number that grows with every start of an aggregator. The number identifies the process that
    #: sent this snapshot.
    epoch: Count
    #: The time of this state, in seconds since 1970.
    at: _Moment
    name: _Text
    task: _Text
    strategy: _Text
    mode: _Text
    clients: Count
    #: "initialising", "running", "finishing" or "done".
    phase: _Text
    #: The newest version of the model. -1: there is none yet.
    version: Annotated[int, Field(ge=-1)]
    of_versions: Count
    #: The counted updates of all versions.
    counted: Count
    elapsed_s: Seconds
    virtual: bool = False
    #: The host of the leader.
    host: _Text = ""
    #: The end of the run: "finished", "aborted", "failed" or "stopped"; empty while it continues.
    ended: _Text = ""
    #: ``trigger``: what is counted to close the open buffer, such as updates or examples.
    #: ``filled``: the present count in the buffer. ``goal``: the count that closes the buffer.
    trigger: _Text
    filled: Count
    goal: Count
    #: The number of updates in the buffer.
    buffered: Count
    #: The number of open turns; None if only sites train. ``turns`` names the oldest open turns.
    in_flight: Count | None
    concurrency: Count | None
    turns: Annotated[list[OpenTurn], Field(max_length=MAX_NAMED)]
    #: The number of connected workers, and the number of their slots. ``present`` names the most
    #: recently active workers.
    workers: Count
    slots: Count
    present: Annotated[list[Participant], Field(max_length=MAX_NAMED)]
    #: How many of ``workers`` take turns, and are no sites.
    pooled_workers: Count = 0
    #: The workers that have lately vanished without a goodbye, the last one first.
    lost_workers: Annotated[list[_Text], Field(max_length=MAX_NAMED)] = Field(default_factory=list)
    #: The last evaluation.
    evaluated_version: Count | None = None
    metrics: Metrics = Field(default_factory=dict)
    #: That version, if its loss is not finite.
    diverged_at: Count | None = None
    #: If the run has finished with an earlier version than its last: this version, and its metrics.
    result_version: Count | None = None
    result_metrics: Metrics = Field(default_factory=dict)
    #: ``experiment.best_by``; empty if it is not set.
    best_by: _Text = ""
    #: The queues of the federation, as last seen by the leader.
    depths: dict[_Text, QueueDepth] = Field(default_factory=dict, max_length=MAX_NAMED)
    #: A problem with the broker; empty if there is none.
    broker: _Text = ""
    #: The trainings that have failed since the last usable update, and the last reason.
    failed_in_a_row: Count = 0
    failure: _Text = ""
    #: The real seconds since the last answer of a client, and the longest of the recent pauses.
    pause_s: Seconds = 0.0
    longest_pause_s: Seconds = 0.0
    #: For whom the next version waits, or without which sites the run goes on.
    missing_sites: _Text = ""
    #: What to do if an evaluation is overdue.
    missing_evaluator: _Text = ""
    #: A sentence about the evaluations that have failed.
    failed_evaluations: _Text = ""
    #: Whether an endless run rests, because no site has new data.
    rests: bool = False
    #: Whether it rests because of ``experiment.hold``.
    is_held: bool = False
    #: What the sites of an endless run have last said, by their names.
    health: dict[_Text, SiteHealth] = Field(default_factory=dict, max_length=MAX_HEALTH)
    #: Who spends most of its time on transfers, and the key that helps.
    slow_link: _Text = ""
    #: The share of the recent time that the leader has spent on each stage of its work.
    busy: dict[_Text, float] = Field(default_factory=dict, max_length=MAX_NAMED)

    @property
    def transfers(self) -> dict[str, str]:
        """The downloads and uploads, by the name of their worker or site."""
        return {one.name: one.transfer for one in self.present if one.transfer}

    def body(self) -> bytes:
        """Returns the state as bytes, for a file or a message."""
        return self.model_dump_json().encode()


def parse_run_status(body: bytes) -> RunStatus | None:
    """Returns the state of a run from these bytes; None if this release cannot read them."""
    if len(body) > MAX_BYTES:
        return None
    try:
        return RunStatus.model_validate_json(body)
    except ValidationError:
        return None
