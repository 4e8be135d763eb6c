"""Stores plain values in a zip archive: JSON for their structure, and an entry for each array.

Reading executes nothing from the archive. It makes only numbers, text, containers, arrays, and
records of the classes that the caller names.

Numbers, text and None stand for themselves. Every other value is a list that begins with its kind,
such as ``["set", "3", "7"]``. Arrays and records have numbers: ``["shared", 12]``. So a model that
many turns use is stored once, and is one object again after reading.
"""

import dataclasses
import json
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, cast
from zipfile import ZipFile

import numpy as np
from pydantic import BaseModel

from fluffle.aggregator.mapped_tensors import is_mapped, release_pages, spill_to_disk
from fluffle.base.checkpoint_fields import Saved, saved_fields
from fluffle.base.errors import UserError, describe
from fluffle.schemas.rows import RowArray
from fluffle.schemas.tensors import DTYPES, Array, Tensors, dtype_name, raw_bytes

_VALUES = "values.json"
_PLAIN = (type(None), bool, int, float, str)
_SEQUENCES = {"list": list, "tuple": tuple, "set": set}


class NotPlain(TypeError):
    """A value is not data, or its class is not among the known records."""


def names_of(kind: type[Any]) -> Saved:
    """Returns the stored names of a class. Without ``SAVED``, these are the fields of a pydantic
    model, a named tuple or a dataclass, except those with ``init=False``.
    """
    if hasattr(kind, "SAVED"):
        return cast(Saved, kind.SAVED)
    if issubclass(kind, BaseModel):
        return saved_fields(*kind.model_fields)
    if dataclasses.is_dataclass(kind):
        return saved_fields(*(field.name for field in dataclasses.fields(kind) if field.init))
    return saved_fields(*kind._fields)


def write_value(
    archive: ZipFile,
    value: Any,
    records: Mapping[str, type],
    constants: Sequence[Any] = (),
    named: Tensors | None = None,
) -> None:
    """Write a value into the archive. Raises: NotPlain, OSError.

    records: the classes whose objects the value may contain, by their stored names.
    constants: objects that are not stored, because the reader brings its own.
    named: arrays of which only the names are stored. The reader brings them, in the order of rows.
    """
    writer = _Writer(archive, records, constants, named or {})
    root = writer.encoded(value)
    archive.writestr(_VALUES, json.dumps({"root": root, "shared": writer.shared}))


def read_value(
    archive: ZipFile,
    records: Mapping[str, type],
    constants: Sequence[Any] = (),
    named: Tensors | None = None,
    folder: Path | None = None,
) -> Any:
    """Returns the value that ``write_value`` has written. Raises: ValueError, OSError.

    folder: where arrays that were not in memory are set aside.
    """
    try:
        document = json.loads(archive.read(_VALUES))
        reader = _Reader(archive, records, constants, {} if named is None else named, folder)
        for kind, *rest in document["shared"]:
            reader.add_shared(kind, rest)
        return reader.decoded(document["root"])
    except (LookupError, TypeError, OverflowError, RecursionError) as error:
        raise ValueError(describe(error, 200)) from error


