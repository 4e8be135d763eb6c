"""What Fluffle knows about a task, beside the members that the task's author sees."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.tables.columns import Columns
from fluffle.worker.data.folds import Fold
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.data.readings import Readings


@dataclass(eq=False, repr=False)
class TaskInternals:
    """A task has this object as ``_fluffle``, so that all other names are free for its author.

    The object of a class has what the class states. Each task gets its own copy at the first use,
    and so also if it never calls ``Task.__init__``. The methods take the task as an argument: a
    reference to it would keep its data in memory, and would be wrong in a copy of the task.
    """

    # What the class states.
    #: Whether the task's own code opens a study's files while it trains.
    opens_files: bool = False
    #: The group of each example of ``dataset()``, for data that cannot carry their groups. It may
    #: be a function that gets the task and returns them.
    groups: Any = None
    #: Whether ``keras_task`` got only inputs, for which there is no default loss.
    lacks_targets: bool = False
    #: Gets an experiment's tables, and returns the keys for which the task has its own defaults.
    defaults: Callable[[dict[str, Any]], dict[str, Any]] | None = None

    # What the run states.
    #: The keys task.stratify, task.positive and task.columns.
    stratify: bool | None = None
    positive: str | int | None = None
    columns: Columns | None = None
    #: How a site's table becomes these columns.
    mapping: TableMapping | None = None
    #: ``Plan.deals_patients``.
    deals_patients: bool = False
    fold: Fold = field(default_factory=Fold)

    # What is found while the task reads its data.
    #: Whether ``StudyTable`` has used the columns and the mapping.
    has_read_table: bool = False
    #: What the task's own code has read. ``readings_of`` makes it.
    readings: Readings | None = None
    #: For the checks before a run: test examples that only the task's own code uses.
    own_test: Examples | None = None
    #: The result of ``originals_in``. It is only searched for once.
    originals: NDArray[Any] | None = None
    has_sought_copies: bool = False
    #: The result of ``sets_aside``; None before its first call.
    sets_aside: bool | None = None

    def __get__(self, task: object, kind: type | None = None) -> Self:
        if task is None:
            return self
        own: Self = vars(task).setdefault("_fluffle", replace(self, fold=Fold()))
        return own

    def example_facts(self, task: Any, part: str) -> dict[str, Any]:
        """Returns the ``ExampleFacts`` of a part that its arrays do not show."""
        return {}

    def rows(self, task: Any) -> NDArray[np.int32]:
        """Returns the row of the user's data from which each training example comes."""
        rows: NDArray[np.int32] = task._all
        return rows

    def base_sha256(self, task: Any) -> str | None:
        """Returns the hash of the pretrained model, if it is known."""
        return None

    def adds_adapter(self, task: Any) -> bool:
        """Returns whether a run saves the model's adapter beside the whole model."""
        return False

    def save(self, task: Any, model: Any, folder: Path) -> None:
        """Add the last model to this folder in the form of the task's library, if it has one."""
