"""Makes the messages that a ClientApp receives, and reads its replies, in both of Flower's formats.

An app with ``@app.train()`` reads named records. An app with a ``client_fn`` reads the older
``FitIns`` and ``EvaluateIns``, which travel in the same messages. The ServerApp decides which
format is used.
"""

from __future__ import annotations

import random
import secrets
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from fluffle.flower.releases import (
    Array,
    ArrayRecord,
    ConfigRecord,
    FitIns,
    Message,
    RecordDict,
    ndarrays_to_parameters,
    parameters_to_ndarrays,
)
from fluffle.flower.releases import recorddict_compat as legacy
from fluffle.schemas import UserError

Arrays = Mapping[str, Any]

#: Flower runs each app in a process of its own. Apps therefore change what all threads share, such
#: as Keras's session and the random generators.
_ALONE = threading.RLock()


@dataclass(frozen=True)
class Format:
    """The names that the app's strategy has chosen for the parts of a message."""

    #: Whether the app has a ``client_fn``.
    older: bool = False
    arrays: str = "arrays"
    config: str = "config"
    #: The name of the metric that is the weight of a reply.
    weight: str = "num-examples"


@contextmanager
def alone(seed: int | None) -> Iterator[None]:
    """Inside this context, only this thread runs the app, with random numbers from ``seed``. With
    None, the seeds come from the operating system.
    """
    with _ALONE:
        # Keras comes first, because it also seeds Python and NumPy, with only 32 bits.
        if "tensorflow" in sys.modules and (keras := sys.modules.get("keras")):
            keras.utils.set_random_seed(secrets.randbits(32) if seed is None else seed)
        random.seed(seed)
        np.random.seed(seed)
        if torch := sys.modules.get("torch"):
            torch.manual_seed(secrets.randbits(64) if seed is None else seed)
        yield


def node_of(client: str) -> int:
    """Returns the client's node id in Flower's messages. The ids 0 and 1 belong to the server."""
    return int(client) + 2


def record_of(arrays: Arrays) -> Any:
    """Returns these arrays as Flower's ``ArrayRecord``, with the same names and order."""
    return ArrayRecord({name: Array(np.asarray(array)) for name, array in arrays.items()})


def to_train(form: Format, arrays: Arrays, config: Mapping[str, Any], client: str) -> Any:
    """Returns the message that asks a client to train."""
    if form.older:
        instruction = FitIns(ndarrays_to_parameters([*arrays.values()]), dict(config))
        content = legacy.fitins_to_recorddict(instruction, keep_input=True)
    else:
        content = RecordDict(
            {form.arrays: record_of(arrays), form.config: ConfigRecord(dict(config))}
        )
    return Message(content, dst_node_id=node_of(client), message_type="train")


class TrainingReply(NamedTuple):
    """What a ClientApp reports after a training."""

    arrays: Arrays
    examples: int
    metrics: dict[str, float]


def trained(form: Format, reply: Any, names: list[str]) -> TrainingReply:
    """Returns the parts of a client's reply.

    Raises: UserError if the reply contains an error, or if one of these parts is missing.
    """
    if reply.has_error():
        raise UserError(f"the ClientApp returned an error: {reply.error.reason}")
    if form.older:
        result = legacy.recorddict_to_fitres(reply.content, keep_input=True)
        if result.status.code.value:
            raise UserError(f"the client returned {result.status.message or result.status.code}")
        arrays = dict(zip(names, parameters_to_ndarrays(result.parameters), strict=False))
        return TrainingReply(arrays, int(result.num_examples), flat(result.metrics))
    array_records = list(reply.content.array_records.values())
    metric_records = list(reply.content.metric_records.values())
    if len(array_records) != 1 or len(metric_records) != 1:
        raise UserError(
            "the ClientApp must return one ArrayRecord and one MetricRecord, but returned "
            f"{len(array_records)} and {len(metric_records)}"
        )
    metrics = dict(metric_records[0])
    if not isinstance(weight := metrics.pop(form.weight, None), int | float):
        raise UserError(
            f"the ClientApp did not return the metric {form.weight!r}, which is the weight of its "
            "update"
        )
    if weight != int(weight):
        raise UserError(f"the ClientApp returned {form.weight} = {weight}, not a whole number")
    arrays = {name: array.numpy() for name, array in array_records[0].items()}
    return TrainingReply(arrays, int(weight), flat(metrics))


def flat(metrics: Mapping[str, Any] | None) -> dict[str, float]:
    """Returns the metrics that are numbers. A list ``name`` becomes ``name.0``, ``name.1``, …"""
    found: dict[str, float] = {}
    for name, value in (metrics or {}).items():
        values = (
            {f"{name}.{at}": one for at, one in enumerate(value)}
            if isinstance(value, list)
            else {name: value}
        )
        found |= {key: float(one) for key, one in values.items() if isinstance(one, int | float)}
    return found


def nested(metrics: Mapping[str, float]) -> dict[str, Any]:
    """Returns the metrics with their lists. This function reverses ``flat``."""
    found: dict[str, Any] = {}
    for key, value in metrics.items():
        name, dot, at = key.rpartition(".")
        if dot and at.isdecimal() and len(found.get(name, [])) == int(at):
            found.setdefault(name, []).append(value)
        else:
            found[key] = value
    return found
