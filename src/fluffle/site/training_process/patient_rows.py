"""Reads the declared columns for the table of patients. The service decides what leaves."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import Plan
from fluffle.schemas.tables.columns import Columns, DeclaredColumn
from fluffle.site.training_process.protocol import HeldOutOutcomes, PatientRows
from fluffle.worker.data.alignment import description_of
from fluffle.worker.files.study_table import matches_of
from fluffle.worker.tasks import registry
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.task import examples_of
from fluffle.worker.training.progress import beat

if TYPE_CHECKING:
    from fluffle.worker.files.study_columns.column_matching import TableMatch


def described(columns: Columns | None) -> list[DeclaredColumn]:
    """Returns the columns of numbers or categories."""
    return [one for one in columns or () if one.range or one.categories]


def is_binary_outcome(column: DeclaredColumn, values: NDArray[Any]) -> bool:
    """Returns whether assessments may count this column's values."""
    is_binary = len(column.categories or ()) in (0, 2) and np.isin(values, (0, 1)).all()
    return column.role == "target" and bool(is_binary)


def rows_in(match: TableMatch) -> PatientRows:
    """Returns the values before they are scaled or filled."""
    cells = {one.column: np.asarray(one.values) for one in match.columns}
    names = next((cells[one] for one in cells if one.role == "group"), np.arange(match.rows))
    patients = np.unique(names, return_inverse=True)[1].astype(np.int64)
    kept = match.kept
    return PatientRows(
        patients=patients[kept],
        left_out=np.delete(patients, kept),
        values=[cells[one][kept].astype(np.float64) for one in described(tuple(cells))],
    )


def read_patients(plan: Plan, validates: bool) -> PatientRows:
    """Returns a site's rows. validates: the site has no folds."""
    task = registry.load_task(plan)
    (match,) = matches_of(task).values()
    rows = rows_in(match)
    holds_out = not validates and type(task).test is not ArrayTask.test
    if not (
        holds_out
        and any(map(is_binary_outcome, described(plan.task.columns), rows.values, strict=False))
    ):
        return rows
    return rows.model_copy(update={"held_out": [*_held_out(plan)]})


def _held_out(plan: Plan) -> Iterator[HeldOutOutcomes]:
    """Only the task knows which rows it holds out, so it reads the data for each fold."""
    for fold in [*range(plan.task.folds or 0)] or [None]:
        table = plan.task.model_copy(update={"fold": fold})
        task = registry.open_data(plan.model_copy(update={"task": table}))
        with registry.users_code(task):
            test = examples_of(task, "test")
        beat()
        y = np.asarray(test.y)
        y = y[:, -1] if y.ndim == 2 else y  # also for one-hot targets
        groups = description_of(test).groups
        names = np.arange(len(y)) if groups is None else np.asarray(groups)
        without, having = (len(np.unique(names[y == outcome])) for outcome in (0, 1))
        yield HeldOutOutcomes(rows=len(y), patients=(without, having))
