"""``task.columns``: the table that a study needs, and how it becomes the model's inputs."""

from collections import Counter
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, TypeAdapter, model_validator

from fluffle.schemas.metadata.table_encoding import MAX_CATEGORIES, ColumnEncoding, Encoding
from fluffle.schemas.table_base import Arguments, PlanTable

#: The columns travel in the head of each model, which must also have room for their means.
MAX_BYTES = 30_000
MAX_COLUMNS = 300
MAX_LABELS = 256
#: A deviation is at least this share of the range, so no input is beyond ±1,000.
_MIN_DEVIATION = 0.001

_Number = Annotated[float, Field(ge=-1e15, le=1e15)]
_Pair = Annotated[tuple[_Number, _Number], Field(strict=False)]
_Word = Annotated[str, Field(min_length=1, max_length=64)]
_Labels = Annotated[
    dict[_Word, Annotated[int, Field(ge=-(2**24), le=2**24)]], AfterValidator(Arguments)
]


class DeclaredColumn(PlanTable):
    """A column of the table that the task reads with StudyTable; see docs/studies.md."""

    newer = ("file", "labels", "spacing", "channels", "grid", "reader")

    #: The column's name in the study. A site can map its own name to it.
    name: _Word
    #: What the column means, for the people at the sites.
    meaning: str = Field("", max_length=300)
    #: input: the model learns from it. target: the model predicts it. group: it names the patient,
    #: whose rows are held out together.
    role: Literal["input", "target", "group"] = "input"
    #: The unit of the numbers.
    unit: str = Field("", max_length=32)
    #: For numbers: the lowest and the highest plausible value.
    range: _Pair | None = None
    #: For a column of words: all words that may occur in it.
    categories: (
        Annotated[tuple[_Word, ...], Field(strict=False, min_length=2, max_length=MAX_CATEGORIES)]
        | None
    ) = None
    #: Whether an input may have empty cells. The model then gets a further input, which is 1 where
    #: the cell is empty.
    may_be_empty: bool = False
    #: The mean and the standard deviation by which an input is scaled. Default: fluffle aggregator
    #: asks the sites, and a simulation takes them from its training examples.
    standardize: _Pair | None = None
    #: For a column whose cells are files; see docs/scans.md. A volume is a NIfTI file. A mask has
    #: the format of its image.
    file: Literal["volume", "picture", "mask"] | None = None
    #: For a mask: the value of each label, such as { background = 0, lesion = 1 }.
    labels: _Labels | None = None
    #: For a volume: the smallest and the largest distance between voxels on any axis, in mm.
    spacing: _Pair | None = None
    #: For files: the number of colours, or the length of a volume's fourth axis. Default: 1.
    channels: int | None = Field(None, ge=1, le=2**15)
    #: For files: the name of another column with images. In each row, the file must have the same
    #: size and position as that image. Default for a mask: the first column with images.
    grid: _Word | None = None
    #: For files: monai says that the task loads them, and those on their grid, with MONAI's
    #: LoadImage. A file that it would fail on or misread then counts as wrong. Default: such a file
    #: is used, with a warning.
    reader: Literal["monai"] | None = None

    @model_validator(mode="after")
    def _check(self) -> Self:
        if mistake := self._mistake():
            raise ValueError(f"task.columns: {self.name!r} {mistake}")
        return self

    def _mistake_of_files(self) -> str:
        for key in ("range", "categories", "standardize", "may_be_empty"):
            if getattr(self, key):
                return f"has files. Remove {key}"
        if self.role == "group":
            return "names groups. Remove file"
        if (self.file == "mask") != (self.labels is not None):
            return 'needs both file = "mask" and labels = { background = 0, … }, or neither'
        values = [*(self.labels or {}).values()]
        if self.file == "mask" and not 2 <= len({*values}) == len(values) <= MAX_LABELS:
            return f"needs 2 to {MAX_LABELS} labels with different values, also for the background"
        if self.spacing and self.file != "volume":
            return "is no volume. Remove spacing"
        if self.spacing and not 0 < self.spacing[0] <= self.spacing[1]:
            return "needs spacing = [SMALLEST, LARGEST], above 0"
        return ""

    def _mistake(self) -> str:
        if self.file:
            return self._mistake_of_files()
        if keys := [key for key in self.newer if getattr(self, key) is not None]:
            return f'has {keys[0]}, which needs file = "volume", "picture" or "mask"'
        if self.role == "group" and (self.range or self.categories):
            return "names groups. Remove its range and its categories"
        if self.role != "group" and (self.range is None) == (self.categories is None):
            return "needs either range = [LOWEST, HIGHEST] or categories = […]"
        if self.range and self.range[0] >= self.range[1]:
            return "needs a range whose first number is the lower one"
        if self.categories and len({*self.categories}) < len(self.categories):
            return "has a category twice"
        if self.may_be_empty and self.role != "input":
            return "is no input. Remove may_be_empty"
        if self.standardize and not self.is_scaled:
            return "is no input of numbers. Remove standardize"
        if self.standardize and self.scaled(*self.standardize).standardize != self.standardize:
            return (
                "needs in standardize a mean within its range, and a deviation between a "
                "thousandth of the range and all of it"
            )
        return ""

    @property
    def is_scaled(self) -> bool:
        """Whether the column needs a mean and a deviation."""
        return self.role == "input" and self.range is not None

    @property
    def lacks_scale(self) -> bool:
        """Whether the mean and the deviation are still to be found."""
        return self.is_scaled and self.standardize is None

    def scaled(self, mean: float, deviation: float) -> Self:
        """Returns the column with these values, or the nearest ones that its range allows."""
        assert self.range is not None
        low, high = self.range
        mean = min(max(mean, low), high)
        deviation = min(max(deviation, _MIN_DEVIATION * (high - low)), high - low)
        return self.model_copy(update={"standardize": (mean, deviation)})

    def completed(self) -> Self:
        """Returns the column with a scale. If it lacks one, its range becomes -2 to 2."""
        if self.range is None or not self.lacks_scale:
            return self
        low, high = self.range
        return self.scaled((low + high) / 2, (high - low) / 4)

    @property
    def encoding(self) -> ColumnEncoding:
        """What becomes of an input. An empty cell among numbers gets the mean."""
        return ColumnEncoding(
            name=self.name,
            categories=self.categories,
            fill=self.standardize[0] if self.standardize and self.may_be_empty else None,
            mark_missing=self.may_be_empty,
            standardize=self.standardize,
            range=self.range,
        )


