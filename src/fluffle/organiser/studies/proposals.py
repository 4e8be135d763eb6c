"""The organiser's side of studies: makes a study of an experiment, and finds who has approved."""

import json
import logging
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from pydantic import ValidationError

from fluffle.aggregator.strategies.base import default_algorithm
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.base.errors import printable
from fluffle.base.packages import REQUIREMENTS, packages_of
from fluffle.broker.admin.organiser_letters import (
    follow_sites,
    letters_from_sites,
    letters_to_sites,
    send_to_sites,
)
from fluffle.organiser.requests.asking import request_for
from fluffle.plugins.task_hash import file_name, is_in_file, task_files
from fluffle.plugins.user_code import locate_class
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.schemas.study.allowed_variation import Variation
from fluffle.schemas.study.proposals import (
    MAX_PACKAGES_TEXT,
    MAX_REASON,
    Proposal,
    Retraction,
    Study,
    StudyStatuses,
    privacy_promises,
    promises_of,
    site_settings,
)
from fluffle.schemas.tables.task_and_partition import FOLD, VALIDATORS
from fluffle.site.policy.rules import SitePolicy
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.registry import class_in_file
from fluffle.worker.tasks.task_hash_check import SHORT

_log = logging.getLogger(__name__)

NO_ANSWER = "no answer"
#: A proposal asks for so many times the needed amount, because work may have to be repeated.
RESERVE = 2
_LOADS_FROM_HUB = re.compile(rb"language_task|from_pretrained|pretrained=True")


@dataclass(frozen=True)
class SiteAnswer:
    """What a site has said about a study."""

    #: A study's state, "refused" if the site did not take the proposal, or ``NO_ANSWER``.
    state: str
    reason: str = ""


@dataclass(frozen=True)
class ProposalStatus:
    """A proposed study, with the answer of each site that was asked."""

    study: Study
    answers: dict[str, SiteAnswer]
    is_retracted: bool = False


def study_of(
    experiment: Experiment, code: Path, purpose: str, varies: Mapping[str, Variation] | None = None
) -> Study:
    """Returns the study to which the runs of this experiment belong.

    code: the folder of the experiment's files. Raises: UserError if no site could train it.
    """
    name = experiment.task.name
    plan = Plan.of(experiment, "delta", default_algorithm(make_strategy(experiment, code)))
    if not experiment.residents:
        raise UserError("The experiment has no sites. Name them in participation.residents.")
    if not is_in_file(name) or "/" in name:
        raise UserError(
            f"task.name is {name}, but a study needs FILE.py:Class beside its experiment."
        )
    if experiment.participation.own_tasks:
        raise UserError("All sites of a study train the same code. Remove participation.own_tasks.")
    if objection := SitePolicy().objection_to(plan):
        raise UserError(f"Every site would refuse this experiment, because {objection}.")
    file, kind = locate_class(name, code)
    files = task_files(name, file, own_first=True)
    if not files:
        raise UserError(f"there is no file {file}")
    check_runnable(plan, file, kind)
    loads = _LOADS_FROM_HUB.search(b"".join(files.values()))
    if loads and plan.task.hub_models is None:
        _log.warning(
            f"The task's code has {loads[0].decode()}, but a site's sandbox has no network. "
            "If it loads a model of the hub, list this model in task.hub_models, and propose again."
        )
    for hidden in sorted(files.keys() - task_files(name, file).keys()):
        _log.warning(
            f"Sites will import {hidden}, but on this machine an installed package hides this "
            "file. If an evaluator needs it, rename the file."
        )
    try:
        return Study(
            name=experiment.experiment.safe_name,
            purpose=purpose.strip(),
            task=f"{file_name(name)}:{kind}",
            files={path: _text(path, content) for path, content in files.items()},
            settings=site_settings(plan),
            promises=promises_of(plan, privacy_promises(experiment)),
            varies=dict(varies or {}),
        )
    except ValidationError as error:
        raise UserError(f"The study cannot be proposed: {_problem(error)}.") from None


def packages_to_name(code: Path) -> tuple[str, ...]:
    """Returns the packages for a proposal. code: the folder of the experiment's files."""
    packages = tuple(map(str, packages_of(code)))
    if len(json.dumps(packages)) > MAX_PACKAGES_TEXT:
        _log.warning(
            f"The proposal names no packages, because the {len(packages)} in {code / REQUIREMENTS} "
            "are too many. List only those that the task imports."
        )
        return ()
    return packages


def _text(name: str, content: bytes) -> str:
    try:
        return content.decode()
    except UnicodeDecodeError:
        raise UserError(f"{name} is not UTF-8. Save the file with this encoding.") from None


def _problem(error: ValidationError) -> str:
    first = error.errors()[0]
    if first["type"] == "string_pattern_mismatch":
        return f"rename {first['input']}, with only the letters A to Z, digits, _ and -"
    return ": ".join([*map(str, first["loc"]), first["msg"].removeprefix("Value error, ")])


def for_validators(proposal: Proposal, sites: Iterable[str]) -> Proposal:
    """Returns the same study for sites that measure the chosen model of each fold, or else the
    final model of each set of validators.
    """
    has_final = proposal.study.settings.get("task.final_model") == "true"
    models = proposal.study.varies.get(VALIDATORS if has_final else FOLD)
    evaluations = RESERVE * (len(models.values) if models and models.values else 1)
    asked = {"sites": tuple(dict.fromkeys(sites)), "trainings": 0, "evaluations": evaluations}
    return proposal.model_copy(update=asked)


