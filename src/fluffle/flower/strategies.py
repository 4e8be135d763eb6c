"""Flower's strategies as tables of an experiment."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from itertools import takewhile
from typing import Any

from fluffle.flower.apps import table_at
from fluffle.flower.started import Started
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
_LOST = "If this code clips updates or adds noise, the run has no such protection."


def tables(started: Started, clients: int, asked: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the tables ``aggregation``, ``participation`` and ``evaluation`` for this strategy.

    asked: the user's own tables. A strategy in these tables replaces the app's strategy. Raises:
    UserError if Fluffle has no such strategy, or if ``clients`` is too small for it.
    """
    cohort = started.cohort(clients)
    least = max(started.least(), started.cohort(clients))
    if least > clients:
        raise UserError(
            f"{type(started.strategy).__name__} waits for {least} clients, but the run has "
            f"{clients}. Add --set task.clients={least}, or change the app's min_… values."
        )
    name = table_at(asked, "aggregation").get("strategy")
    aggregation = {"strategy": name} if name else _same(started)
    if name and (own := _own_method(started)):
        _log.warning(f"{name} replaces the app's own code: {own}. {_LOST}")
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


def _same(started: Started) -> dict[str, Any]:
    """Returns the keys that choose Fluffle's version of the app's strategy. Raises: UserError."""
    replace = (
        "Choose one of Fluffle's strategies, for example with --set aggregation.strategy=fedavg."
    )
    if own := _own_method(started):
        raise UserError(f"{own}. {replace} {_LOST}")
    kinds = type(started.strategy).__mro__
    base = kinds[len(_own(started.strategy))]
    if base.__name__ not in _OURS:
        raise UserError(f"Fluffle has no counterpart of {kinds[0].__name__}. {replace}")
    name, keys = _OURS[base.__name__]
    found: dict[str, Any] = {"strategy": name}
    for key, places in keys.items():
        value = next(
            (v for p in places if (v := getattr(started.strategy, p, None)) is not None), 0
        )
        if value or not key.startswith("byzantine"):  # 0: as many as the quorum allows
            found[key] = value
    return found


def _own_method(started: Started) -> str | None:
    """Returns a sentence about a method that the app defines and Fluffle does not call."""
    for owner, methods in started.replaced:
        places: list[tuple[str, Mapping[str, Any]]]
        places = [(kind.__name__, vars(kind)) for kind in _own(owner)]
        places.append((type(owner).__name__, getattr(owner, "__dict__", {})))
        for name, defined in places:
            for method in methods:
                if method in defined:
                    return f"{name} has its own {method}(), which Fluffle does not call"
    return None


def _own(made: Any) -> list[type]:
    """Returns the object's class and its base classes, without those that Flower defines."""
    return [*takewhile(lambda kind: not kind.__module__.startswith("flwr."), type(made).__mro__)]
