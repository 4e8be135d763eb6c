"""What a site does with the last version of a run, and with the run's result."""

import logging
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path

from fluffle.base.errors import describe, reraise_if_fatal
from fluffle.broker import Closed, Recalled
from fluffle.schemas import GlobalModel, Plan, Tensors, UserError
from fluffle.schemas.messages import ModelNotice
from fluffle.site.measurements.held_out_metrics import HeldOut, measure
from fluffle.site.measurements.local_baseline import Candidate, Comparison, compare_models
from fluffle.site.policy.rules import LocalBaseline
from fluffle.site.service.context import SiteContext
from fluffle.site.service.current_model import Verdict, Version
from fluffle.site.service.model_store import ModelStore, weights_of
from fluffle.site.service.participation import Participation
from fluffle.site.service.personal_states import has_separate_model, state_for
from fluffle.site.training_process.process import Interrupted
from fluffle.site.training_process.trainer_proxy import TrainerProxy
from fluffle.worker.services.model_receiver import ReceivedModel
from fluffle.worker.tasks.task_hash_check import OtherTask
from fluffle.worker.training.algorithms.registry import own_model
from fluffle.worker.training.interface import Job, Scope
from fluffle.worker.training.local_baseline import train_alone

_log = logging.getLogger(__name__)


def keep_result(
    site: SiteContext,
    received: ReceivedModel,
    folder: Path | None,
    part: Participation | None,
    shares: bool,
) -> None:
    """Measure and store a run's result, also if the site was away when the run ended. Until the
    result is known, the last version stands in for it.

    part: None if the site was away. shares: whether the last version's metrics are still due.
    """
    model = received.model
    plan = model.plan
    if not plan.admits(site.client) or site.gate.policy.objection_to(plan):
        return
    result = received.headers.result_version
    kept = ModelStore(folder, model, result) if folder else None
    is_wanted = kept is not None and not kept.is_stored()
    compares = kept is not None and bool(site.gate.policy.alone) and not kept.is_compared()
    measures = not plan.task.holds_nothing_out
    compares = compares and measures and result is not None
    shares = shares and part is not None
    if not (is_wanted or compares or (shares and site.gate.policy.evaluation)):
        return
    lacking = f"the model of run {model.run.run_id}"
    try:
        site.choose_task(plan)
        if isinstance(model, ModelNotice):
            whole = site.with_weights(received)
            if whole is None or not whole.model.final:
                raise UserError("its download did not end")
            keep_result(site, whole, folder, part, shares)
            return
        plan = site.task_choice.own_plan(plan)
        state = state_for(site.states, model, site.client)
        last = Candidate(model.tensors, Scope(model.version, at_site=True, state=state))
        of_last = None
        if part and shares:
            of_last = _measured(site, plan, last)
            part.contribution.measured_last(of_last.metrics)
            part.share(model, of_last, _judge(site, plan, model, model.version, state, of_last))
        if kept is None:
            return
        stored = _as_stored(plan, model, last, kept.version)
        if is_wanted:
            measured = of_last if of_last and stored is last else _measured(site, plan, stored)
            verdict = _judge(site, plan, model, kept.version, state, measured)
            if received.headers.has_failed and verdict.version_in_use != kept.version:
                _log.warning(
                    f"run {model.run.run_id} has failed, so its last version is not stored"
                )
                return
            ask = partial(site.task.ask, plan)
            file = kept.store(ask, state, measured, part.contribution if part else None)
            site.gate.record("kept", run_id=model.run.run_id, version=kept.version)
            said = measured if measures else "this final model has no held-out examples"
            _log.info(f"version {kept.version} is stored in {file}; {said}")
        if compares:
            lacking = "the comparison with training alone"
            kept.add(_compare_with_alone(site, plan, stored, model.version))
            _log.info(f"the report in {kept.folder} now compares both models")
    except OtherTask, Recalled:
        pass  # the site has refused this run
    except Closed:
        raise
    except BaseException as error:
        _log.warning(
            f"{lacking} was not stored, and the site tries again when it is restarted: "
            f"{describe(reraise_if_fatal(error))}"
        )


def judge_answered(site: SiteContext, received: ReceivedModel) -> None:
    """Read the data and judge a version that the site has answered before its restart, or at
    which the run is held. A run that rests sends no other one.
    """
    site.note_judged(received.model.plan, received.model.run.run_id)
    if (whole := site.with_weights(received)) is None:
        return
    model = whole.model
    try:
        plan = site.task_choice.own_plan(model.plan)
        state = state_for(site.states, model, site.client)
        candidate = Candidate(model.tensors, Scope(model.version, at_site=True, state=state))
        _judge(site, plan, model, model.version, state, _measured(site, plan, candidate))
    except UserError as error:
        _log.warning(f"version {model.version} cannot be measured: {describe(error)}")


def _judge(
    site: SiteContext,
    plan: Plan,
    message: GlobalModel,
    number: int,
    state: Tensors | None,
    measured: HeldOut,
) -> Verdict:
    version = Version(message.run.run_id, number, weights_of(message, number), state)
    return site.judge(plan, version, measured)


def _as_stored(plan: Plan, message: GlobalModel, last: Candidate, version: int) -> Candidate:
    """Returns the model that the site's file will have for this version."""
    weights, state = weights_of(message, version), last.scope.state
    if has_separate_model(plan) and state:
        weights = own_model(plan, state, weights)
    elif version == message.version:
        return last
    return Candidate(weights, replace(last.scope, version=version))


def _measured(site: SiteContext, plan: Plan, model: Candidate) -> HeldOut:
    if plan.task.holds_nothing_out:
        return HeldOut({}, 0)
    found = measure(TrainerProxy(site.task, plan), *model, site.gate.policy)
    return found._replace(overlap=site.overlap.finding)


def _compare_with_alone(
    site: SiteContext, plan: Plan, federated: Candidate, versions: int
) -> Comparison:
    """Train alone, and compare both models. Raises: UserError; the errors of the task."""
    turns = (site.gate.policy.alone or LocalBaseline()).turns or max(1, versions)
    _log.info(f"training alone for {turns:,} turns, of which nothing is sent")
    trainer = TrainerProxy(site.task, plan, alone=True)
    check = partial(_check_interrupted, site)
    job = Job(site.client, 0)
    own = train_alone(trainer, trainer.initial(), job, turns, versions, check)
    alone = Candidate(own.tensors, replace(federated.scope, state=own.state))
    return compare_models(
        trainer, federated, alone, turns, check, site.overlap.finding, site.marks(plan)
    )


def _check_interrupted(site: SiteContext) -> None:
    """Raises: Interrupted if the site must end its training alone."""
    hours = site.gate.policy.hours
    site.check_start()
    if hours is not None and not hours.holds(datetime.now()):
        raise Interrupted(f"the policy allows training only during these hours: {hours.open}")
