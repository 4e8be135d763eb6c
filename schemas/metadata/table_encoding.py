"""How the columns of a table become a model's inputs. An encoding is only data."""

from typing import Annotated, Any, Literal, Self

from pydantic import BaseModel, Field, FiniteFloat, TypeAdapter, model_validator

#: The readers' arguments whose values can come from the training examples.
Argument = Literal["categories", "fill", "mark_missing", "standardize"]
#: The values of these arguments, by the name of their column.
LearntValues = dict[str, dict[Argument, Any]]
LEARNT_VALUES = TypeAdapter(LearntValues)
#: The largest number of categories in a column.
MAX_CATEGORIES = 1000
#: The ending of the file beside a model, as in ``model.encoding.json``.
ENCODING_SUFFIX = ".encoding.json"


class ColumnEncoding(BaseModel, frozen=True, extra="forbid"):
    """What becomes of one column. Cells are filled first, and then standardised."""

    name: str
    #: Each category is an input of 0 or 1. None: the column has numbers.
    categories: tuple[str, ...] | None = None
    #: Further cells that count as empty, such as "-9".
    missing: tuple[str, ...] = ()
    #: The number or the category of an empty cell. None: an empty cell among numbers is refused,
    #: and among categories it has 0 in each input.
    fill: FiniteFloat | str | None = None
    #: Whether a further input is 1 where the cell was empty.
    mark_missing: bool = False
    #: The mean that is subtracted, and the deviation by which the result is divided.
    standardize: tuple[FiniteFloat, Annotated[FiniteFloat, Field(gt=0)]] | None = None
    #: The unit in the cells of the training data, such as "kg".
    unit: str = ""
    #: The lowest and the highest plausible number, if a study has declared them.
    range: tuple[FiniteFloat, FiniteFloat] | None = None

    @model_validator(mode="after")
    def _check_kind(self) -> Self:
        if self.categories is None:
            fits = not isinstance(self.fill, str)
        else:
            fits = self.fill in (None, *self.categories) and self.standardize is None
        if not fits:
            raise ValueError(f"fill or standardize does not fit the column {self.name!r}")
        return self

    @property
    def inputs(self) -> list[str]:
        """The names of the inputs that this column becomes."""
        names = [self.name]
        if self.categories is not None:
            names = [f"{self.name}={category}" for category in self.categories]
        return [*names, f"{self.name} is missing"] if self.mark_missing else names


class ColumnSummary(BaseModel, frozen=True):
    """The values of one column before they are encoded, without its empty cells."""

    count: int
    mean: float = 0.0
    deviation: float = 0.0
    #: Whether all values are 0 or 1.
    is_binary: bool = False
    #: For a column of categories: the number of rows of each word.
    words: dict[str, int] = {}


class TableFormat(BaseModel, frozen=True, extra="forbid"):
    """The arguments of ``read_csv`` in which the training table differs from a plain one."""

    delimiter: str | None = None
    decimal: str | None = None
    encoding: str | None = None
    sheet: str | None = None
    names: tuple[str, ...] | None = None
    #: Those of ``names`` that new rows may lack.
    targets: tuple[str, ...] = ()


class Encoding(BaseModel, frozen=True, extra="forbid"):
    """Describes how the columns of a table become a model's inputs.

    You get it from ``ClientData.encoding`` or ``Run.encoding``. Pass it to a reader as ``like=`` to
    encode another table in the same way.

    Attributes:
        columns: The encoding of each feature, in the order of the inputs.
        classes: The names of the target's classes, in the order of their numbers. It is empty for a
            target of numbers.
        format: How the file of the training table differs from an ordinary one, or None.
        mapped: Whether the table needed a mapping. Only a site's own file sets this field.
    """

    columns: tuple[ColumnEncoding, ...] = Field(min_length=1)
    classes: tuple[str, ...] = ()
    format: TableFormat | None = None
    mapped: bool = False

    @classmethod
    def plain(cls, columns: tuple[str, ...]) -> Self:
        """Returns the encoding that takes these columns of numbers as they are."""
        return cls(columns=tuple(ColumnEncoding(name=name) for name in columns))

    @property
    def features(self) -> tuple[str, ...]:
        """The names of the table's columns."""
        return tuple(column.name for column in self.columns)

    @property
    def inputs(self) -> tuple[str, ...]:
        """The names of the model's inputs, such as ``age``, ``age is missing`` and ``sex=f``."""
        return tuple(name for column in self.columns for name in column.inputs)

    def with_classes(self, classes: tuple[str, ...]) -> Self:
        """Returns the same encoding for a target with these classes."""
        return self.model_copy(update={"classes": classes})

    def with_format(self, format: TableFormat | None) -> Self:
        """Returns the same encoding for a training table of this format."""
        return self.model_copy(update={"format": format})

    def as_json(self) -> str:
        """Returns the text of a file that ``like=`` of a reader takes."""
        return self.model_dump_json(indent=1, exclude_defaults=True) + "\n"
