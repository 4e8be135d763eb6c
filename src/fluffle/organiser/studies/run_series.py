"""Makes one study of a series of runs, and checks runs against the proposed studies."""

import logging
import math
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from fluffle.base.errors import printable
from fluffle.base.toml_text import value_text
from fluffle.organiser.requests.asking import request_for
from fluffle.organiser.studies.proposals import (
    RESERVE,
    for_validators,
    open_proposals,
    packages_to_name,
    polls,
    study_of,
    without_proposal,
)
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.schemas.study.allowed_variation import (
    MAX_VALUES,
    Variation,
    single_terms,
    term_or_default,
)
from fluffle.schemas.study.proposals import MAX_USES, Proposal, Study, terms_of
from fluffle.schemas.tables.task_and_partition import VALIDATORS
from fluffle.worker.tasks.task_hash_check import SHORT

_log = logging.getLogger(__name__)

#: Besides one evaluation for each training, a run needs those of its last and its chosen version.
_FURTHER_EVALUATIONS = 2
_ONE_SEED = (
    "At the sites, the task's self.seed is {} in every run of this study, so another "
    "experiment.seed does not change which examples are held out. For a cross-validation, set "
    "task.folds."
)


def study_of_series(
    runs: Sequence[Experiment],
    ranges: Mapping[str, Sequence[Experiment]],
    code: Path,
    purpose: str,
) -> Study:
    """Returns the study that covers all these runs.

    ranges: for a key, two experiments that differ only in it. All values between them are covered.
    """
    if len({(run.experiment.name, run.task.name) for run in runs}) > 1:
        raise UserError("experiment.name and task.name must be the same in all runs of a study.")
    studies = [study_of(run, code, purpose) for run in runs]
    values = _differing([study.fixed_terms for study in studies])
    varies = {}
    for name, ends in ranges.items():
        terms = [study_of(end, code, purpose).fixed_terms for end in ends]
        for key, texts in _differing(terms).items():
            try:
                low, high = sorted(map(float, texts))
            except ValueError:
                raise UserError(f"Sites cannot approve a range of {name}. Use --grid.") from None
            varies[key] = Variation(between=(low, high))
            values.pop(key, None)
    trainers = {site for run in runs for site in run.residents}
    if both := trainers & {site for run in runs for site in run.validators}:
        values[VALIDATORS] = tuple(map(value_text, both))
    for key, texts in values.items():
        if len(texts) > MAX_VALUES:
            raise UserError(f"{key} has more than {MAX_VALUES} values. Give a --range instead.")
        varies[key] = Variation(values=tuple(sorted(texts) if key == VALIDATORS else texts))
    return study_of(runs[0], code, purpose, varies)


def _differing(of_runs: Sequence[Mapping[str, str]]) -> dict[str, tuple[str, ...]]:
    """Returns the values of each term that is not the same in all runs."""
    terms = [*map(single_terms, of_runs)]
    keys = sorted({key for one in terms for key in one})
    values = {key: tuple(dict.fromkeys(term_or_default(one, key) for one in terms)) for key in keys}
    return {key: texts for key, texts in values.items() if len(texts) > 1}


def as_first_proposed(proposal: Proposal, earlier: Sequence[Proposal]) -> Proposal:
    """Sites keep the seed and the amount of a study's first proposal. Returns the proposal with
    this seed, so that later sites get it too, and warns of what will not change.
    """
    same = [one for one in earlier if one.study == proposal.study]
    asked = {site: one.trainings for one in reversed(same) for site in one.sites}
    if sites := [one for one in proposal.sites if asked.get(one) not in (None, proposal.trainings)]:
        _log.warning(
            f"At {', '.join(sites)}, this study keeps the amount of its first proposal. Ask them "
            f"to approve with --trainings {proposal.trainings}, or propose with another --purpose."
        )
    seed = next((one.seed for one in same if one.seed is not None), proposal.seed)
    if seed != proposal.seed:
        _log.warning(_ONE_SEED.format(seed))
    return proposal.model_copy(update={"seed": seed})


