"""Checks whether a site's data fit a study, and whether they have enough patients for the policy.

No code of the study runs here.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fluffle.base.errors import UserError, printable
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.study.proposals import Study
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.studies.approved_plan import terms_of_one_run
from fluffle.site.studies.named_paths import checked
from fluffle.worker.data.groups import count_groups
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.files.reading_summary import format_count
from fluffle.worker.files.study_data import Progress, match_study_data

if TYPE_CHECKING:
    from fluffle.worker.files.study_columns.column_matching import TableMatch


class DataCheck(NamedTuple):
    """What a person learns about the data before an approval."""

    fit: TableMatch
    #: Why nothing may leave although the columns fit; "" if there are enough patients.
    shortage: str


def check_data(
    study: Study,
    data: Path,
    mapping: TableMapping | None,
    policy: SitePolicy,
    trains: bool,
    progress: Progress | None,
) -> DataCheck:
    """Read the data as the study's runs would. Raises: UserError."""
    with checked("data", data):
        fit = match_study_data(data, study.columns, mapping, progress)
    if not fit.misfits and _has_dp_sgd(study):
        with reading_context(by_patient=True):
            of_runs = match_study_data(data, study.columns, mapping)
        fit = of_runs if of_runs.misfits else _compared(fit, of_runs)
    return DataCheck(fit, "" if fit.misfits else _shortage(_patients(fit), study, policy, trains))


def _has_dp_sgd(study: Study) -> bool:
    return "dp_sgd.epsilon" in terms_of_one_run(study)


def _patients(fit: TableMatch) -> int:
    groups = next((one.values for one in fit.columns if one.column.role == "group"), None)
    return len(fit.kept) if groups is None else count_groups(groups[fit.kept])


def _shortage(patients: int, study: Study, policy: SitePolicy, trains: bool) -> str:
    what, least = ("update", policy.min_count) if trains else ("result", policy.min_held_out)
    found = f"These data have only {format_count(patients, 'patient')} for the study."
    rule = f"The site's policy lets no {what} leave that comes from fewer than {least}."
    if patients < least and not (trains and _has_dp_sgd(study)):
        return f"No {what} will leave. {found} {rule}"
    if patients < least:
        return f"Probably no update will leave. {found} {rule} A noisy count decides."
    # Only the study's code knows how many patients it holds out, but it is rarely more than half.
    if trains and patients < 2 * least:
        return f"Perhaps no update will leave. {found} {rule} Held-out patients do not count."
    return ""


def _compared(whole: TableMatch, by_patient: TableMatch) -> TableMatch:
    """Returns how a run with ``[dp_sgd]`` reads the data, with a note on the rows that it loses.

    Raises: UserError if it loses too many, or reads other numbers.
    """
    from fluffle.worker.files.study_columns.column_matching import MAX_LEFT_OUT

    for one, other in zip(whole.columns, by_patient.columns, strict=True):
        if one.column.range is None:
            continue
        first, second = (Counter(np.asarray(fit.values).astype(str)) for fit in (one, other))
        if first - second and second - first:
            raise UserError(
                f"{whole.file}: only other patients show what a cell such as 1.234 or 1,234 means "
                f'in {one.column.name}, and [dp_sgd] forbids this. Write decimal = "." or decimal '
                '= "," into the mapping.'
            )
    usable = len(whole.kept)
    if (lost := usable - len(by_patient.kept)) <= 0:
        return by_patient
    note = f"a run with [dp_sgd] leaves out {lost:,} of the {usable:,} rows that otherwise fit"
    if lost > MAX_LEFT_OUT * usable:
        cause = next(iter(by_patient.doubts), "They cannot be read without the other rows")
        raise UserError(
            f"{whole.file}: {note}. {printable(cause, 600)}. Correct these rows, or the mapping."
        )
    return replace(by_patient, notes=[note, *by_patient.notes])
