"""What is known about examples besides their values, and examples that carry this description."""

import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.metadata.provenance import ExampleFacts
from fluffle.schemas.metadata.table_encoding import ColumnSummary, Encoding, TableFormat
from fluffle.worker.data.feature_encoding import Encoded, RawTable
from fluffle.worker.data.file_cells import FileCells
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.type_aliases import Nested


class Division(NamedTuple):
    """How ``split`` has made a part. The validation share is set aside in the same way."""

    line: str = ""
    stratify: bool = False
    stable: bool = True
    #: The seeds of all splits that have chosen this part by the names of its groups.
    seeds: tuple[int, ...] = ()
    #: The warnings in ``line``.
    doubts: tuple[str, ...] = ()
    #: Whether, in this split or an earlier one, the side of a row depends on which others exist.
    depends_on_others: bool = False


class Batching(NamedTuple):
    """The size of a data set's largest batch, and the number of its examples."""

    size: int
    examples: int


class Numbering(NamedTuple):
    """The classes that a data set states, in the order of their numbers."""

    source: str
    classes: tuple[str, ...]


class Reading(NamedTuple):
    """What a reader has returned for a path. A run stores it, to read the file alike again."""

    path: Path
    #: The arguments that choose a part of the path's contents, such as the target.
    choice: str
    facts: ExampleFacts
    #: Whether the reader has chosen an order of classes that release 0.1.0 would not have chosen.
    has_newer_order: bool
    #: ``run_in_use`` while the path was read.
    run: str | None


@dataclass(frozen=True, eq=False, kw_only=True)
class Description:
    """Describes examples, or the examples that a model expects. An empty field is not known.

    The fields that ``ClientData`` has, too, are explained there.
    """

    #: How a reader has understood the file, and whether this line contains a warning.
    line: str = ""
    has_doubts: bool = False
    reading: Reading | None = None
    columns: tuple[str, ...] = ()
    columns_are_listed: bool = False
    #: None unless the inputs come from a reader.
    units: tuple[str, ...] | None = None
    encoding: Encoding | None = None
    #: The rows before they were encoded.
    table: RawTable | None = None
    checksum: int | None = None
    format: TableFormat | None = None
    #: By column of the table. ``column_summaries.py`` computes them for those who compare values.
    summaries: Mapping[str, ColumnSummary] = field(default_factory=dict)
    targets: tuple[str, ...] = ()
    targets_are_listed: bool = False
    #: () if a reader has read the targets as numbers.
    classes: tuple[str, ...] | None = None
    missing: tuple[tuple[str, int], ...] = ()
    clients: tuple[str, ...] = ()
    #: With ``shared_groups=False``, these are the names of ``groups.qualify_groups``.
    groups: NDArray[Any] | None = None
    #: Only for a part of a split, whose times are numbers or dates.
    times: NDArray[Any] | None = None
    division: Division = field(default_factory=Division)
    files: FileCells | None = None
    #: One entry for each data set from which the examples came in batches.
    batchings: tuple[Batching, ...] = ()
    #: One entry for each data set of another library that names its classes. Unlike ``classes``,
    #: these never change a label.
    numberings: tuple[Numbering, ...] = ()
    #: Whether a ``tf.data.Dataset`` has the step ``repeat``.
    is_repeated: bool = False
    #: If x has only the positions of items: a number for each, which within this process is equal
    #: for the same item of the same data set.
    identities: NDArray[Any] | None = None
    #: The items' hashes for ``copies.py``, if all were read.
    signatures: NDArray[Any] | None = None

    @classmethod
    def of_model(cls, encoding: Encoding) -> Description:
        """Returns what a model with this encoding expects."""
        return cls(columns=encoding.inputs, encoding=encoding, classes=encoding.classes or None)

    @property
    def encoded(self) -> Encoded | None:
        """The rows with their encoding, if a reader has encoded them."""
        return Encoded(self.table, self.encoding) if self.table and self.encoding else None

    def gives(self, x: Nested) -> bool:
        """Returns whether these are the inputs that a reader has made of a table. The user's code
        may have changed them in place.
        """
        if self.encoded is not None:
            return self.encoded.gives(x)
        return self.checksum is not None and self.checksum == checksum_of(x)


class Described(Examples):
    """A pair (x, y) with its description, which also reaches other processes."""

    #: None after ``_replace``.
    description: Description | None = None


def with_description(x: Nested, y: Nested, description: Description) -> Examples:
    """Returns examples that carry this description."""
    examples = Described(x, y)
    examples.description = description
    return examples


def checksum_of(array: NDArray[Any]) -> int:
    """Returns a number that shows whether the user's code has changed an array."""
    array = np.ascontiguousarray(array)
    # Readers return these types, and some others have no buffer.
    return zlib.crc32(array.data) if array.dtype in (np.float32, np.float64) else -1
