"""Pickles values for another process, without copying their arrays.

    parcel = length of the head │ head: the pickle, and the sizes of its arrays │ array │ array …

Many calls have the same large argument, such as a base version. Such a *common* value gets a parcel
of its own, which a process receives once. The parcels of the calls contain only its key.
"""

import io
import marshal
import pickle
import secrets
import weakref
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from types import CodeType
from typing import Any

import cloudpickle

from fluffle.executors import errors
from fluffle.executors.script_objects import reduce_script_object, with_quoted_annotations

#: The parts of a parcel, in order.
Parcel = Sequence[bytes | memoryview]
#: Returns how to pickle an object, or NotImplemented for the usual way.
Reducer = Callable[[Any], Any]

_LENGTH_BYTES = 8
#: Each array begins at a multiple of this number of bytes, as vector instructions prefer.
_ALIGNMENT = 64
#: How many common values a process keeps unpacked.
_KEPT = 16

#: The common values that this process has received, by key. The last used one comes last.
_received: OrderedDict[str, Any] = OrderedDict()


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self, file: io.BytesIO, buffers: list[pickle.PickleBuffer], reducer: Reducer):
        super().__init__(file, protocol=5, buffer_callback=buffers.append)
        self._reducer = reducer

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, BaseException):
            return errors.reduce_error(value)
        if isinstance(value, CodeType):  # cloudpickle would drop the file's name, which errors show
            return marshal.loads, (marshal.dumps(value),)
        for reducer in (self._reducer, reduce_script_object):
            if (reduced := reducer(value)) is not NotImplemented:
                return reduced
        try:
            return super().reducer_override(value)
        except NameError:  # cloudpickle has evaluated a function's annotations
            return super().reducer_override(with_quoted_annotations(value))


def default_reducer(value: object) -> Any:
    """The reducer that knows no special objects."""
    return NotImplemented


def pack(value: object, reducer: Reducer = default_reducer) -> Parcel:
    """Returns the parcel of a value. Classes and functions of a script or notebook are included."""
    file = io.BytesIO()
    buffers: list[pickle.PickleBuffer] = []
    _Pickler(file, buffers, reducer).dump(value)
    arrays = [buffer.raw() for buffer in buffers]
    head = pickle.dumps((file.getvalue(), [len(array) for array in arrays]))
    parts: list[bytes | memoryview] = [len(head).to_bytes(_LENGTH_BYTES) + head]
    for array in arrays:
        parts += [bytes(-len(parts[-1]) % _ALIGNMENT), array]
    return parts


def unpack(parcel: memoryview, copy: bool = True) -> Any:
    """Returns the value in a parcel. Without ``copy``, its arrays use the parcel's memory."""
    end = _LENGTH_BYTES + int.from_bytes(parcel[:_LENGTH_BYTES])
    pickled, sizes = pickle.loads(parcel[_LENGTH_BYTES:end])
    arrays = []
    for size in sizes:
        start = end + -end % _ALIGNMENT
        end = start + size
        arrays.append(bytearray(parcel[start:end]) if copy else parcel[start:end])
    return pickle.loads(pickled, buffers=arrays)


class CallPickler[T]:
    """Packs calls, and stores each of their common values once, for as long as the value exists."""

    def __init__(
        self, kinds: tuple[type, ...], store: Callable[[Parcel], T], drop: Callable[[T], None]
    ) -> None:
        """kinds: the classes of common values. Their objects must not change.
        store: puts a parcel where the processes find it, and returns this place.
        drop: frees a place. The garbage collector calls it, so it must not take a lock.
        """
        self._kinds = frozenset(kinds)
        self._store = store
        self._drop = drop
        #: The key and the place of each value, by the value's ``id``.
        self._stored: dict[int, tuple[str, T]] = {}

    def pack(self, call: object) -> tuple[Parcel, dict[str, T]]:
        """Returns the parcel of a call, and the places of its common values by key."""
        places: dict[str, T] = {}

        def by_key(value: object) -> Any:
            if type(value) not in self._kinds:
                return NotImplemented
            if id(value) not in self._stored:
                self._stored[id(value)] = secrets.token_hex(8), self._store(pack(value))
                weakref.finalize(value, self._forget, id(value)).atexit = False
            key, place = self._stored[id(value)]
            places[key] = place
            return _common, (key,)

        return pack(call, by_key), places

    def clear(self) -> None:
        """Forget all places."""
        self._stored.clear()

    def _forget(self, identity: int) -> None:
        if (stored := self._stored.pop(identity, None)) is not None:
            self._drop(stored[1])


def receive[T](places: Mapping[str, T], read: Callable[[T], Any]) -> None:
    """Read the common values of a call, unless this process still has them."""
    for key, place in places.items():
        if key not in _received:
            _received[key] = read(place)
        _received.move_to_end(key)
    while len(_received) > max(_KEPT, len(places)):
        _received.popitem(last=False)


def _common(key: str) -> Any:
    return _received[key]


def call_and_pack(work: Callable[[], object]) -> Parcel:
    """Returns the parcel of a pair: the result of ``work`` and None, or None and its error."""
    try:
        return pack((work(), None))
    except BaseException as error:
        return pack((None, error))
