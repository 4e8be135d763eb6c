"""The requests of a site's service to its child, and the child's replies."""

from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Literal, Protocol, Self

import numpy as np
from numpy.typing import NDArray
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, model_validator

from fluffle.base.errors import printable
from fluffle.schemas import Plan, Tensors
from fluffle.schemas.codec import plan_fields
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.metadata.table_encoding import Argument
from fluffle.schemas.study.statistics import MAX_COLUMNS, MAX_NAME
from fluffle.schemas.wire.field_types import ExampleCount
from fluffle.schemas.wire.task_headers import RunTask
from fluffle.worker.training.interface import Job, PrivacyUnit, Scope

#: The largest number of files of a stored model.
MAX_FILES = 1000


def _vector_of(dtype: type) -> AfterValidator:
    def checked(array: NDArray[Any]) -> NDArray[Any]:
        if array.dtype != dtype or array.ndim != 1:
            raise ValueError(f"this must be a vector of {np.dtype(dtype)}")
        return array

    return AfterValidator(checked)


Line = Annotated[str, AfterValidator(lambda text: printable(text, 2000))]
Marks = Annotated[NDArray[np.uint64], _vector_of(np.uint64)]
_NAME = "[A-Za-z0-9_][A-Za-z0-9_ .-]*"
#: A path that stays inside a folder.
FileName = Annotated[str, Field(pattern=f"^{_NAME}(/{_NAME})*$", max_length=200)]


class Value(BaseModel):
    """What travels between both processes."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", arbitrary_types_allowed=True, defer_build=True
    )


# ---- from the child, at any time


class ProgressSnapshot(Value):
    """Where the work stands: the child's ``WorkProgress``."""

    beats: int
    #: Identifies the loop whose steps are counted; 0 outside such a loop.
    loop: int
    step: ExampleCount | None
    places: list[list[Line]]


class LogLine(Value):
    """A record for the site's log, with the keys of ``base.logs.RateLimit``."""

    level: int = Field(ge=0, le=50)
    text: str
    kind: Line | None = None
    every_s: float | None = None


# ---- replies


class Done(Value):
    """The reply without a result."""


class Failure(Value):
    """An error instead of a reply."""

    #: The name of the error's class, which may leave the site.
    kind: Line
    text: Line
    #: Whether a file, a package or the network was out of reach.
    lacks_access: bool = False


class Fetched(Value):
    """The cache of the hub, and the paths in it that the models need."""

    cache: Path
    paths: list[Path]


class TriedPackages(Value):
    """The result of ``TryPackages``."""

    problems: list[str]


class Loaded(Value):
    """The result of ``Load``."""

    #: The declared columns that the table does not fit. If there are some, no code was imported.
    misfits: list[str] = []


class ExamplesSummary(Value):
    """The examples that one method of the task has returned."""

    count: ExampleCount
    fingerprint: Line


class DataSummary(Value):
    """What the task has read, by method."""

    parts: dict[Literal["dataset()", "validation()", "test()"], ExamplesSummary]


class PatientCount(Value):
    """The result of ``CountPatients``."""

    #: None if each example counts as a patient.
    patients: ExampleCount | None


class RowMarks(Value):
    """A hash for each example, or for its group."""

    training: Marks
    test: Marks
    are_groups: bool
    #: Whether a group stays on its side of the split when the data change.
    is_stable: bool
    #: Whether ``split`` has given each row of a reader the side that it had before.
    has_old_sides: bool = False
    #: One hash of the held-out targets in order.
    targets: Line


class Sources(Value):
    """The result of ``ListSources``."""

    #: What Fluffle's readers have read.
    paths: list[Path] = []
    #: As in ``OptionalFacts``.
    columns: Annotated[str, Field(max_length=200)] | None = None
    #: One hash of all examples; "" if the task shows no arrays.
    sha256: Annotated[str, Field(pattern="^[0-9a-f]{0,64}$")] = ""
    #: How many rows these readers have left out, because a cell cannot be read.
    bad_rows: Annotated[int, Field(ge=0, le=2**40)] = 0
    #: As in ``SiteHealth``.
    rows: ExampleCount | None = None
    unknown_categories: ExampleCount | None = None


class Sides(Value):
    """As ``GrowingRows.new_sides``."""

    sides: dict[Annotated[str, Field(pattern="^sides/[a-z0-9-]{1,30}$")], Marks]


class FirstWeights(Value):
    """A model's first weights."""

    tensors: Tensors