def open_proposals(url: str, federation: str) -> list[Proposal]:
    """Returns the proposals on the broker that are not retracted, the oldest first."""
    proposals: list[Proposal] = []
    for letter in letters_to_sites(url, federation, Proposal, Retraction):
        if isinstance(letter, Proposal):
            proposals.append(letter)
        elif isinstance(letter, Retraction):
            proposals = [one for one in proposals if one.study.sha256 != letter.study]
    return proposals


def has_study(experiment: Experiment, url: str, federation: str) -> bool:
    """Returns whether a study was ever proposed to one of the run's sites, or may have been."""
    try:
        letters = letters_to_sites(url, federation, Proposal)
        asked = {site for one in letters if isinstance(one, Proposal) for site in one.sites}
    except UserError:
        return True
    return not asked.isdisjoint(experiment.residents)


def propose_to_late_sites(
    experiment: Experiment, code: Path, url: str, federation: str, validators: Sequence[str] = ()
) -> None:
    """Send the proposal of this experiment to its sites that have not got it.

    validators: besides those of the experiment.
    """
    name = experiment.experiment.safe_name
    try:
        named = [one for one in open_proposals(url, federation) if one.study.name == name]
        if not (to_train := [one for one in named if one.trainings != 0]):
            return
        plan = request_for(experiment, code).plan_with_task()
        newest = ([one for one in to_train if one.study.covers(plan)] or to_train)[-1]
        asked = {site for one in named if one.study == newest.study for site in one.sites}
        to_validate = for_validators(newest, (*experiment.validators, *validators))
        for proposal, sites in ((newest, experiment.residents), (to_validate, to_validate.sites)):
            if late := tuple(site for site in sites if site not in asked):
                again = proposal.model_copy(update={"sites": late, "sent_at": time.time()})
                send_to_sites(url, federation, again)
                _log.info(f"proposed the study {name} to {', '.join(late)}, too")
    except UserError as error:  # a run works without letters
        _log.info(f"cannot look for proposals that new sites lack: {error}")


def polls(url: str, federation: str) -> list[ProposalStatus]:
    """Returns the studies whose proposals the broker still has, the oldest first."""
    standings = letters_from_sites(url, federation, StudyStatuses)
    still_open = {proposal.study.sha256 for proposal in open_proposals(url, federation)}
    found: dict[str, ProposalStatus] = {}
    for proposal in letters_to_sites(url, federation, Proposal):
        sha256 = proposal.study.sha256
        poll = found.setdefault(
            sha256, ProposalStatus(proposal.study, {}, sha256 not in still_open)
        )
        poll.answers.update(
            {site: _answer(standings.get(site), poll.study) for site in proposal.sites}
        )
    return list(found.values())


def without_proposal(
    url: str, federation: str, known: list[ProposalStatus]
) -> dict[str, dict[str, SiteAnswer]]:
    """Returns the sites' answers about other studies, by hash and site."""
    proposed = {one for poll in known for one in (poll.study.sha256, poll.study.earlier_sha256)}
    found: dict[str, dict[str, SiteAnswer]] = {}
    for site, standings in sorted(letters_from_sites(url, federation, StudyStatuses).items()):
        for sha256, standing in standings.studies.items():
            if sha256 not in proposed:
                answer = SiteAnswer(standing.state, printable(standing.reason, MAX_REASON))
                found.setdefault(sha256, {})[site] = answer
    return found


def _answer(standings: StudyStatuses | None, study: Study) -> SiteAnswer:
    if standings is not None and (standing := standings.studies.get(study.sha256)):
        return SiteAnswer(standing.state, printable(standing.reason, MAX_REASON))
    if standings is not None and (standing := standings.studies.get(study.earlier_sha256)):
        about = f"as {study.earlier_sha256[:SHORT]}, without the promised protection"
        return SiteAnswer(
            standing.state, f"{printable(standing.reason, MAX_REASON)} ({about})".strip()
        )
    if standings is not None and standings.closed:
        return SiteAnswer("refused", f"the site {printable(standings.closed, MAX_REASON)}")
    return SiteAnswer(NO_ANSWER)


def check_runnable(plan: Plan, file: Path, kind: str) -> None:
    """Raises: UserError if no site could train the class ``kind`` of this file with this plan."""
    training = plan.training
    if training.engine == "auto":
        raise UserError("training.engine = 'auto' works only with fluffle run. Remove this key.")
    algorithms = {
        "aggregation.strategy": plan.asks,
        "training.algorithm": training.algorithm,
        "training.proximal_mu": training.proximal_mu,
    }
    for key, is_set in algorithms.items():
        if is_set and _is_array_task(file, kind):
            raise UserError(
                f"{key} changes the steps of a training, but {kind} is an ArrayTask, which makes "
                "its own steps. Change this key, or use a Keras model or a TorchTask."
            )


def _is_array_task(file: Path, kind: str) -> bool:
    try:
        return issubclass(class_in_file(f"{file}:{kind}"), ArrayTask)
    except UserError:  # an organiser need not have the task's packages
        return False


def other_releases(url: str, federation: str) -> list[str]:
    """Returns a line for each site whose last letter has another protocol."""
    letters = follow_sites(url, federation, lambda: True)
    last = {letter.user_id: letter.mismatch for letter in letters}
    return [one.line("the organiser", site) for site, one in last.items() if site and one]
