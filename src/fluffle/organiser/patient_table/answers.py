"""Gets the summary of each site's patients, and keeps it in the folder of the first chosen run."""

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path

from fluffle.base.durable_files import replace_file
from fluffle.base.output_files import explain_os_errors
from fluffle.organiser.requests.asking import Requester, request_for
from fluffle.organiser.study_table.assessment import simulated_plan
from fluffle.organiser.study_table.model_selection import ChosenVersion
from fluffle.organiser.study_table.stored_patients import FILE, STORED, answers_in
from fluffle.results.model_loading import SourcePaths, plan_of_run
from fluffle.schemas.study.patient_table import NEEDS_APPROVAL, PatientSummary
from fluffle.schemas.study.requests import NEEDS_UPGRADE, PATIENTS
from fluffle.site.gate.reasons import is_settled
from fluffle.site.measurements.data_statistics import StatisticsWithheld
from fluffle.site.measurements.patient_summary import summary_of
from fluffle.site.policy.rules import OpenPolicy, SharedPatientTable
from fluffle.site.training_process.patient_rows import rows_in
from fluffle.worker.files.study_table import matches_of
from fluffle.worker.tasks.registry import load_task

_log = logging.getLogger(__name__)

_SHARES_ALL = OpenPolicy(patient_table=SharedPatientTable.model_construct(min_count=1))


def stored_answers(chosen: ChosenVersion) -> dict[str, PatientSummary | str]:
    """Returns each site's summary, or its refusal."""
    return answers_in(chosen.folder)


def failures(chosen: ChosenVersion) -> dict[str, str]:
    """Returns the refusals that are not caused by a site's policy, decision or release."""
    return {
        site: why
        for site, why in stored_answers(chosen).items()
        if isinstance(why, str) and not (is_settled(why) or why in (NEEDS_UPGRADE, NEEDS_APPROVAL))
    }


def sites_of(chosen: ChosenVersion) -> list[str]:
    """Returns the sites that belong into the table."""
    named = chosen.experiment.residents + chosen.experiment.validators
    return sorted({*named, *chosen.findings(), *stored_answers(chosen)})


def ask_sites(
    chosen: ChosenVersion, requester: Requester, further: Sequence[str], again: bool
) -> set[str]:
    """Store the answers that are still missing, or all again. Returns the silent sites."""
    owing = {*sites_of(chosen), *further}
    if not again:
        stored = stored_answers(chosen)
        settled = stored.keys() - failures(chosen).keys()
        owing -= settled
        if refusing := sorted(site for site in settled if isinstance(stored[site], str)):
            _log.info(f"to ask {', '.join(refusing)} for the table of patients anew, add --again")
    if not owing:
        return set()
    with plan_of_run(chosen.folder, SourcePaths()) as plan:
        assert plan.code is not None
        request = request_for(chosen.experiment, plan.code, PATIENTS)
    _log.info(f"asking {', '.join(sorted(owing))} for the table of patients")
    answers = requester.ask(request, sorted(owing), PatientSummary)
    _store(chosen, {**answers.figures, **answers.refusals})
    return {*answers.unanswered}


def summarise_simulated(chosen: ChosenVersion, data: Path | None, is_checked: bool) -> None:
    """Store the summary of each client of the data. Nothing is suppressed."""
    with simulated_plan(chosen, data, is_checked) as plan:
        matches = matches_of(load_task(plan))
    answers: dict[str, PatientSummary | str] = {}
    for client, match in matches.items():
        try:
            answers[client] = summary_of(rows_in(match), plan.task.columns or (), _SHARES_ALL)
        except StatisticsWithheld as why:
            answers[client] = str(why)
    _store(chosen, answers)


def _store(chosen: ChosenVersion, answers: Mapping[str, PatientSummary | str]) -> None:
    """A refusal does not replace a summary."""
    stored = stored_answers(chosen)
    for site, one in answers.items():
        if isinstance(one, PatientSummary) or not isinstance(stored.get(site), PatientSummary):
            stored[site] = one
    with explain_os_errors(f"write {chosen.folder / FILE}"):
        text = STORED.dump_json(stored, indent=1, exclude_defaults=True)
        replace_file(chosen.folder / FILE, text)