class Measured(Value):
    """Metrics, and the number of their examples."""

    metrics: dict[Line, float]
    examples: ExampleCount


class Trained(Measured):
    """As ``TrainingResult``."""

    tensors: Tensors
    extra: Tensors
    state: Tensors
    privacy_unit: PrivacyUnit | None = None


class Scores(Value):
    """As ``ScoringTrainer.scores``."""

    scores: Annotated[NDArray[np.float64], _vector_of(np.float64)]
    truth: Annotated[NDArray[np.bool_], _vector_of(np.bool_)]

    @model_validator(mode="after")
    def _are_pairs(self) -> Self:
        if len(self.scores) != len(self.truth):
            raise ValueError("each score needs one outcome")
        return self


class RawColumn(Value):
    """One column, without noise. For images and sequences, it is an entry of the last axis."""

    name: str = Field(max_length=MAX_NAME)
    is_target: bool
    #: A vector with each example's value. If an example has several values, their ``moments``.
    values: NDArray[Any]
    #: For a column that a reader encodes: as in its ``Rule``. Otherwise None.
    to_learn: list[Argument] | None = None
    given_inputs: int = 0
    #: The number of examples of each category. ``values`` then shows only which cells are empty.
    categories: dict[str, ExampleCount] | None = None
    #: The number of patients of each category, if the examples have groups.
    category_patients: dict[str, ExampleCount] = {}
    #: If almost all values are equal, the noise is that of values which differ by so much.
    step: float = Field(1.0, ge=0.01, le=1)


class RawColumns(Value):
    """The training examples, from which the service computes statistics."""

    #: Why there are none. The service has the words, because they leave the site.
    refusal: Literal["stream", "width", "changed"] | None = None
    examples: ExampleCount = 0
    #: The number of each example's patient; None if the examples have no groups.
    patients: Annotated[NDArray[np.int64], _vector_of(np.int64)] | None = None
    columns: list[RawColumn] = Field(default=[], max_length=MAX_COLUMNS)
    #: The number of each example's class; None if the targets are not classes.
    labels: Annotated[NDArray[np.int64], _vector_of(np.int64)] | None = None
    classes: tuple[str, ...] | None = None
    #: For each column: how many rows of the file are no examples, because they lack this value.
    left_out: dict[str, ExampleCount] = {}


class HeldOutOutcomes(Value):
    """The test examples of one fold."""

    rows: ExampleCount
    #: How many patients have a row of class 0, and of class 1.
    patients: tuple[ExampleCount, ExampleCount]


class PatientRows(Value):
    """All rows of a study, from which the service computes the table of patients."""

    #: The patient's number for each row that the study uses, and for each other row.
    patients: Annotated[NDArray[np.int64], _vector_of(np.int64)]
    left_out: Annotated[NDArray[np.int64], _vector_of(np.int64)]
    #: For each column of numbers or categories: the numbers or places. NaN: empty.
    values: list[Annotated[NDArray[np.float64], _vector_of(np.float64)]]
    held_out: list[HeldOutOutcomes] = []


class Saved(Value):
    """A model in the child's scratch folder."""

    #: The file or folder that a program loads.
    name: FileName
    sizes: dict[FileName, Annotated[int, Field(ge=0, le=2**50)]] = Field(max_length=MAX_FILES)
    columns: tuple[Line, ...] | None
    classes: tuple[Line, ...] | None


class FileChunk(Value):
    """Some bytes of a saved file."""

    content: Annotated[NDArray[np.uint8], _vector_of(np.uint8)]


# ---- requests


class ChildRequest[Reply: Value](Value):
    """The child answers with a ``Reply`` or a ``Failure``."""

    @classmethod
    def reply_type(cls) -> type[Reply]:
        """Returns the class in the brackets of the request's base class."""
        base: Any = cls.__base__
        kind: type[Reply] = base.__pydantic_generic_metadata__["args"][0]
        return kind


class TaskSource(Value):
    """The code and the data that a site has chosen."""

    #: ``PATH/FILE.py:Class``. None: the plan's task, in the folder that ``FLUFFLE_TASK`` names.
    task: str | None = None
    data: Path | None = None
    mapping: TableMapping | None = None
    #: Whether the data are one table that must fit the columns which a run declares.
    checks_table: bool = False
    #: The hash of the approved study, or "". Whether it was approved for the sandbox.
    study: str = ""
    needs_sandbox: bool = False
    #: A study's files, which come before installed packages of the same name.
    modules: tuple[str, ...] = ()
    #: The hash that the task's file had when the policy allowed it, or "".
    file_sha256: str = ""
    #: Whether the site measures a model on all its examples, and trains nothing.
    validates: bool = False
    #: Whether the site only tries the task, as in ``fluffle site check``.
    sends_nothing: bool = False
    #: Whether updates name the columns that readers have chosen, so that the task need not.
    reports_columns: bool = False


