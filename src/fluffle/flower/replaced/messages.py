"""Makes the messages that a ClientApp receives, and reads its replies, in both of Flower's formats.

An app with ``@app.train()`` reads named records. An app with a ``client_fn`` reads the older
``FitIns`` and ``EvaluateIns``, which travel in the same messages. The ServerApp decides which
format is used.
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from fluffle.flower.metrics import flatten_metrics
from fluffle.flower.nodes import Nodes, node_of
from fluffle.flower.releases import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Error,
    FitIns,
    Message,
    RecordDict,
    ndarrays_to_parameters,
    pack_records,
    parameters_to_ndarrays,
    unpack_records,
)
from fluffle.flower.releases import recorddict_compat as legacy
from fluffle.schemas import UserError

Arrays = Mapping[str, Any]

_log = logging.getLogger(__name__)

#: The name of the extra in which a turn has its configuration.
_CONFIG = "flower/config"


@dataclass(frozen=True)
class RecordKeys:
    """The names that the app's strategy has chosen for the parts of a message."""

    #: Whether the app has a ``client_fn``.
    older: bool = False
    arrays: str = "arrays"
    config: str = "config"
    #: The name of the metric that is the weight of a reply.
    weight: str = "num-examples"


def record_of(arrays: Arrays) -> Any:
    """Returns these arrays as Flower's ``ArrayRecord``, with the same names and order."""
    return ArrayRecord({name: Array(np.asarray(array)) for name, array in arrays.items()})


def train_message(form: RecordKeys, arrays: Arrays, config: Mapping[str, Any], client: str) -> Any:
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


def parse_train_reply(form: RecordKeys, reply: Any, names: list[str]) -> TrainingReply:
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
        return TrainingReply(arrays, int(result.num_examples), flatten_metrics(result.metrics))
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
    return TrainingReply(arrays, int(weight), flatten_metrics(metrics))


def call_client(nodes: Nodes, message: Any, client: str, state: Arrays | None = None) -> Any:
    """Returns the client's reply. As in Flower, an error of the app becomes a reply.

    state: what the client has kept. What it changes is lost.
    """
    try:
        return nodes.reply(message, client, state)[0]
    except UserError as error:
        _log.warning("client %s did not answer: %s", client, error)
        return Message(Error(code=0, reason=str(error)), reply_to=message)


def config_as_extras(config: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the extras that take a configuration to a worker."""
    data = pack_records(RecordDict({_CONFIG: ConfigRecord(dict(config))}))
    return {_CONFIG: np.frombuffer(data, np.uint8)}


def config_in(extras: Arrays) -> dict[str, Any]:
    """Reverses ``config_as_extras``. Raises: UserError if there are other extras."""
    if others := sorted(extras.keys() - {_CONFIG}):
        raise UserError(f"the strategy sends {others[0]}, but a ClientApp cannot receive extras")
    return dict(unpack_records(extras[_CONFIG].tobytes())[_CONFIG])
