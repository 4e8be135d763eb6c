"""Flower's messages as tensors, in which they travel and are stored.

The first tensor is the message in Flower's own format, without the data of its arrays. Each array's
data is a further tensor, which shares the array's immutable bytes. So a model that goes to a
thousand nodes is in memory once.
"""

import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from fluffle.flower.releases import Array, ArrayRecord, RecordDict, message_pb2, pack_records, serde
from fluffle.schemas import Tensors

#: The group of a message's tensors.
_GROUP = "message"


def tensors_of(message: Any) -> Tensors:
    """Returns the message as it is now. Later changes of the message do not reach the tensors."""
    head = message_pb2.Message(metadata=serde.metadata_to_proto(message.metadata))
    parts = []
    if message.has_error():
        head.error.CopyFrom(serde.error_to_proto(message.error))
    else:
        head.content.CopyFrom(serde.recorddict_to_proto(_without_array_data(message.content)))
        parts = [array.data for array in _arrays(message.content)]
    parts.insert(0, head.SerializeToString())
    return {f"{_GROUP}/{at}": np.frombuffer(part, np.uint8) for at, part in enumerate(parts)}


def message_of(tensors: Mapping[str, Any]) -> Any:
    """Reverses ``tensors_of``."""
    head = message_pb2.Message.FromString(tensors[f"{_GROUP}/0"].tobytes())
    message = serde.message_from_proto(head)
    if message.has_content():
        for at, array in enumerate(_arrays(message.content), 1):
            array.data = tensors[f"{_GROUP}/{at}"].tobytes()
    return message


def message_among(tensors: Mapping[str, Any]) -> Tensors:
    """Returns those of these tensors that belong to a message."""
    return {name: array for name, array in tensors.items() if name.startswith(f"{_GROUP}/")}


def digest_of(message: Any) -> str:
    """Returns a hash of a message's node, type and content, but not of its time."""
    about = message.metadata
    digest = hashlib.sha256(f"{about.dst_node_id} {about.message_type}".encode())
    digest.update(pack_records(_without_array_data(message.content)))
    for array in _arrays(message.content):
        digest.update(array.data)
    return digest.hexdigest()


def _arrays(content: Any) -> Iterator[Any]:
    for record in content.array_records.values():
        yield from record.values()


def _without_array_data(content: Any) -> Any:
    """Returns the records, with arrays that have no data."""
    hollow = RecordDict(dict(content))
    for name, record in content.array_records.items():
        hollow[name] = ArrayRecord(
            {key: Array(one.dtype, tuple(one.shape), one.stype, b"") for key, one in record.items()}
        )
    return hollow
