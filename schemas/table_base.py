"""The base class of all tables in an experiment file, and the conditions of their keys."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    SerializerFunctionWrapHandler,
    model_serializer,
)

#: pydantic's validation context for experiments that this release or an earlier one has stored.
STORED = "stored"

Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]
NonNegative = Annotated[float, Field(ge=0, allow_inf_nan=False)]
Fraction = Annotated[float, Field(gt=0, le=1)]
#: [low, high]. TOML and msgpack have lists, which are accepted as tuples.
Range = Annotated[tuple[NonNegative, NonNegative], Field(strict=False)]


class Arguments(dict[str, Any]):
    """Keyword arguments that cannot change. So tables that contain them can be keys of a cache."""

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(repr(sorted(self.items())))


#: The types that a parameter of user code may have.
Scalar = bool | int | float | str | list[bool | int | float | str]
#: Keyword arguments of a user's class.
KeywordArguments = Annotated[dict[str, Scalar], AfterValidator(Arguments)]


class NoEffect(ValueError):
    """A key was set but has no effect in this experiment. Fluffle then ignores the key, and the
    user gets a warning.
    """

    def __init__(self, key: str, why: str) -> None:
        """key: TABLE.KEY. why: the words after "has no effect", as in "without devices.delay"."""
        super().__init__(f"{key} has no effect {why}")
        self.key = key
        self.why = why


class Table(BaseModel):
    """One table of the experiment file. Unknown keys and values of a wrong type are errors."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True)

    def effective(self, key: str) -> Any:
        """Returns the key's value or, if the key is not set, the value from the table's preset."""
        return getattr(self, key)


class PlanTable(Table):
    """A table that is sent with the plan."""

    #: Keys that earlier releases do not know. These keys are left out if they are not set, so that
    #: the plan has the same bytes as in earlier releases.
    newer: ClassVar[tuple[str, ...]] = ()

    @model_serializer(mode="wrap")
    def _as_earlier(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return {k: v for k, v in dump(self).items() if k not in self.newer or v is not None}


@dataclass(frozen=True)
class OnlyWith:
    """Marks a key that has an effect only if another key of its table has one of these values.

    If ``values`` is empty, the key has an effect whenever the other key is set.
    """

    key: str
    values: tuple[str, ...] = ()
    #: The key of the same table that does this key's job if the condition is not met.
    instead: str | None = None

    def holds(self, table: Table) -> bool:
        """Returns whether the condition is met, so that the key has an effect in this table."""
        found = table.effective(self.key)
        return str(found).lower() in self.values if self.values else found is not None

    def why(self, name: str, table: Table) -> str:
        """Returns the reason why the key has no effect. ``name`` is the table's name."""
        other = f"{name}.{self.key}"
        found = table.effective(self.key)
        if not self.values:
            return f"without {other}"
        given = f"without {other}" if found is None else f"with {other} = {found!r}"
        if self.instead:
            return f"{given}: use {name}.{self.instead} instead"
        return f"{given}: it needs {other} = {' or '.join(map(repr, self.values))}"


@dataclass(frozen=True)
class NotWith:
    """Marks a key that has no effect if another key of its table is set."""

    key: str

    def holds(self, table: Table) -> bool:
        """Returns whether the condition is met, so that the key has an effect in this table."""
        return table.effective(self.key) is None

    def why(self, name: str, table: Table) -> str:
        """Returns the reason why the key has no effect. ``name`` is the table's name."""
        return f"beside {name}.{self.key}"


@dataclass(frozen=True)
class MayChange:
    """Marks a key that may change when a run is resumed.

    within: a function that receives the old and the new value, and returns whether this change is
    allowed. Default: any change is allowed, because the key does not affect what is learned.
    unless: a function that returns True if the key must not change in this experiment.
    """

    within: Callable[[Any, Any], bool] | None = None
    unless: Callable[[Any], bool] = lambda experiment: False

    def allows(self, before: Any, now: Any, experiment: Any) -> bool:
        """Returns whether a run may continue after the change from ``before`` to ``now``."""
        return not self.unless(experiment) and (self.within is None or self.within(before, now))


def idle_keys(table: Table) -> Iterator[tuple[str, OnlyWith | NotWith]]:
    """Yields the keys without an effect in this table, each with the condition that is not met."""
    for name, field in type(table).model_fields.items():
        for mark in field.metadata:
            if isinstance(mark, OnlyWith | NotWith) and not mark.holds(table):
                yield name, mark


def check_idle_keys(name: str, table: Table) -> None:
    """Raises: NoEffect for a key that was set in this table, but has no effect."""
    for key, mark in idle_keys(table):
        if key in table.model_fields_set and getattr(table, key) is not None:
            raise NoEffect(f"{name}.{key}", mark.why(name, table))
