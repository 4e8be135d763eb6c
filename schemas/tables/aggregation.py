"""``[aggregation]``: the keys that all strategies have. Each strategy declares its further keys in
its own file. The registry of plug-ins finds the table's class by the name in the key ``strategy``.
"""

import inspect
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Final, Literal

from pydantic import BeforeValidator, Field, SerializeAsAny, ValidationInfo

from fluffle.plugins.registry import STRATEGY
from fluffle.plugins.user_code import is_custom
from fluffle.schemas.table_base import (
    STORED,
    Fraction,
    KeywordArguments,
    MayChange,
    NoEffect,
    OnlyWith,
    Positive,
    Table,
)

#: The strategy of an experiment that names none, and the number of its rule.
DEFAULT = "balanced"
FORMULA: Final = 7
#: From this formula on, a round makes one version.
WHOLE_ROUNDS: Final = 6
#: How long a version waits for clients that do not begin, if ``deadline_s`` is not set.
DEADLINE_S = 10.0
ROBUST = ("median", "trimmed-mean", "krum", "multi-krum")


def _is_raised(before: int | None, now: int | None) -> bool:
    """Returns whether the new limit is higher than the old one, or there is no limit any more. A
    higher limit allows all updates that were already counted.
    """
    return now is None or (before is not None and now > before)


def _deadline_is_method(experiment: Any) -> bool:
    """Returns whether another deadline makes another experiment. Among sites, it only limits a
    wait, unless it is the trigger.
    """
    return not experiment.residents or experiment.aggregation.trigger == "deadline"


class AggregationTable(Table):
    """When a buffer closes, and how its updates become a new version."""

    #: Whether the aggregator makes a new version after every update.
    one_by_one: ClassVar[bool] = False
    #: Whether ``[privacy]`` is allowed. [privacy] needs a strategy in which an update changes a sum
    #: by at most the update's length.
    private: ClassVar[bool] = False
    #: Whether ``[secure_aggregation]`` is allowed: the strategy needs only a weighted sum.
    linear: ClassVar[bool] = False
    #: Whether the strategy keeps a mean over all clients, so that no site can join during the run.
    of_everybody: ClassVar[bool] = False

    #: A strategy of docs/strategies.md or of an installed package, or FILE.py:Class beside the
    #: experiment file.
    strategy: str = DEFAULT
    #: The number of updates that closes the buffer (K). Default: for balanced, as many as a round
    #: brings. 1 for ace, fedasync and ringmaster, the cohort's size in cohort mode, else 3. For
    #: paced, a fifth of the clients that train at the same time, if that is more than 3.
    quorum: int | None = Field(None, ge=1)
    #: What closes the buffer. updates: the number of updates reaches the quorum. clients: the same,
    #: but several updates of one client count as one. examples: the number of training examples of
    #: all updates together reaches trigger_parameters.examples. deadline: only the time. You can
    #: also name FILE.py:Class beside the experiment file. See docs/strategies.md.
    trigger: str = Field("updates", max_length=256)
    #: Keyword arguments of the trigger. trigger = "examples" needs the argument examples, the
    #: number of examples that closes the buffer.
    trigger_parameters: KeywordArguments | None = None
    #: The buffer closes at most this many seconds after the last version, even if the quorum is not
    #: reached. Default: a version waits for clients as long as they make progress. If you set
    #: trigger or on_deadline in concurrent mode, the default is 10. See docs/concepts.md.
    deadline_s: Annotated[Positive | None, MayChange(unless=_deadline_is_method)] = None
    #: What to do if the deadline passes before the quorum is reached. step: make a version if at
    #: least min_updates updates have arrived, else extend. extend: wait for another deadline.
    #: abort: end the run.
    on_deadline: Literal["step", "extend", "abort"] = "step"
    #: The smallest number of updates from which a version can be made at the deadline.
    min_updates: int = Field(1, ge=1)
    #: Updates with a larger staleness are rejected. Default: no limit.
    max_staleness: Annotated[int | None, MayChange(_is_raised)] = Field(None, ge=0, le=2**53)
    #: In cohort mode, aggregate updates in the order of clients, so that the result has the same
    #: bytes on every broker.
    deterministic: bool = False
    #: If an update has waited this many seconds in the open buffer, save the buffer in the ledger.
    hold_s: Positive = 60.0
    #: After this many evaluations in a row without a better result, the aggregator multiplies its
    #: learning rate by plateau_factor. A result is better if its loss is, or the metric of
    #: experiment.best_by. Default: never.
    plateau_patience: int | None = Field(None, ge=1)
    #: The factor by which the aggregator multiplies its learning rate; see plateau_patience.
    plateau_factor: Annotated[Fraction, OnlyWith("plateau_patience")] = 0.5
    #: The run folder keeps the weights of this many versions, the newest ones.
    keep_versions: int = Field(3, ge=1)
    #: Also keep the weights of older versions, for ``fluffle rollback``. The gaps between them grow
    #: with their age: at version 1,000, they include 996, 992, 976, 960, 896, 768 and 512. The
    #: versions from just before the newest sites joined are kept too, and in an endless run those
    #: from just before the last changes of the data. Default: true if the run has sites.
    keep_older: Annotated[bool | None, MayChange()] = None
    #: Archive every counted update, so that ``fluffle verify --replay`` can recompute all versions.
    #: Each update takes as much disk space as the model.
    keep_updates: bool = False

    def check(self, experiment: Any) -> None:
        """Raises: ValueError if the strategy does not fit the rest of the experiment."""

    def default_quorum(self, clients: int) -> int:
        """Returns the default quorum if this many clients train concurrently."""
        return min(3, clients)

    def step_length(self, staleness: int) -> float | None:
        """Returns which multiple of a buffer's mean delta is added to the model if all updates have
        this staleness. None if the strategy's steps are no fixed multiple.
        """
        return None

    def least_updates(self, quorum: int) -> int:
        """How many updates the strategy needs to make a version."""
        return 1

    def least_without_failed(self, quorum: int) -> int:
        """As ``least_updates``, if all missing updates belong to clients that have failed."""
        return self.least_updates(quorum)

    def needs(self, quorum: int) -> str:
        """Returns why the strategy needs N updates, as the text after "needs N updates"."""
        return "to make a version"

    def weakness(self, quorum: int) -> str | None:
        """Returns a warning if the strategy works badly with this quorum; otherwise None."""
        return None

    @property
    def has_quorum(self) -> bool:
        """Whether the buffer closes after a certain number of updates or clients."""
        return self.trigger not in ("examples", "deadline")

    @property
    def staleness_limit(self) -> int | None:
        """The largest staleness of a counted update; None if there is no limit."""
        return self.max_staleness


