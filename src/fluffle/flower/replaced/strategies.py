"""The tables of an experiment in which one of Fluffle's strategies replaces the app's.

If the user names no strategy, the one with the same name as the app's takes its place. It follows
its paper, and Flower's formula may differ.
"""

import logging
from collections.abc import Mapping
from itertools import takewhile
from typing import Any

from fluffle.flower.apps import table_at
from fluffle.flower.replaced.captured_strategy import CapturedStrategy
from fluffle.schemas import UserError

_log = logging.getLogger(__name__)

#: A key of [aggregation] -> the attributes of Flower's strategies that may have its value.
_SERVER = {
    "server_learning_rate": ("eta",),
    "server_beta_1": ("beta_1",),
    "server_beta_2": ("beta_2",),
    "server_tau": ("tau",),
}
_MALICIOUS = {"byzantine_updates": ("num_malicious_nodes", "num_malicious_clients")}
#: The name of a strategy in Flower -> its name in Fluffle, and its keys in the form of ``_SERVER``.
_OURS: Mapping[str, tuple[str, Mapping[str, tuple[str, ...]]]] = {
    "FedAvg": ("fedavg", {}),
    "FedProx": ("fedavg", {}),  # the ClientApp adds the proximal term
    "FedAvgM": (
        "fedavgm",
        {"server_learning_rate": ("server_learning_rate",), "server_beta_1": ("server_momentum",)},
    ),
    "FedAdagrad": (
        "fedadagrad",
        {key: names for key, names in _SERVER.items() if key != "server_beta_2"},
    ),
    "FedAdam": ("fedadam", _SERVER),
    "FedYogi": ("fedyogi", _SERVER),
    "Krum": ("krum", _MALICIOUS),
    "MultiKrum": ("multi-krum", _MALICIOUS | {"krum_selected": ("num_nodes_to_select",)}),
    "FedMedian": ("median", {}),
    "FedTrimmedAvg": ("trimmed-mean", {"trim": ("beta",)}),
}
#: Strategies for asynchronous training. All other strategies train cohorts.
_ASYNCHRONOUS = {
    "balanced",
    "paced",
    "fedbuff",
    "fedasync",
    "ringmaster",
    "rennala",
    "ca2fl",
    "ace",
    "fadas",
    "fedfix",
}
#: The key with which the user names a strategy.
NAMED = "aggregation.strategy"
_LOST = "If this code clips updates or adds noise, the run has no such protection."


def tables(
    started: CapturedStrategy, clients: int, asked: Mapping[str, Any], why: str
) -> dict[str, Any]:
    """Returns the tables ``aggregation``, ``participation`` and ``evaluation`` for this strategy.

    asked: the user's own tables. A strategy in these tables replaces the app's strategy. why: as
    for ``announce``. Raises: UserError if Fluffle has no such strategy, or if ``clients`` is too
    small for it.
    """
    cohort = started.cohort(clients)
    least = max(started.least(), cohort)
    if least > clients:
        raise UserError(
            f"{type(started.strategy).__name__} waits for {least} clients, but the run has "
            f"{clients}. Add --set task.clients={least}, or change the app's min_… values."
        )
    name = table_at(asked, "aggregation").get("strategy")
    aggregation = {"strategy": name} if name else _equivalent_settings(started, why)
    mode = table_at(asked, "participation").get("mode")
    if mode is None:
        mode = "concurrent" if name in _ASYNCHRONOUS else "cohort"
    if mode != "cohort":
        return {
            "aggregation": aggregation,
            "participation": {"mode": mode, "concurrency": cohort},
            "evaluation": {"every_updates": cohort},
        }
    return {
        "aggregation": aggregation | {"deadline_s": float(started.timeout_s)},
        "participation": {"mode": mode, "sampling_rate": cohort / clients},
        "evaluation": {"every_updates": 1},
    }


def _equivalent_settings(started: CapturedStrategy, why: str) -> dict[str, Any]:
    """Returns the keys that choose Fluffle's version of the app's strategy."""
    needs = f"{why} needs Fluffle's aggregation"
    replace = (
        "Do without it, or choose one of Fluffle's strategies, for example with --set "
        "aggregation.strategy=fedavg."
    )
    if own := [name for name in _not_called(started) if not name.endswith(".sample")]:
        raise UserError(f"{needs}, which would not call {own[0]}(). {replace} {_LOST}")
    kinds = type(started.strategy).__mro__
    base = kinds[len(_own(started.strategy))]
    if base.__name__ not in _OURS:
        raise UserError(f"{needs}, which has no counterpart of {kinds[0].__name__}. {replace}")
    name, keys = _OURS[base.__name__]
    found: dict[str, Any] = {"strategy": name}
    for key, places in keys.items():
        value = next(
            (v for p in places if (v := getattr(started.strategy, p, None)) is not None), 0
        )
        if value or not key.startswith("byzantine"):  # 0: as many as the quorum allows
            found[key] = value
    return found


def _not_called(started: CapturedStrategy) -> list[str]:
    """Returns the methods that the app defines and Fluffle does not call."""
    return [
        f"{name}.{method}"
        for owner, methods in started.replaced
        for method in methods
        if (name := _defined_by(owner, method))
    ]


def _defined_by(owner: Any, method: str) -> str | None:
    """Returns the name of the app's class that defines this method; None if Flower does."""
    if method in getattr(owner, "__dict__", {}):
        return type(owner).__name__
    return next((kind.__name__ for kind in _own(owner) if method in vars(kind)), None)


def announce(started: CapturedStrategy, ours: str, why: str) -> None:
    """Say which of the app's methods the run calls. why: what needs Fluffle's aggregation."""
    line = f"Fluffle's {ours} replaces the aggregation of {type(started.strategy).__name__}"
    if why != NAMED:
        line = f"{why} needs Fluffle's aggregation, so results can differ from Flower's. {line}"
    called = [f"{started.configures} (only for its configuration)", *started.called]
    own = _not_called(started)
    usual = [one for one in started.replaced[0][1] if not _defined_by(started.strategy, one)]
    line += f". Called: {', '.join(called)}. Not called: {', '.join([*own, *usual])}."
    _log.warning(f"{line} {_LOST}" if own else line)


def _own(made: Any) -> list[type]:
    """Returns the object's class and its base classes, without those that Flower defines."""
    return [*takewhile(lambda kind: not kind.__module__.startswith("flwr."), type(made).__mro__)]
