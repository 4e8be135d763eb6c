"""Converts messages to bytes and back. The format is msgpack, with the raw bytes of all tensors at
the end.

A message is one msgpack map that any msgpack reader can read::

    {schema: 1, type: "client-update", …fields…,
     tensors: [[name, dtype, [shape]], …], pad: bin, data: bin32}

``data`` contains the little-endian bytes of all tensors, one after the other. The decoder does not
unpack it: arrays are views of the received bytes, not copies. ``data`` starts on a 16-byte boundary
because of ``pad``, and each tensor starts on a multiple of 8. NumPy is fast with such aligned
views.

Other programs may write the keys in any order, each value in any width, and no padding.

Whatever the bytes are, decoding returns a message or raises ``DecodeError``. Decoding needs little
memory besides the received bytes.

The decoder limits sizes, counts and nesting, and pydantic validates the fields.
"""

import math
import threading
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any

import msgpack
import numpy as np
from pydantic import ValidationError

from fluffle.base.sizes import MIB
from fluffle.schemas import format_versions
from fluffle.schemas.derived_fields import completed, whole
from fluffle.schemas.errors import DecodeError
from fluffle.schemas.messages import TYPES, ClientUpdate, GlobalModel, Message
from fluffle.schemas.plan import Plan
from fluffle.schemas.tables.columns import columns_to_json
from fluffle.schemas.tensors import DTYPES, NAME, Array, Tensors, dtype_name, raw_bytes
from fluffle.schemas.wire.headers import EVALUATION_FIELDS
from fluffle.schemas.wire.update_facts import OPTIONAL

#: The schema version of the messages that this release sends.
SCHEMA_VERSION = format_versions.MESSAGES

#: RabbitMQ's own limit for one message.
MAX_MESSAGE_BYTES = 512 * MIB
#: The largest message that may be sent in parts. A ledger stores updates, and SQLite does not allow
#: larger values. Files may be larger than messages, because a checkpoint has float64 sums.
MAX_BODY_BYTES = 10**9
#: The largest size of everything except the tensors and their table. An empty list takes one byte
#: in the message and 64 in memory, so this also limits how much memory a hostile message can use.
MAX_HEAD_BYTES = 64 * 1024
#: The largest number of entries in a list or map of a message, except in its table of tensors.
MAX_ENTRIES = 64
MAX_TENSORS = 20_000
#: The largest number of tensors in a file of a run folder. Files may have more tensors than
#: messages, because a strategy may keep several tensors for each tensor of the model.
MAX_STORED_TENSORS = 1_000_000
MAX_RANK = 8
#: The largest length of ``data`` that fits into msgpack's bin32.
MAX_DATA_BYTES = 2**32 - 1
_ALIGN = 16
#: The first byte of a bin or str -> how many bytes its length has. Old encoders have no bin.
_LENGTH_BYTES = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}
_FIXSTR = range(0xA0, 0xC0)
#: How the key for a model's ``release`` begins. Up to 0.9.0, a receiver reads no protocol's number.
#: But it refuses an unknown key, and shows the key's first 40 characters to its user.
_RELEASE_KEY = "Fluffle "
#: Tensors follow the head. The other fields travel in headers.
_NOT_IN_HEAD = frozenset(("tensors", *EVALUATION_FIELDS))
_NOT_IN_HEAD_OF_UPDATE = _NOT_IN_HEAD | set(OPTIONAL)

#: The bytes of a message, in any kind of buffer.
Buffer = bytes | memoryview


class _Packers(threading.local):
    """Keeps one packer for each thread, because a new packer allocates a megabyte."""

    def __init__(self) -> None:
        self.here = msgpack.Packer()


_PACKERS = _Packers()
_DATA = _PACKERS.here.pack("data")


def encode(message: Message) -> bytes:
    """Returns the bytes of a message."""
    return b"".join(iter_encode(message))


def iter_encode(message: Message) -> Iterator[Buffer]:
    """Yields the encoded message in pieces. Tensors are not copied: their pieces are views."""
    head, tensors = _parts_of(message)
    return iter((_pack_value(head),)) if tensors is None else iter_pack(head, tensors, MAX_TENSORS)


