"""``[participation]``: which clients train, and when."""

from typing import Annotated, Literal

from pydantic import Field

from fluffle.schemas.table_base import (
    Fraction,
    KeywordArguments,
    MayChange,
    OnlyWith,
    Positive,
    Range,
    Table,
)

#: The name of a site, which is also its user on the broker. The name must not contain dots, because
#: the permission for a site's queues (``site.…``) could then also match the queues of another site.
SITE_NAME = r"^[A-Za-z0-9][A-Za-z0-9_-]{0,63}$"
Resident = Annotated[str, Field(pattern=SITE_NAME)]

MAX_SITES = 500
#: The default limit for the time of a turn.
LONGEST_TURN_S = 600.0


class ParticipationTable(Table):
    """Which clients train, and when."""

    #: concurrent: a fixed number of clients trains at any time (asynchronous). cohort: a new group
    #: of clients trains for each version (synchronous rounds).
    mode: Literal["concurrent", "cohort"] = "concurrent"
    #: concurrent: the number of clients that train at the same time (M). Default: all.
    concurrency: Annotated[
        Annotated[int, Field(ge=1)] | None,
        OnlyWith("mode", ("concurrent",), instead="sampling_rate"),
    ] = None
    #: cohort: the share of clients selected for each version.
    sampling_rate: Annotated[Fraction, OnlyWith("mode", ("cohort",))] = 1.0
    #: cohort: how many clients to select for each update that the quorum needs. With 1.3, the
    #: cohort has 30 % more clients than the quorum needs.
    over_selection: Annotated[float, OnlyWith("mode", ("cohort",))] = Field(
        1.0, ge=1, allow_inf_nan=False
    )
    #: How clients are selected. uniform: at random. power-of-choice: prefer clients with large
    #: losses. oort: prefer useful and fast clients. min-separation: after each turn, a client
    #: pauses for a number of versions. You can also name FILE.py:Class beside the experiment file,
    #: or a selection of an installed package. See docs/simulate.md.
    selection: str = Field("uniform", max_length=256)
    #: Keyword arguments of the selection.
    selection_parameters: KeywordArguments | None = None
    #: Select only clients that are available, and neither busy nor idle after their last turn
    #: (pause_s). This key has an effect only under the virtual clock; under the real clock, any
    #: client can be selected. false: an unavailable client can also be selected, and its turn waits
    #: until the client is available.
    only_available: bool = True
    #: Stop a training as soon as its update would be too stale to count. concurrent: the training
    #: stops when its staleness exceeds aggregation.max_staleness, and the client then trains the
    #: newest model. cohort: the training stops when the aggregator has made the next version
    #: without it, and the turn ends. With this key, the strategy ringmaster is Algorithm 5 of its
    #: paper.
    stop_stale: bool = False
    #: concurrent: a client that has trained the newest version waits for the next one, as a site
    #: does. Set this key to predict the time and the bytes of a run with sites.
    once_per_version: Annotated[bool | None, OnlyWith("mode", ("concurrent",))] = None
    #: A turn without an update after this time (in seconds) is a dropout. Default: three times the
    #: duration of the longest of the last 100 turns, but at least 10 and at most 600. Until 5 turns
    #: have ended, the default is 600. If you do not set this key, a turn may take longer as long as
    #: it waits for a worker, or its client makes progress. Under the virtual clock, this exception
    #: holds only in runs whose versions wait for such clients (see aggregation.deadline_s).
    assignment_deadline_s: Annotated[Positive | None, MayChange()] = None
    #: The time for which a client is idle between its turns, in seconds, drawn uniformly from [low,
    #: high].
    pause_s: Range = (0.0, 0.0)
    #: Gives clients different ranks of the model's LoRA adapter (PEFT), such as [4, 8]. Client 0
    #: has the first rank, client 1 the second, and the list repeats. A client with the rank r
    #: receives, trains and sends only r rows of the matrix A and r columns of B. Default: all
    #: clients have the model's rank.
    lora_ranks: (
        Annotated[tuple[Annotated[int, Field(ge=1)], ...], Field(strict=False, min_length=1)] | None
    ) = None
    #: The names of the sites that may take part with their own data. Workers see this list, because
    #: it is sent with the model. Default: none.
    residents: Annotated[
        Annotated[tuple[Resident, ...], Field(strict=False, max_length=MAX_SITES)] | None,
        MayChange(unless=lambda experiment: experiment.has_fixed_sites),
    ] = None
    #: Allow sites, workers and evaluators to use their own variants of the task's files, for
    #: example to read other formats. By default, they refuse a task whose hash differs from that of
    #: the aggregator's task.
    own_tasks: Annotated[bool | None, MayChange()] = None
    #: How the sender of a message is verified. broker: each site has its own user on the broker,
    #: or the aggregator's user, and messages from other users are rejected. none: senders are not
    #: verified. Default: broker if there are sites. A run without sites rejects the messages of
    #: invited sites.
    identity: Literal["broker", "none"] | None = None
    #: With identity = "broker": the only users of the broker that may act as evaluators or workers,
    #: such as ["evaluator"]. Default: every user that was not invited as a site, and has never
    #: been a site of this run.
    trusted_users: Annotated[
        Annotated[tuple[str, ...], Field(strict=False)] | None, MayChange()
    ] = None


def separation_of(table: ParticipationTable) -> int:
    """Returns b: in any b consecutive versions, each client has at most one counted update."""
    if table.selection != "min-separation":
        return 1
    separation = (table.selection_parameters or {}).get("separation", 1)
    return separation if isinstance(separation, int) else 1
