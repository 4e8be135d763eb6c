"""Describes all of a site's patients without noise, and suppresses small counts.

A count is *small* if its rows are of at least one patient, but of fewer than ``min_count``. It must
not follow from the other figures, even for somebody who knows these rules.

With ``min_count = 5``, the rules are these:

- A small count leaves only as "1 to 4 patients". Further counts of its column leave only as ranges,
  until the total fits each of these values. If that is impossible, the column is withheld.
- A mean is withheld if it would give a small count, as in a column of 0 and 1. If few values are
  missing, it may have fewer digits.
- An outcome with two classes is withheld if one class has fewer than 5 patients in a fold, or
  outside the held-out patients. Otherwise the organiser could subtract the other folds'
  assessments.
- With fewer than 10 patients, nothing leaves.
"""

import math

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas.study.patient_table import Cell, ColumnSummary, PatientSummary
from fluffle.schemas.tables.columns import Columns, DeclaredColumn
from fluffle.site.measurements.data_statistics import StatisticsWithheld
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.training_process.patient_rows import described, is_binary_outcome
from fluffle.site.training_process.protocol import PatientRows

#: With so few different values, their number, mean and deviation give the count of each.
_SOLVABLE = 3
# The organiser compares stored answers with these reasons, so their words stay.
SMALL = "a small count could follow from it"
SMALL_SITE = "the site has fewer patients than twice the policy's min_count"
SMALL_OUTCOME = "one outcome has too few patients, in all or in a part of the site's split"
NOT_NAMED = "may_leave of the policy's [patient_table] does not name it"

_Values = NDArray[np.float64]
_Patients = NDArray[np.int64]


def summary_of(rows: PatientRows, columns: Columns, policy: SitePolicy) -> PatientSummary:
    """Returns what the policy lets leave. Raises: StatisticsWithheld if that is nothing."""
    allowed = policy.patient_table
    assert allowed is not None, "a site that shares nothing need not read its rows"
    least = allowed.min_count
    if _count(rows.patients) < 2 * least:
        raise StatisticsWithheld(SMALL_SITE)
    summaries = {}
    for column, values in zip(described(columns), rows.values, strict=True):
        if not allowed.allows(column.name):
            summary = ColumnSummary(why=NOT_NAMED)
        elif least > 1 and is_binary_outcome(column, values) and _rarest(values, rows) < least:
            summary = ColumnSummary(why=SMALL_OUTCOME)
        else:
            summary = _column(column, values, rows.patients, least, policy.numbers.digits)
        summaries[column.name] = summary
    return PatientSummary(
        min_count=least,
        patients=_count(rows.patients),
        rows=len(rows.patients),
        left_out="few" if _is_small(rows.left_out, least) else len(rows.left_out),
        summaries=summaries,
    )


def _count(patients: _Patients) -> int:
    return len(np.unique(patients))


def _is_small(patients: _Patients, least: int) -> bool:
    return 0 < _count(patients) < least


def _rarest(outcomes: _Values, rows: PatientRows) -> int:
    """Returns the fewest patients with one outcome, in a fold or in the rows outside all folds.

    Assessments count the outcomes of folds, so the total would give those of the remaining part.
    """
    whole = np.array([_count(rows.patients[outcomes == outcome]) for outcome in (0, 1)])
    parts = [np.array(one.patients) for one in rows.held_out if one.rows]
    if sum(one.rows for one in rows.held_out) != len(outcomes):
        parts.append(whole - sum(parts))
    return int(np.min([whole, *parts]))


def _column(
    column: DeclaredColumn, values: _Values, patients: _Patients, least: int, digits: int
) -> ColumnSummary:
    present = ~np.isnan(values)
    masks = [values == place for place in range(len(column.categories or ()))] or [present]
    cells = suppressed([patients[mask] for mask in (*masks, ~present)], least)
    if not cells:
        return ColumnSummary(why=SMALL)
    if column.range is None or not present.any():
        return ColumnSummary(cells=cells)
    numbers = np.clip(values[present], *column.range)
    if _moments_tell_count(numbers, patients[present], least):
        return ColumnSummary(cells=cells, why=SMALL)
    step = 0.0
    if cells[0] == "hidden":
        # A precise mean of whole numbers fits only some denominators, and so would tell how many
        # values are missing. One step of the rounding must span several possible sums.
        distinct = np.unique(numbers)
        if len(distinct) <= _SOLVABLE or _count(patients) < 3 * least:
            return ColumnSummary(cells=cells, why=SMALL)
        step = 4 * float(np.diff(distinct).min()) / _count(patients)
    return ColumnSummary(cells=cells, moments=_moments(numbers, digits, step))


def suppressed(members: list[_Patients], least: int) -> list[Cell]:
    """Returns the cells that may leave, or none. members: the patient of each row of each cell.

    The total gives the sum of the suppressed cells. So further cells are hidden until this sum
    leaves room for every small value. They are taken in order, because the choice of the smallest
    or the largest would tell something about its size.
    """
    cells: list[Cell] = ["few" if _is_small(one, least) else len(one) for one in members]
    room = sum(_count(one) - least for one in members if _is_small(one, least))
    if "few" not in cells:
        return cells
    for place, cell in enumerate(cells):
        if isinstance(cell, int) and cell:
            cells[place] = "hidden"
            room += _count(members[place]) - least
            if room >= 0:
                return cells
    return []


def _moments_tell_count(numbers: _Values, patients: _Patients, least: int) -> bool:
    distinct, counts = np.unique(numbers, return_counts=True)
    commonest = distinct[np.argsort(-counts, kind="stable")]
    masks = [~np.isin(numbers, commonest[:first]) for first in range(_SOLVABLE)]
    if len(distinct) <= _SOLVABLE:
        masks += [numbers == value for value in distinct]
    return any(_is_small(patients[mask], least) for mask in masks)


def _moments(numbers: _Values, digits: int, step: float) -> tuple[float, float]:
    """Rounds to so many digits of the deviation, but not finer than this step."""
    mean = float(numbers.mean())
    if not np.ptp(numbers):
        return float(f"{mean:.6g}"), 0.0
    deviation = float(numbers.std(ddof=1))
    places = digits - 1 - math.floor(math.log10(deviation))
    if step:
        places = min(places, math.floor(-math.log10(step)))
    return round(mean, places), round(deviation, places)
