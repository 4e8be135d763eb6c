"""Stores a run's best version at a site, beside its result."""

import logging
from functools import partial
from pathlib import Path

from fluffle.base.errors import describe, reraise_if_fatal
from fluffle.broker import Closed, Recalled
from fluffle.schemas import GlobalModel, UserError
from fluffle.site.service.context import SiteContext
from fluffle.site.service.model_store import ModelStore, weights_of
from fluffle.site.service.personal_states import has_separate_model, state_for
from fluffle.site.training_process.trainer_proxy import TrainerProxy
from fluffle.worker.services.model_receiver import ReceivedModel
from fluffle.worker.tasks.task_hash_check import OtherTask
from fluffle.worker.training.interface import Scope

_log = logging.getLogger(__name__)


def keep_best_version(
    site: SiteContext, received: ReceivedModel, version: int, folder: Path
) -> None:
    """received: the last version, whose message has the best one. Nothing leaves the site."""
    last = received.model
    result = received.headers.result_version
    if not ModelStore(folder, last, result).lacks_best() or site.gate.policy.objection_to(
        last.plan
    ):
        return
    try:
        site.choose_task(last.plan)
        whole = site.with_weights(received)
        if whole is None or whole.model.version != last.version:
            raise UserError("its download did not end")
        file = _store(site, whole.model, version, ModelStore(folder, whole.model, result))
        _log.info(f"the best version, {version}, is stored in {file}")
    except OtherTask, Recalled:
        pass  # the site has refused this run
    except Closed:
        raise
    except BaseException as error:
        _log.warning(
            f"the best version, {version}, was not stored: {describe(reraise_if_fatal(error))}"
        )


def _store(site: SiteContext, last: GlobalModel, version: int, kept: ModelStore) -> Path:
    weights = weights_of(last, version)
    if not weights:
        raise UserError("the aggregator could not send it. The organiser can export it")
    plan = site.task_choice.own_plan(last.plan)
    state = state_for(site.states, last, site.client)
    scope = Scope(version, at_site=True, state=state)
    metrics, _ = TrainerProxy(site.task, plan).evaluate(weights, scope)
    if has_separate_model(plan):  # it would take the place of every version
        state = None
    return kept.add_best(partial(site.task.ask, plan), state, version, weights, metrics)