def planned_trainings(run: Experiment) -> int:
    """Returns how often a site trains in this run."""
    private = run.planned_dp_sgd
    return (private.trainings if private else None) or run.experiment.versions


def proposals_of(
    study: Study, runs: Sequence[Experiment], code: Path, trainings: int | None
) -> list[Proposal]:
    """Returns a proposal for the sites that train, and one for those that only validate.

    trainings: default: enough for all runs.
    """
    planned = sum(map(planned_trainings, runs))
    trainings = trainings or RESERVE * planned
    count = math.ceil(trainings * len(runs) / planned)
    trainers = dict.fromkeys(site for run in runs for site in run.residents)
    validators = [site for run in runs for site in run.validators if site not in trainers]
    proposal = Proposal(
        study=study,
        sites=tuple(trainers),
        sent_at=time.time(),
        trainings=min(trainings, MAX_USES),
        evaluations=min(trainings + _FURTHER_EVALUATIONS * count, MAX_USES),
        seed=runs[0].experiment.seed,
        packages=packages_to_name(code),
    )
    return [proposal, for_validators(proposal, validators)] if validators else [proposal]


def check_proposed(
    runs: Sequence[Experiment], code: Path, url: str, federation: str, may_wait: bool = False
) -> None:
    """Raises: UserError if a run has the code of a proposed study, but no study covers it.

    Sites decide for themselves. So there is only a warning if a site may have its own task, or
    a study that the broker has lost.
    may_wait: whether such a run may always wait for a new proposal.
    """
    try:
        proposals = open_proposals(url, federation)
    except UserError as error:  # a run works without letters
        _log.info(f"cannot compare the run with the proposed studies: {error}")
        return
    warnings: dict[str, None] = {}
    for run in runs if proposals else ():
        plan = request_for(run, code).plan_with_task()
        related = [one for one in proposals if one.study.has_task_of(plan)]
        covering = [one for one in related if not one.study.other_settings(plan)]
        if related and not covering:
            nearest = min(reversed(related), key=lambda one: len(one.study.other_settings(plan)))
            why = _difference(nearest.study, run, plan)
            if not may_wait and _binds(nearest.study, run.residents, url, federation):
                raise UserError(why)
            warnings[why] = None
        elif covering and covering[-1].seed not in (None, plan.seed):
            warnings[_ONE_SEED.format(covering[-1].seed)] = None
    for warning in warnings:
        _log.warning(warning)


def _binds(study: Study, sites: Sequence[str], url: str, federation: str) -> bool:
    """Returns whether these sites are known to train only what was proposed."""
    known = polls(url, federation)
    lost = without_proposal(url, federation, known).values()
    if any(answer.state == "approved" for answers in lost for answer in answers.values()):
        return False
    answers = next((poll.answers for poll in known if poll.study == study), {})
    approvers = {site for site, answer in answers.items() if answer.state == "approved"}
    return bool(study.varies) or approvers >= {*sites}


def _difference(study: Study, run: Experiment, plan: Plan) -> str:
    key, *others = study.other_settings(plan)
    terms = terms_of(plan) | single_terms(terms_of(plan))
    allowed = str(study.varies.get(key) or term_or_default(study.fixed_terms, key)) or "not set"
    found = term_or_default(terms, key) or "not set"
    fact = f"{key} is {printable(found, 120)}, but in the study {printable(allowed, 200)}"
    if key == "update":  # it has the rounding of transfer.bits, too
        unrounded = plan.model_copy(update={"update": run.update or None})
        fact = f"[[update]] and transfer.bits give other steps than {printable(allowed, 200)}"
        if key not in study.other_settings(unrounded):
            fact = f"transfer.bits is {run.bits}, but in the study not set"
    also = f" Also different: {', '.join(others)}." if others else ""
    return (
        f"The check against the study {study.name} ({study.sha256[:SHORT]}) failed: {fact}.{also} "
        "Keep the proposed value, or run fluffle study propose again, with --grid for all values."
    )