class _Writer:
    def __init__(
        self,
        archive: ZipFile,
        records: Mapping[str, type],
        constants: Sequence[Any],
        named: Tensors,
    ) -> None:
        self._archive = archive
        self._names = {id(array): name for name, array in named.items() if not array.flags.fnc}
        self._records = {kind: (name, names_of(kind)) for name, kind in records.items()}
        self._constants = constants
        #: The encoded arrays and records. An entry refers only to earlier entries.
        self.shared: list[Any] = []
        #: The number of each shared object by its id, with the object, so that its id stays taken.
        self._numbers: dict[int, tuple[int, Any]] = {}

    def encoded(self, value: Any) -> Any:
        kind = type(value)
        if kind in _PLAIN:
            return value
        if id(value) in self._names:
            return ["named", self._names[id(value)]]
        if kind is RowArray:
            return self.encoded(np.asarray(value))
        if kind in self._records or isinstance(value, np.ndarray):
            return ["shared", self._number(value)]
        if kind in (list, tuple, set):
            return [kind.__name__, *map(self.encoded, value)]
        if isinstance(value, dict):
            name = "counter" if kind is Counter else "dict"
            return [name, [*map(self.encoded, value)], [*map(self.encoded, value.values())]]
        if kind is deque:
            return ["deque", value.maxlen, *map(self.encoded, value)]
        if isinstance(value, np.generic):
            return ["scalar", self.encoded(np.asarray(value))]
        if isinstance(value, BaseException):  # a run uses only the description of an error
            return ["error", describe(value)]
        for number, constant in enumerate(self._constants):
            if value is constant or value == constant:
                return ["constant", number]
        raise NotPlain(f"it cannot store an object of the class {kind.__name__}")

    def _number(self, value: Any) -> int:
        if id(value) not in self._numbers:
            entry = self._array(value) if isinstance(value, np.ndarray) else self._record(value)
            self._numbers[id(value)] = len(self.shared), value
            self.shared.append(entry)
        return self._numbers[id(value)][0]

    def _record(self, record: Any) -> list[Any]:
        kind, names = self._records[type(record)]
        values = {name: getattr(record, field) for name, field in names.items() if field}
        return [kind, {name: self.encoded(value) for name, value in values.items()}]

    def _array(self, array: Array) -> list[Any]:
        dtype = dtype_name(array)
        if dtype not in DTYPES:
            raise NotPlain(f"it cannot store an array of {dtype}")
        # NumPy adds up values in the order of memory, so this order can change how a sum rounds.
        by_columns = array.flags.fnc
        with self._archive.open(f"arrays/{len(self.shared)}", "w", force_zip64=True) as entry:
            entry.write(raw_bytes(array.T if by_columns else array))
        release_pages([array])
        kind = "mapped" if is_mapped(array) else "array"
        return [kind, dtype, array.shape, by_columns, array.flags.writeable]


class _Reader:
    def __init__(
        self,
        archive: ZipFile,
        records: Mapping[str, type],
        constants: Sequence[Any],
        named: Tensors,
        folder: Path | None,
    ) -> None:
        self._archive = archive
        self._named = named
        self._folder = folder
        self._records = {name: (kind, names_of(kind)) for name, kind in records.items()}
        self._constants = constants
        self._shared: list[Any] = []

    def add_shared(self, kind: str, rest: list[Any]) -> None:
        if kind == "array":
            self._shared.append(self._array(*rest))
        elif kind == "mapped":
            self._shared += spill_to_disk({"array/0": self._array(*rest)}, self._folder).values()
        else:
            self._shared.append(self._record(kind, *rest))

    def decoded(self, value: Any) -> Any:
        match value:
            case None | int() | float() | str():
                return value
            case ["shared", number]:
                return self._shared[number]
            case [("list" | "tuple" | "set") as kind, *items]:
                return _SEQUENCES[kind](map(self.decoded, items))
            case [("dict" | "counter") as kind, keys, values]:
                pairs = dict(zip(map(self.decoded, keys), map(self.decoded, values), strict=True))
                return Counter(pairs) if kind == "counter" else pairs
            case ["deque", most, *items]:
                return deque(map(self.decoded, items), most)
            case ["scalar", array]:
                return self.decoded(array)[()]
            case ["error", str(text)]:
                return UserError(text)
            case ["named", name]:
                return self._named[name]
            case ["constant", number]:
                return self._constants[number]
        raise ValueError("a value has an unknown kind")

    def _record(self, kind: str, stored: dict[str, Any]) -> Any:
        record, names = self._records[kind]
        values = {field: self.decoded(stored[name]) for name in stored if (field := names[name])}
        # The values were valid when the record was made.
        make = record.model_construct if issubclass(record, BaseModel) else record
        return make(**values)

    def _array(self, dtype: str, shape: list[int], by_columns: bool, writeable: bool) -> Array:
        flat = np.frombuffer(self._archive.read(f"arrays/{len(self._shared)}"), DTYPES[dtype])
        array = flat.reshape(shape, order="F" if by_columns else "C").copy(order="K")
        array.flags.writeable = bool(writeable)
        return array