_LIST = TypeAdapter(tuple[DeclaredColumn, ...])


def columns_to_json(columns: Columns) -> str:
    """Returns the columns as JSON, for messages, whose lists must be short."""
    return _LIST.dump_json(columns, exclude_defaults=True).decode()


def has_files(columns: Columns | None) -> bool:
    """Returns whether some cells are files."""
    return any(column.file for column in columns or ())


def features_of(columns: Columns) -> list[DeclaredColumn]:
    """Returns the inputs that are numbers or words."""
    return [one for one in columns if one.role == "input" and not one.file]


def group_of(columns: Columns) -> str:
    """Returns the name of the column that names the patients, or ""."""
    return next((one.name for one in columns if one.role == "group"), "")


def grid_of(column: DeclaredColumn, columns: Columns) -> DeclaredColumn:
    """Returns the image whose grid a column's files must have, which may be this column."""
    if column.grid is None and column.file != "mask":
        return column
    kinds = ("volume", "picture") if column.file == "mask" else (str(column.file),)
    for one in columns:
        if one.file in kinds and column.grid in (None, one.name):
            return one
    named = f" {column.grid!r}" if column.grid else ""
    raise ValueError(f"task.columns has no {' or '.join(kinds)}{named} for {column.name!r}")


def without_scales(columns: Columns) -> Columns:
    """Returns the columns as a site approves them."""
    return tuple(column.model_copy(update={"standardize": None}) for column in columns)


def columns_from_json(text: str | bytes) -> Columns:
    """The opposite of ``columns_to_json``. Raises: ValidationError."""
    return _LIST.validate_json(text)


def with_earlier_scales(columns: Columns, earlier: Columns) -> Columns:
    """Returns the columns. One without a scale gets that of the same column in ``earlier``."""
    scaled = dict(zip(without_scales(earlier), earlier, strict=True))
    return tuple(scaled.get(column, column) for column in columns)


def with_scales_of(columns: Columns, encoding: Encoding) -> Columns:
    """Returns the columns. One without a scale gets that of its name in a model's encoding."""
    scales = {one.name: one.standardize for one in encoding.columns if one.standardize}
    return tuple(
        one.scaled(*scales[one.name]) if one.lacks_scale and one.name in scales else one
        for one in columns
    )


def encoding_of(columns: Columns) -> Encoding:
    """Returns the encoding that ``StudyTable`` applies at sites."""
    inputs = tuple(one.completed().encoding for one in features_of(columns))
    target = next(one for one in columns if one.role == "target")
    return Encoding(columns=inputs, classes=target.categories or ())


def scales_of(columns: Columns | None) -> dict[str, list[float]]:
    """Returns the mean and the deviation with which sites scale each input of numbers."""
    completed = (column.completed() for column in columns or ())
    return {one.name: [*one.standardize] for one in completed if one.standardize}


def _listed(columns: Any) -> Any:
    if isinstance(columns, str):
        return columns_from_json(columns)
    if not isinstance(columns, list | tuple):
        raise ValueError('task.columns must be a list: [{ name = "age", range = [0, 110] }, …]')
    return tuple(columns)


def _validate_columns(columns: Columns) -> Columns:
    roles = Counter(column.role for column in columns)
    if roles["target"] != 1 or roles["group"] > 1 or not roles["input"]:
        raise ValueError(
            'task.columns needs inputs, one column with role = "target", and at most one with '
            'role = "group"'
        )
    if has_files(columns) and not roles["group"]:
        raise ValueError('task.columns has files, so it needs { name = "patient", role = "group" }')
    for column in columns:
        grid_of(column, columns)
    name, count = Counter(column.name for column in columns).most_common(1)[0]
    if count > 1:
        raise ValueError(f"task.columns has {name!r} twice")
    if (
        len(columns) > MAX_COLUMNS
        or len(columns_to_json(without_scales(columns)).encode()) > MAX_BYTES
    ):
        raise ValueError(
            f"task.columns may have at most {MAX_COLUMNS} columns and {MAX_BYTES:,} bytes. Declare "
            "fewer columns, or shorten their meanings"
        )
    return columns


Columns = Annotated[
    tuple[DeclaredColumn, ...], BeforeValidator(_listed), AfterValidator(_validate_columns)
]