class CustomParameters(AggregationTable):
    """A strategy from a file or an installed package."""

    #: Keyword arguments of the class.
    parameters: KeywordArguments | None = None


def strategies() -> Mapping[str, type[AggregationTable]]:
    """Returns the tables of Fluffle's own strategies, by name."""
    return STRATEGY.own


def strategy_table(strategy: str) -> type[AggregationTable]:
    """Returns the table of a strategy. Raises: ValueError for an unknown name."""
    if is_custom(strategy):
        return CustomParameters
    if found := strategies().get(strategy):
        return found
    if strategy.casefold() == "fedprox" and strategy not in STRATEGY.names():
        raise ValueError(
            f"aggregation.strategy = {strategy!r}: FedProx is not a strategy but a term in the "
            "clients' loss, and it works with any strategy. Set strategy = 'fedavg' and "
            "training.proximal_mu = 0.1."
        )
    STRATEGY.check_name("aggregation.strategy", strategy)
    made = STRATEGY.load(strategy)
    return (
        made if inspect.isclass(made) and issubclass(made, AggregationTable) else CustomParameters
    )


def own_keys(table: type[AggregationTable]) -> list[str]:
    """Returns the keys that only some strategies have."""
    return [name for name in table.model_fields if name not in AggregationTable.model_fields]


def with_defaults(document: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns an experiment's tables with the defaults of ``[aggregation]`` that depend on other
    keys.
    """
    table = document.get("aggregation", {})
    participation = document.get("participation")
    if isinstance(participation, Mapping):
        is_cohort = participation.get("mode") == "cohort"
    else:
        is_cohort = getattr(participation, "mode", None) == "cohort"
    if isinstance(table, AggregationTable):
        if not (is_cohort or _awaits_trainings(dict(table)) or table.deadline_s):
            table = table.model_copy(update={"deadline_s": DEADLINE_S})
    elif isinstance(table, Mapping) and not (is_cohort or _awaits_trainings(table)):
        table = {"deadline_s": DEADLINE_S, **table}
    return {**document, "aggregation": table}


def _awaits_trainings(table: Mapping[str, Any]) -> bool:
    """Returns whether an asynchronous run has no key that gives the deadline a part to play."""
    keys = table.get("trigger", "updates"), table.get("on_deadline", "step")
    return keys == ("updates", "step")


def is_retired(key: str, value: object) -> bool:
    """Returns whether this key has chosen among earlier rules of the default strategy."""
    today = {"formula": FORMULA, "running_statistics": None}
    return key in today and value != today[key]


def parse_aggregation(value: Any, info: ValidationInfo) -> Any:
    """Convert the table ``[aggregation]`` of an experiment file to an object of its strategy's
    class.

    Raises: ValueError for an unknown strategy; NoEffect for a key of another strategy.
    """
    if not isinstance(value, Mapping):
        return value
    name = value.get("strategy", DEFAULT)
    if not isinstance(name, str):
        return value
    table = strategy_table(name)
    stored = info.context == STORED
    kept = {}
    for key, given in value.items():
        if name == DEFAULT and not stored and is_retired(key, given):
            raise NoEffect(f"aggregation.{key}", "any more, because the default has only one rule")
        if key not in table.model_fields:
            owners = [o for o, other in strategies().items() if key in other.model_fields]
            if stored and (owners or key == "parameters"):
                continue  # earlier releases stored every key of every strategy
            if owners or key == "parameters":
                is_named = owners and (len(owners) < 4 or name == DEFAULT)
                names = " and ".join(filter(None, [", ".join(owners[:-1]), *owners[-1:]]))
                whose = f": it belongs to {names}" if is_named else ""
                raise NoEffect(f"aggregation.{key}", f"with {name}{whose}")
        # Earlier releases stored None for unused keys, but always a number for the deadline.
        if given is not None or not stored or key == "deadline_s":
            kept[key] = given
    return table.model_validate(kept)


Aggregation = Annotated[SerializeAsAny[AggregationTable], BeforeValidator(parse_aggregation)]
