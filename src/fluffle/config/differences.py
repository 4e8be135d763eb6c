"""Finds the settings that are not defaults, and the settings in which experiments differ."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fluffle.base.toml_text import value_text
from fluffle.schemas import Experiment
from fluffle.schemas.tables.columns import without_scales

_FLOWER_APP = "task.parameters.app"


def settings_of(experiment: Experiment) -> dict[str, Any]:
    """Returns all keys that have an effect, by TABLE.KEY. All ``[[update]]`` steps are one key."""
    found = flatten_table(experiment.model_dump(mode="json", exclude_none=True))
    return {name: value for name, value in found if value != []}


def not_defaults(experiment: Experiment) -> dict[str, Any]:
    """Returns the strategy, the task, and all other settings that are not defaults."""
    strategy = {"strategy": experiment.aggregation.strategy}
    defaults: dict[str, Any] = {}
    for name, table in experiment.tables():
        fields = type(table).model_fields.items()
        defaults |= {f"{name}.{key}": field.default for key, field in fields}
    defaults |= settings_of(Experiment.model_validate({}))  # includes derived defaults
    own = type(experiment.aggregation).model_validate(strategy).model_dump(exclude_none=True)
    defaults |= {f"aggregation.{key}": value for key, value in own.items()}
    found = settings_of(experiment)
    named = ("task.name", "aggregation.strategy")
    return {k: v for k, v in found.items() if k in named or defaults.get(k) != v}


def without_site_scales(experiment: Experiment) -> Experiment:
    """Returns the experiment without the scales that sites give each fold, which are no setting."""
    task = experiment.task
    if not (task.columns and experiment.residents and (task.folds or task.validators)):
        return experiment
    return experiment.model_copy(update={"task": task.with_columns(without_scales(task.columns))})


def differences(experiments: Sequence[Experiment]) -> dict[str, list[Any]]:
    """Returns the keys in which these experiments differ, with each experiment's value, or
    None where the key has no effect. The name is left out, because it does not affect a run.
    """
    tables = [settings_of(experiment) for experiment in experiments]
    names = list(dict.fromkeys(name for table in tables for name in table))
    found = {}
    for name in names:
        values = [table.get(name) for table in tables]
        if name != "experiment.name" and any(value != values[0] for value in values):
            found[name] = values
    if _FLOWER_APP in found and _follows_from_strategy(found[_FLOWER_APP], experiments):
        del found[_FLOWER_APP]
    return found


def _follows_from_strategy(apps: Sequence[Any], experiments: Sequence[Experiment]) -> bool:
    """One Flower app is described in another way if Fluffle's strategy replaces its own."""
    kinds = {(one.task.name, one.experiment.name) for one in experiments}
    strategies = [one.aggregation.strategy for one in experiments]
    pairs = set(zip(strategies, map(str, apps), strict=True))
    return [task for task, _ in kinds] == ["flower"] and len(pairs) == len(set(strategies))


def format_value(value: Any) -> str:
    """Returns a value for a table: text without quotes, and long values shortened."""
    if value is None:
        return "–"
    if isinstance(value, str):
        return truncate(value, 40)
    return value_text(value)


def truncate(text: str, most: int) -> str:
    """Returns the text with at most this many characters. A text that was cut ends with "…"."""
    return text if len(text) <= most else f"{text[: most - 1]}…"


def flatten_table(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the values of nested tables. Their names contain dots: TABLE.KEY."""
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from flatten_table(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value
