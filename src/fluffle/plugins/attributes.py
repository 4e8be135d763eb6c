"""Notices when a user's object keeps state in its attributes, which no resumed run has."""

import hashlib
import io
import pickle
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from types import FunctionType
from typing import Any

import numpy as np

#: ``ValueWatch`` looks at so many entries of a collection or an array, and so many levels deep.
_ENTRIES = 256
_LEVELS = 2


class AttributeWatch:
    """Finds an attribute that changes from one version to another.

    An attribute that is only computed at its first use is no state, so the comparison begins with
    the first version. Attributes can be large, so only the versions 1, 2, 4, 8, … are compared.
    """

    def __init__(self, watched: object) -> None:
        self._watched = watched
        self._versions = 0
        self._hashes: dict[str, bytes] = {}
        #: ``Class.attribute``, once an attribute has changed.
        self.changed: str | None = None

    def see_version(self) -> None:
        """Call this after each version that the object has made."""
        self._versions += 1
        if self.changed or self._versions.bit_count() != 1:
            return
        kind = type(self._watched)
        now = attribute_hashes(class_attributes(kind) | own_attributes(self._watched))
        differing = (
            name for name, digest in now.items() if self._hashes.get(name, digest) != digest
        )
        self.changed = next((f"{kind.__name__}.{name}" for name in differing), None)
        self._hashes = now


class ValueWatch:
    """Finds an attribute of a task in which a number, an array or a generator is changed by use.

    A cache or a log only gains entries, and a model gets its weights for each training, so neither
    is state. Only the uses 1, 2, 4, 8, … are compared.
    """

    def __init__(self, watched: object) -> None:
        self._watched = watched
        self._uses = 0
        self._first: dict[tuple[object, ...], object] = {}
        #: ``Class.attribute``, once an attribute has changed.
        self.changed: str | None = None

    def see_use(self) -> None:
        """Call this after each use. Several threads may do so."""
        self._uses = uses = self._uses + 1
        if self.changed or uses.bit_count() != 1:
            return
        for path, value in _values_in(own_attributes(self._watched), ()):
            if self._first.setdefault(path, value) != value:
                self.changed = f"{type(self._watched).__name__}.{path[0]}"


def _values_in(held: Any, path: tuple[object, ...]) -> Iterator[tuple[tuple[object, ...], object]]:
    match held:
        case int() | float() | np.generic():
            yield path, repr(held)  # NaN would differ from itself
        case np.ndarray():
            yield path, held.flat[:_ENTRIES].tobytes()
        case np.random.Generator():
            yield path, repr(held.bit_generator.state)
        case dict() | list() if len(path) <= _LEVELS:
            entries = held.items() if isinstance(held, dict) else enumerate(held)
            for key, entry in [*islice(entries, _ENTRIES)]:
                yield from _values_in(entry, (*path, key))


def attribute_hashes(attributes: dict[str, Any]) -> dict[str, bytes]:
    """Returns a hash of each attribute. The pickles are only hashed, and never loaded."""
    found = {}
    for name, value in attributes.items():
        with suppress(Exception):  # such as an open file
            content = io.BytesIO()
            _Pickler(content).dump(value)
            found[name] = hashlib.sha256(content.getbuffer()).digest()
    return found


def own_attributes(made: object) -> dict[str, Any]:
    """Returns the attributes of an object, including those in slots."""
    state: Any = object.__getstate__(made)
    parts = state if isinstance(state, tuple) else (state,)
    # Each part is copied in one step, because another thread may add an attribute.
    return {name: value for part in parts if part for name, value in dict(part).items()}


def class_attributes(kind: type) -> dict[str, Any]:
    """Returns the attributes of a class and its bases, without Python's own."""
    return {
        name: value
        for base in reversed(kind.__mro__)
        for name, value in vars(base).items()
        if not name.startswith("__")
    }


class _Pickler(pickle.Pickler):
    """Only names functions and classes, so it also takes ``defaultdict(lambda: 0)``."""

    def persistent_id(self, obj: Any) -> str | None:
        return obj.__qualname__ if isinstance(obj, FunctionType | type) else None