def encoded_size(message: Message) -> int:
    """Computes the length of ``encode(message)`` without reading the tensors."""
    head, tensors = _parts_of(message)
    if tensors is None:
        return len(_pack_value(head))
    return len(_packed_head(head, tensors, MAX_TENSORS)) + 5 + _data_bytes(tensors)


def _parts_of(message: Message) -> tuple[dict[str, Any], Tensors | None]:
    others = _NOT_IN_HEAD_OF_UPDATE if isinstance(message, ClientUpdate) else _NOT_IN_HEAD
    fields = {k: v for k, v in message.__dict__.items() if v is not None and k not in others}
    fields["run"] = message.run.__dict__
    if (plan := fields.get("plan")) is not None:
        fields["plan"] = plan_fields(plan)
    if (health := fields.get("health")) is not None:
        fields["health"] = health.model_dump(exclude_none=True)
    if release := fields.pop("release", None):
        fields[f"{_RELEASE_KEY}{release}, unreadable for 0.9.0"] = 0
    return {"schema": SCHEMA_VERSION, "type": message.type, **fields}, message.payload


def plan_fields(plan: Plan) -> dict[str, Any]:
    """Returns a plan as it is sent."""
    fields = plan.model_dump(mode="python", exclude_none=True)
    if plan.task.columns:
        fields["task"]["columns"] = columns_to_json(plan.task.columns)
    return fields


def decode(body: Buffer, sender: str | None = None) -> Message:
    """Returns the message. Its tensors are read-only views of ``body``. Raises: DecodeError.

    sender: the client of an answer that names none.
    """
    if len(body) > MAX_BODY_BYTES:
        raise DecodeError(
            f"the message has {len(body)} bytes, but at most {MAX_BODY_BYTES} are allowed"
        )
    head, tensors = unpack(body, MAX_TENSORS)
    head = completed(head, sender)
    try:
        schema = head.pop("schema", None)
        if type(schema) is not int or schema < SCHEMA_VERSION:
            raise DecodeError(f"the message must have schema = {SCHEMA_VERSION}")
        if schema > SCHEMA_VERSION:
            raise DecodeError(
                f"the message has schema {schema}, but this Fluffle reads only schemas up to "
                f"{SCHEMA_VERSION}"
            )
        name = head.pop("type", None)
        cls = TYPES.get(name) if isinstance(name, str) else None
        if cls is None:
            raise DecodeError("unknown message type")
        if cls is GlobalModel:
            head = {key: one for key, one in head.items() if not key.startswith(_RELEASE_KEY)}
        field = cls.model_fields.get("tensors")
        if tensors is None and field is not None and field.is_required():
            raise DecodeError("the message has no tensors, but its type needs them")
        if tensors is not None:
            if field is None:
                raise DecodeError("the message has tensors, but its type allows none")
            head["tensors"] = tensors
        return cls.model_validate(head)
    except ValidationError as error:
        errors = error.errors(include_url=False, include_input=False)
        # An id that was derived is wrong only because another field is.
        first = min(errors, key=lambda one: one["loc"] == ("update_id",))
        where = ".".join(str(part)[:40] for part in first["loc"][:4])
        raise DecodeError(one_line(f"{where}: {first['msg']}")) from None


def pack(head: Mapping[str, Any], tensors: Tensors) -> bytes:
    """Returns a map of ``head`` and ``tensors`` in the format msgpack. Files in a run folder
    have this format, too.

    Raises: ValueError for a tensor that ``unpack`` would reject.
    """
    return b"".join(iter_pack(head, tensors))


def iter_pack(
    head: Mapping[str, Any], tensors: Tensors, most: int = MAX_STORED_TENSORS
) -> Iterator[Buffer]:
    """Yields the bytes that ``pack`` would return, in pieces. The tensors are not copied.

    most: the largest number of tensors. Raises: as ``pack``.
    """
    start = _packed_head(head, tensors, most)
    size = _data_bytes(tensors)
    yield start + b"\xc6" + size.to_bytes(4, "big")
    end = 0
    for array in tensors.values():
        gap = -end % 8
        yield bytes(gap)
        yield raw_bytes(array)
        end += gap + array.nbytes


