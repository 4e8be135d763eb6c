"""The rows and events of a regression by site, as far as a paper may print them.

A regression's sums have exact counts. The rule of ``study_table.small_counts`` holds for them too.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from fluffle.organiser.patient_table.pooling import Bounds, column_of, count_of, sum_of
from fluffle.organiser.study_table.small_counts import Answer, any_small, is_tiny, may_be_rare
from fluffle.organiser.study_table.stored_patients import answers_in
from fluffle.schemas.study.patient_table import ColumnSummary, PatientSummary
from fluffle.schemas.tables.columns import Columns
from fluffle.site.measurements import patient_summary
from fluffle.site.policy.rules import SharedPatientTable
from fluffle.site.training_process.patient_rows import described

#: The rows that a regression uses, those that it leaves out, and the events. None: withheld.
_Cases = tuple[Bounds | None, Bounds | None, Bounds | None]


def printable_cases(
    folder: Path, columns: Columns, counts: Mapping[str, Sequence[int]]
) -> list[list[int | str]]:
    """Returns the cells of a regression's table of sites, with a last row for all of them.

    counts: each site's rows used, rows left out, and events. A patient has one row. A site without
    a table of patients in the run's folder gets the default ``min_count``.
    """
    answers = answers_in(folder)
    rows = [_cases(answers.get(site), columns, *map(int, own)) for site, own in counts.items()]
    totals = [None if None in cells else sum_of(cells) for cells in zip(*rows, strict=True)]
    return [[*map(_cell, row)] for row in (*rows, totals)]


def _cases(answer: Answer, columns: Columns, used: int, left_out: int, events: int) -> _Cases:
    if not isinstance(answer, PatientSummary):
        if is_tiny(answer):
            return None, None, None
        return _cases_alone(SharedPatientTable().min_count, used, left_out, events)
    unusable = Bounds(1, answer.min_count - 1)
    if answer.left_out != "few":
        unusable = Bounds(answer.left_out, answer.left_out)
    if used > answer.rows or not unusable.low <= used + left_out - answer.rows <= unusable.high:
        return _cases_alone(answer.min_count, used, left_out, events)  # the data have changed
    incomplete, with_event = _cases_beside(answer, columns, used, events)
    if incomplete is None:
        return None, None, with_event
    return _rest(answer.rows, incomplete), sum_of([incomplete, unusable]), with_event


def _cases_alone(least: int, used: int, left_out: int, events: int) -> _Cases:
    """Treats the three kinds of rows as the categories of a column in the table of patients."""
    total = used + left_out
    members = [np.arange(count) for count in (used - events, events, left_out)]
    column = ColumnSummary(cells=patient_summary.suppressed(members, least))
    site = PatientSummary(
        min_count=least, patients=total, rows=total, left_out=0, summaries={"": column}
    )
    left = count_of([site], "", 2)
    return left and _rest(total, left), left, count_of([site], "", 1)


def _cases_beside(
    site: PatientSummary, columns: Columns, used: int, events: int
) -> tuple[Bounds | None, Bounds | None]:
    """Returns how many of the table's rows are incomplete, and the events among the others.

    If the exact numbers would give a small count, they only repeat what the table of patients says.
    """
    optional = [one for one in described(columns) if one.may_be_empty]
    missing = [count_of([site], one.name, len(one.categories or [None])) for one in optional]
    target = next(one.name for one in columns if one.role == "target")
    outcomes = count_of([site], target, 1)
    incomplete = site.rows - used
    known = [one for one in missing if one]
    follow = [events, used - events, incomplete, *(incomplete - one.low for one in known)]
    follow.append(sum(one.low for one in known) - incomplete)  # those that lack several values
    if outcomes:
        follow += [outcomes.low - events, incomplete - (outcomes.low - events)]
    summaries = [column_of(site, name) for name in (target, *(one.name for one in optional))]
    is_hidden = any(one.low < one.high for one in known) or any(
        not one.cells and one.why != patient_summary.NOT_NAMED for one in summaries
    )
    if not (is_hidden or any_small(follow, site.min_count)):
        return Bounds(incomplete, incomplete), Bounds(events, events)
    if len(known) < len(missing):
        return None, None
    most = min(site.rows, sum(one.high for one in known))
    least = site.min_count
    is_rare = may_be_rare(summaries[0]) and events < least
    if is_rare and site.rows - most >= 2 * least:
        outcomes = Bounds(0, least - 1)  # so a rare outcome at one site leaves a total
    lacking = Bounds(max((one.low for one in known), default=0), most)
    return lacking, outcomes and Bounds(max(0, outcomes.low - most), outcomes.high)


def _rest(total: int, part: Bounds) -> Bounds:
    return Bounds(total - part.high, total - part.low)


def _cell(count: Bounds | None) -> int | str:
    if count is None:
        return "–"
    return count.low if count.low == count.high else f"{count.low}–{count.high}"
