"""The bytes between a site's service and its child. Nothing is ever unpickled.

A frame has its length in 8 bytes, a map of the message codec, and a line feed, without which a
launcher such as srun would hold the frame back. The map's head names the value's class. Its tensors
are the value's arrays, and the other fields as JSON, because a head has room only for short lists.

The child can return at most 4 GB at once: the weights with the kept state, or the table for
statistics.
"""

import json
import mmap
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import ValidationError

from fluffle.base.sizes import MIB, human_bytes
from fluffle.schemas import DecodeError, Tensors
from fluffle.schemas.codec import MAX_DATA_BYTES, MAX_TENSORS, Buffer, iter_pack, one_line, unpack
from fluffle.site.training_process.protocol import Value

#: The child begins with a line of these bytes and its release. A launcher may print before that.
GREETING = b"\0fluffle child "
MAX_FIELDS_BYTES = 16 * MIB
#: Weights, extras and a state, which may have several arrays for each weight.
MAX_ARRAYS = 8 * MAX_TENSORS
_LENGTH_BYTES = 8
_FIELDS = "fields/json"
#: In JSON, an object with this key stands for an array.
_ARRAY = "\0array"


def frame_of(value: Value) -> list[Buffer]:
    """Returns a frame in pieces, without copying arrays. Raises: ValueError beyond the limits."""
    arrays: Tensors = {}

    def as_json(item: object) -> object:
        if isinstance(item, Path):
            return str(item)
        name = f"array/{len(arrays)}"
        arrays[name] = np.asarray(item)
        return {_ARRAY: name}

    fields = json.dumps(value.model_dump(exclude_unset=True), default=as_json).encode()
    arrays[_FIELDS] = np.frombuffer(fields, np.uint8)
    pieces = [*iter_pack({"type": type(value).__name__}, arrays, MAX_ARRAYS)]
    return [sum(map(len, pieces)).to_bytes(_LENGTH_BYTES), *pieces, b"\n"]


def read_frame[V: Value](fill: Callable[[memoryview], None], kinds: Iterable[type[V]]) -> V:
    """Returns the next value, which must have one of these classes.

    fill: fills a buffer with the next bytes. Raises: DecodeError for any other bytes.
    """
    length = bytearray(_LENGTH_BYTES)
    fill(memoryview(length))
    size = int.from_bytes(length)
    if size > MAX_DATA_BYTES:
        raise DecodeError(f"a frame may have at most {human_bytes(MAX_DATA_BYTES)}")
    # A mapping takes memory only as the bytes arrive, and gives all of it back.
    body = memoryview(mmap.mmap(-1, size + 1, mmap.MAP_PRIVATE))
    fill(body)
    return _decoded(body[:-1].toreadonly(), kinds)


def _decoded[V: Value](body: Buffer, kinds: Iterable[type[V]]) -> V:
    head, arrays = unpack(body, MAX_ARRAYS)
    kind = next((one for one in kinds if one.__name__ == head.get("type")), None)
    if kind is None or arrays is None or _FIELDS not in arrays:
        raise DecodeError("the frame has another type than expected")
    fields = arrays.pop(_FIELDS)
    if fields.nbytes > MAX_FIELDS_BYTES:
        raise DecodeError(f"a frame's fields may have at most {human_bytes(MAX_FIELDS_BYTES)}")

    def from_json(item: dict[str, Any]) -> object:
        return arrays.pop(item[_ARRAY]) if _ARRAY in item else item

    try:
        return kind.model_validate(json.loads(fields.tobytes(), object_hook=from_json))
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False)[0]
        raise DecodeError(one_line(f"{first['loc']}: {first['msg']}")) from None
    except ValueError, TypeError, KeyError, RecursionError:
        raise DecodeError("the frame's fields cannot be read") from None