def _data_bytes(tensors: Tensors) -> int:
    """Returns the length of ``data``. Each tensor starts on a multiple of 8."""
    size = 0
    for array in tensors.values():
        size += -size % 8 + array.nbytes
    if size > MAX_DATA_BYTES:
        raise ValueError(f"the tensors have {size} bytes, but at most {MAX_DATA_BYTES} are allowed")
    return size


def _packed_head(head: Mapping[str, Any], tensors: Tensors, most: int) -> bytes:
    """Returns the start of the packed map: all that comes before the size and bytes of ``data``."""
    if len(tensors) > most:
        raise ValueError(f"there are {len(tensors)} tensors, but at most {most} are allowed")
    fields = _pack_value(head)[_map_header(len(head)) :]
    table = _packed_table(tuple([(key, dtype_name(a), a.shape) for key, a in tensors.items()]))
    size = _map_header(len(head) + 3) + len(fields) + len(table)
    # What follows is bin8 (2 bytes), the padding, the key "data" (5) and its bin32 header (5).
    pad = -(size + 12) % _ALIGN
    start = _PACKERS.here.pack_map_header(len(head) + 3)
    return b"".join((start, fields, table, _pack_value(bytes(pad)), _DATA))


def _pack_value(value: object) -> bytes:
    packed: bytes = _PACKERS.here.pack(value)
    return packed


def _map_header(entries: int) -> int:
    """Returns how many bytes msgpack's header has for a map with this number of keys."""
    return 1 if entries < 16 else 3


@lru_cache(maxsize=64)
def _packed_table(table: tuple[tuple[str, str, tuple[int, ...]], ...]) -> bytes:
    """Packs the key ``tensors`` with this table as its value, and then the key ``pad``. The result
    is cached, because a model's table is constant.
    """
    for name, dtype, shape in table:
        _entry(name, dtype, list(shape))
    return _pack_value("tensors") + _pack_value(table) + _pack_value("pad")


def unpack(body: Buffer, most: int = MAX_STORED_TENSORS) -> tuple[dict[str, Any], Tensors | None]:
    """Returns the head and the tensors of a packed map. The tensors are read-only views of
    ``body``.

    most: the largest number of tensors. Raises: DecodeError for any invalid bytes.
    """
    try:
        return _read(body, most)
    except DecodeError:
        raise
    except Exception as error:  # msgpack and NumPy raise many kinds of errors
        raise DecodeError(one_line(f"{type(error).__name__}: {error}")) from None


def _read(body: Buffer, most: int) -> tuple[dict[str, Any], Tensors | None]:
    unpacker = _unpacker(body, 0)
    head: dict[str, Any] = {}
    # Where the unpacker has begun, and how many bytes belong to the tensors and their table.
    begin = not_head = 0
    entries = unpacker.read_map_header()
    if entries > MAX_ENTRIES:
        raise DecodeError(f"there are {entries} keys, but at most {MAX_ENTRIES} are allowed")
    for _ in range(entries):
        key = unpacker.unpack()
        if not isinstance(key, str) or key in head:
            raise DecodeError("a key is not text, or occurs twice")
        start = begin + unpacker.tell()
        if key == "data":
            head[key] = _place_of_data(body, start)
            begin = head[key].stop
            unpacker = _unpacker(body, begin)
        else:
            head[key] = _table(unpacker, most) if key == "tensors" else unpacker.unpack()
        if key in ("data", "tensors"):
            not_head += begin + unpacker.tell() - start
        if begin + unpacker.tell() - not_head > MAX_HEAD_BYTES:
            raise DecodeError(f"the head has more than {MAX_HEAD_BYTES} bytes")
    if begin + unpacker.tell() != len(body):
        raise DecodeError("there are more bytes after the end of the message")
    if ("tensors" in head) != ("data" in head):
        raise DecodeError("the message has only one of the keys 'tensors' and 'data'")
    if "data" not in head:
        return head, None
    head.pop("pad", None)
    return head, _views(body, head.pop("data"), head.pop("tensors"))


