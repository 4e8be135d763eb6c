"""An app's metrics as the numbers of a run folder, and back."""

import re
from collections.abc import Mapping
from numbers import Real
from typing import Any

from fluffle.schemas.wire.field_types import MAX_METRICS

#: The prefix of the metrics that clients measure.
OF_CLIENTS = "clients_"
#: How many numbers of one source a run folder stores. An evaluation has two sources, the server and
#: the clients, and may get two usual names.
_MAX_PER_SOURCE = MAX_METRICS // 2 - 1


def flatten_metrics(metrics: Mapping[str, Any] | None, most: int = MAX_METRICS) -> dict[str, float]:
    """Returns the metrics that are numbers. A list ``name`` becomes ``name.0``, ``name.1``, … if
    there is room for all of its numbers.

    >>> flatten_metrics({"long": [1, 2, 3], "short": [4], "loss": 0.5, "text": "a"}, most=3)
    {'loss': 0.5, 'short.0': 4.0}
    """
    given = metrics if isinstance(metrics, Mapping) else {}
    numbers = [(name, float(value)) for name, value in given.items() if isinstance(value, Real)]
    found = dict(numbers[:most])
    for name, values in given.items():
        if isinstance(values, list) and len(found) + len(values) <= most:
            found |= flatten_metrics({f"{name}.{at}": value for at, value in enumerate(values)})
    return found


def unflatten_metrics(metrics: Mapping[str, float]) -> dict[str, Any]:
    """Returns the metrics with their lists. This function reverses ``flatten_metrics``."""
    found: dict[str, Any] = {}
    for key, value in metrics.items():
        name, dot, at = key.rpartition(".")
        if dot and at.isdecimal() and len(found.get(name, [])) == int(at):
            found.setdefault(name, []).append(value)
        else:
            found[key] = value
    return found


def with_loss(measured: tuple[float | None, Mapping[str, Any]] | None) -> dict[str, Any]:
    """Returns the loss and the metrics of Flower's older interface as one dict."""
    loss, metrics = measured or (None, {})
    return ({} if loss is None else {"loss": float(loss)}) | dict(metrics or {})


def merge_metrics(
    server: Mapping[str, Any] | None, clients: Mapping[str, Any] | None
) -> dict[str, float]:
    """Returns the metrics of a version, from what the server and the clients have measured."""
    of_clients = flatten_metrics(clients, _MAX_PER_SOURCE)
    of_server = flatten_metrics(server, 2 * _MAX_PER_SOURCE - len(of_clients))
    of_clients = flatten_metrics(clients, 2 * _MAX_PER_SOURCE - len(of_server))
    named = {f"{OF_CLIENTS}{name}": value for name, value in of_clients.items()}
    return with_usual_names(of_server | named)


def with_usual_names(metrics: Mapping[str, float]) -> dict[str, float]:
    """Returns the metrics. An accuracy or a loss with another name also gets the usual name.

    Fluffle's targets, curves and tables use these names. The server's metrics come first. Nothing
    is added if several metrics could be meant.

    >>> with_usual_names({"clients_eval_acc": 0.5, "clients_eval_loss": 2.0})
    {'clients_eval_acc': 0.5, 'clients_eval_loss': 2.0, 'accuracy': 0.5, 'loss': 2.0}
    """
    found = dict(metrics)
    for usual, ends in (("accuracy", ("accuracy", "acc")), ("loss", ("loss",))):
        meant = [name for name in metrics if re.split("[_-]", name.lower())[-1] in ends]
        of_server = [name for name in meant if not name.startswith(OF_CLIENTS)]
        if usual not in metrics and len(of_server or meant) == 1:
            found[usual] = metrics[(of_server or meant)[0]]
    return found


def split_metrics(metrics: Mapping[str, float]) -> tuple[dict[str, float], dict[str, float]]:
    """Returns the metrics of ``merge_metrics``: those of the server, those of the clients."""
    own = dict(metrics)
    for usual in ("accuracy", "loss"):
        rest = {name: value for name, value in own.items() if name != usual}
        if usual in own and with_usual_names(rest).get(usual) == own[usual]:
            own = rest
    server = {name: value for name, value in own.items() if not name.startswith(OF_CLIENTS)}
    clients = {k.removeprefix(OF_CLIENTS): v for k, v in own.items() if k not in server}
    return server, clients