class SitePlan(Value):
    """A plan, with the values that messages leave out."""

    keys: dict[str, Any]
    run: RunTask | None
    task_seed: int

    @classmethod
    def of(cls, plan: Plan) -> Self:
        """Returns the value whose ``plan`` is this plan."""
        return cls(keys=plan_fields(plan), run=plan.run, task_seed=plan.task_seed)

    @property
    def plan(self) -> Plan:
        """The plan."""
        plan = Plan.model_validate(self.keys).with_task_seed(self.task_seed)
        return plan.in_run(self.run) if self.run else plan


class FetchModels(ChildRequest[Fetched]):
    """Download these models of the hub. Only a child without a task gets this request."""

    models: tuple[str, ...]


class TryPackages(ChildRequest[TriedPackages]):
    """Check versions, and import packages. Only a child without a task gets this request."""

    requirements: tuple[str, ...]
    imports: tuple[str, ...]


class ExpectGrowth(ChildRequest[Done]):
    """Read with these fields of ``GrowingRows``. It comes first, because an import may read."""

    sides: dict[str, Marks]
    have_changed: bool
    seen: tuple[str, Marks, Marks]


class Load(ChildRequest[Loaded]):
    """Check the table, and import the code. A child does this once."""

    source: TaskSource
    #: None: no run has come yet, and the site only tries its task.
    plan: SitePlan | None
    log_level: int


class Open(ChildRequest[Done]):
    """Read the data. The next requests are about this plan."""

    plan: SitePlan


class Describe(ChildRequest[DataSummary]):
    """Tell what the task has read."""


class ListSources(ChildRequest[Sources]):
    """Read the training and the test examples, and tell where they come from."""


class TakeSides(ChildRequest[Sides]):
    """Return the splits that were made for the first time."""


class MarkRows(ChildRequest[RowMarks]):
    """Hash the examples with this salt."""

    salt: str


class CountPatients(ChildRequest[PatientCount]):
    """Tell from how many patients a result can come at most."""

    #: The training; None for a measurement of the held-out examples.
    job: Job | None


class Initialise(ChildRequest[FirstWeights]):
    """Make first weights."""

    #: Whether the site trains without the others (``plan_alone``).
    alone: bool


class Train(ChildRequest[Trained]):
    """Train once."""

    alone: bool
    base: Tensors
    job: Job


class Evaluate(ChildRequest[Measured]):
    """Measure weights on the held-out examples."""

    alone: bool
    weights: Tensors
    scope: Scope


class Score(ChildRequest[Scores]):
    """Compute the model's output for each held-out example."""

    weights: Tensors
    scope: Scope


class ReadColumns(ChildRequest[RawColumns]):
    """Read the data for statistics, instead of ``Open``."""

    plan: SitePlan


class ReadPatients(ChildRequest[PatientRows]):
    """Read the declared columns, instead of ``Open``."""

    plan: SitePlan


class Save(ChildRequest[Saved]):
    """Write a version into the scratch folder, in place of the one before."""

    weights: Tensors
    state: Tensors | None
    is_best: bool


class ReadChunk(ChildRequest[FileChunk]):
    """Return bytes of a saved file. The service never opens the scratch folder, which may have
    links, or be on another machine.
    """

    name: str
    start: int
    size: int


REQUESTS: tuple[type[ChildRequest[Any]], ...] = (
    *(FetchModels, TryPackages, Load, Open, Describe, MarkRows, ReadColumns, ReadPatients),
    *(CountPatients, Initialise, Train, Evaluate, Score, Save, ReadChunk),
    *(ExpectGrowth, ListSources, TakeSides),
)


class Child(Protocol):
    """Answers requests, one at a time."""

    @property
    def has_ended(self) -> bool:
        """Whether it is known that no request can be answered."""
        ...

    def ask[Reply: Value](
        self, request: ChildRequest[Reply], check: Callable[[], None]
    ) -> Reply | Failure:
        """check: called regularly. It may raise an error, which ends the child."""
        ...

    def close(self) -> None:
        """Free all that the child holds."""
        ...