def _unpacker(body: Buffer, start: int) -> Any:
    return msgpack.Unpacker(
        _Reader(memoryview(body)[start:]),
        read_size=min(len(body) - start, 4096) or 1,
        max_buffer_size=MAX_HEAD_BYTES,
        max_str_len=MAX_HEAD_BYTES,
        max_bin_len=_ALIGN,
        max_array_len=MAX_ENTRIES,
        max_map_len=MAX_ENTRIES,
        max_ext_len=0,
        object_pairs_hook=_map,
    )


def _place_of_data(body: Buffer, at: int) -> range:
    """Returns where the bytes of the value at this place lie. msgpack itself would copy them."""
    kind = body[at]
    if kind not in _LENGTH_BYTES and kind not in _FIXSTR:
        raise DecodeError("data must be bytes (a bin of msgpack)")
    start = at + 1 + _LENGTH_BYTES.get(kind, 0)
    size = kind - _FIXSTR.start if kind in _FIXSTR else int.from_bytes(body[at + 1 : start], "big")
    if start + size > len(body):
        raise DecodeError("the length of the tensors' data does not fit the message")
    return range(start, start + size)


class _Reader:
    """Reads a view of bytes like a file. ``io.BytesIO`` would copy the view."""

    def __init__(self, view: memoryview) -> None:
        self._view = view
        self._at = 0

    def read(self, size: int) -> bytes:
        """Returns the next bytes."""
        self._at += size
        return bytes(self._view[self._at - size : self._at])


def _map(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    found = dict(pairs)
    if len(found) != len(pairs):
        raise DecodeError("a key occurs twice")
    return found


_Entry = tuple[str, np.dtype[np.generic], list[int]]


def _table(unpacker: Any, most: int) -> list[_Entry]:
    """Returns the table of tensors, [[name, dtype, [shape]], …]. The entries are read one by one.
    So if a message claims to have more entries than it contains, the missing entries use no memory.
    """
    count = unpacker.read_array_header()
    if count > most:
        raise DecodeError(f"there are {count} tensors, but at most {most} are allowed")
    table = []
    for _ in range(count):
        if unpacker.read_array_header() != 3:
            raise DecodeError("a tensor's entry is not [name, dtype, shape]")
        name = unpacker.unpack()
        dtype = unpacker.unpack()
        rank = unpacker.read_array_header()
        if rank > MAX_RANK:
            raise DecodeError(f"a tensor has {rank} dimensions, but at most {MAX_RANK} are allowed")
        table.append(_entry(name, dtype, [whole(unpacker.unpack()) for _ in range(rank)]))
    return table


def _entry(name: object, dtype: object, shape: list[Any]) -> _Entry:
    if not isinstance(name, str) or not NAME.fullmatch(name):
        raise DecodeError("a tensor's name must be like trainable/0")
    if not isinstance(dtype, str) or dtype not in DTYPES:
        raise DecodeError(f"{name}: this dtype is not allowed in messages")
    if len(shape) > MAX_RANK or not all(type(n) is int and 0 <= n < 2**32 for n in shape):
        raise DecodeError(f"{name}: a tensor has at most {MAX_RANK} dimensions, each below 2^32")
    return name, DTYPES[dtype], shape


def _views(body: Buffer, data: range, table: list[_Entry]) -> Tensors:
    start, size = data.start, len(data)
    has_gaps = size != sum(math.prod(shape) * dtype.itemsize for _, dtype, shape in table)
    tensors: Tensors = {}
    offset = 0
    for name, dtype, shape in table:
        if name in tensors:
            raise DecodeError("a tensor occurs twice")
        offset += -offset % 8 if has_gaps else 0
        count = math.prod(shape)
        nbytes = count * dtype.itemsize
        if offset + nbytes > size:
            raise DecodeError("the message has less data than its tensors need")
        flat: Array = np.frombuffer(body, dtype, count, start + offset)
        if dtype == np.bool_ and flat.view(np.uint8).max(initial=0) > 1:
            raise DecodeError(f"{name}: a boolean must be stored as 0 or 1")
        tensors[name] = flat.reshape(shape)
        offset += nbytes
    if offset != size:
        raise DecodeError("the message has more data than its tensors need")
    return tensors


def one_line(text: str) -> str:
    """Makes an unknown sender's text safe for a terminal: at most 200 printable characters."""
    return "".join(c if c.isprintable() else "?" for c in text[:200])
