"""Checks the selection and the trigger that an experiment names."""

from collections.abc import Iterator, Mapping
from typing import Any

from pydantic import ValidationError

from fluffle.plugins.registry import SELECTION, TRIGGER, Registry
from fluffle.schemas.settings import Settings

#: The default selection and trigger, which fit every experiment.
UNIFORM = "uniform"
UPDATES = "updates"


def check_names(experiment: Settings) -> None:
    """Raises: ValueError if the experiment names a selection or trigger that does not exist."""
    for registry, key, name, _ in _chosen_plugins(experiment):
        registry.check_name(key, name)


def check_decisions(experiment: Settings) -> None:
    """Raises: ValueError if the selection or the trigger does not fit the experiment."""
    for registry, key, name, parameters in _chosen_plugins(experiment):
        made = make_built_in(registry, key, name, parameters)
        if registry is TRIGGER and name != UPDATES:
            _check_trigger(experiment)
        if made is not None:
            made.check(experiment)


_Parameters = Mapping[str, Any] | None


def _chosen_plugins(experiment: Settings) -> Iterator[tuple[Registry, str, str, _Parameters]]:
    """Yields the registry, key, name and parameters of the selection and of the trigger. Leaves out
    a default selection or trigger.
    """
    one = experiment.participation
    other = experiment.aggregation
    if (one.selection, one.selection_parameters) != (UNIFORM, None):
        yield SELECTION, "participation.selection", one.selection, one.selection_parameters
    if (other.trigger, other.trigger_parameters) != (UPDATES, None):
        yield TRIGGER, "aggregation.trigger", other.trigger, other.trigger_parameters


def make_built_in(registry: Registry, key: str, name: str, parameters: _Parameters) -> Any | None:
    """Make an object of a plug-in that comes with Fluffle; returns None for a user's plug-in.
    Raises: ValueError for wrong parameters.
    """
    key = f"{key}_parameters"
    own = registry.own.get(name)
    if own is None:
        return None
    try:
        return own(**(parameters or {}))
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join([key, *map(str, first["loc"])])
        raise ValueError(f"{where}: {first['msg']} (a parameter of {name})") from None
    except (TypeError, ValueError) as error:
        made = own.__name__
        said = str(error).replace(f"{made}.__init__()", name).replace(f"{made}()", name)
        raise ValueError(f"{key}: {said}") from None


def _check_trigger(experiment: Settings) -> None:
    table = experiment.aggregation
    if experiment.participation.mode == "cohort":
        raise ValueError(
            "aggregation.trigger needs participation.mode = 'concurrent'. In the mode 'cohort', "
            "the cohort decides which updates form a version."
        )
    if table.one_by_one:
        raise ValueError(
            f"{table.strategy} makes a new version after each update. Remove aggregation.trigger."
        )
    if experiment.privacy is not None and table.trigger != "clients":
        raise ValueError(
            "[privacy] needs a trigger that does not depend on the data. Set "
            f"aggregation.trigger to '{UPDATES}' or 'clients'."
        )
