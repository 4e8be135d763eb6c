"""One training at a site, with the measurements before and after it."""

import hmac
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from fluffle.schemas import ClientUpdate, GlobalModel, Plan, Tensors, tensors_sha256
from fluffle.schemas.privacy_accounting import dp_sgd_noise
from fluffle.site.measurements.contribution import format_metric
from fluffle.site.measurements.held_out_metrics import HeldOut, measure
from fluffle.site.service.context import SiteContext
from fluffle.site.service.counted_states import CountedStates
from fluffle.site.service.current_model import Verdict, Version
from fluffle.site.service.personal_states import SiteStates, state_for
from fluffle.site.training_process.process import TaskFailed
from fluffle.site.training_process.trainer_proxy import TrainerProxy
from fluffle.worker.services.masker import defer_masking
from fluffle.worker.services.turn import TrainClient
from fluffle.worker.services.turn_answers import make_update
from fluffle.worker.services.unchanged_weights import warn_if_unchanged, why_unchanged
from fluffle.worker.training.interface import Scope
from fluffle.worker.training.progress import WorkPhase, begin_phase

_log = logging.getLogger(__name__)


class SiteTraining(NamedTuple):
    """The results of one training."""

    update: ClientUpdate
    examples: int
    #: The results of the global and of the trained model on the site's held-out examples.
    of_global: HeldOut
    of_local: dict[str, float]
    verdict: Verdict

    @property
    def metric(self) -> str | None:
        """The metric by which the log compares both models."""
        both = self.of_global.metrics.keys() & self.of_local if self.of_global.examples else ()
        return next((name for name in ("accuracy", "loss") if name in both), None)

    def __str__(self) -> str:
        line = f"version {self.update.base_version}: trained on {self.examples:,} examples"
        if unit := self.update.privacy_unit:
            line = f"{line.removesuffix('examples')}{unit}s (a noisy count) with DP-SGD"
        if metric := self.metric:
            line += (
                f"; {metric} on {self.of_global.examples:,} held-out examples: "
                f"global model {format_metric(metric, self.of_global.metrics[metric])}, "
                f"local model {format_metric(metric, self.of_local[metric])}"
            )
        return line


def train(site: SiteContext, step: TrainClient, received_bytes: int) -> SiteTraining:
    """Train one version, and save the state that the plan keeps. Raises: the task's errors."""
    started = time.perf_counter()
    model = step.model
    trainer = TrainerProxy(site.task, model.plan)
    state = _load(site, model) if model.plan.keeps_state else None
    scope = Scope(model.version, at_site=True, state=state)
    measures = not model.plan.task.holds_nothing_out
    of_global = HeldOut({}, 0)
    of_local: dict[str, float] = {}
    verdict = Verdict()
    if measures:
        begin_phase(WorkPhase.MEASURING_GLOBAL)
        with _optional_under_dp_sgd(model.plan):
            of_global = measure(trainer, model.tensors, scope, site.gate.policy)
        of_global = of_global._replace(overlap=site.overlap.finding)
    seed = seed_for(site.secret, model)
    begin_phase(WorkPhase.TRAINING)
    job = replace(step.job(state), own_seed=seed)
    if (private := model.plan.dp_sgd) is not None:
        noise = dp_sgd_noise(private, model.plan.training)
        count = site.gate.noisy_count(model.plan)
        job = replace(job.with_secret_seed(), noise=noise, noisy_count=count)
    trained = trainer.train(step.base, job)
    # With DP-SGD, a decision by the exact number would reveal one patient.
    site.gate.end_training(trained.examples if private else trainer.patients(trained.examples, job))
    warn_if_unchanged(step, why_unchanged(step, trained))
    if measures:
        begin_phase(WorkPhase.MEASURING_LOCAL)
        with _optional_under_dp_sgd(model.plan):
            of_local, _ = trainer.evaluate(trained.tensors, replace(scope, state=trained.state))
        with _optional_under_dp_sgd(model.plan):
            version = Version(model.run.run_id, model.version, model.tensors, state)
            verdict = site.judge(model.plan, version, of_global)
    begin_phase(WorkPhase.ENCODING)
    facts = {
        "worker": site.client,
        "slot_s": time.perf_counter() - started,
        "received_bytes": received_bytes,
    }
    plan = model.plan.model_copy(update={"seed": seed})  # for steps such as random_k
    step = replace(step, model=model.model_copy(update={"plan": plan}))
    update, kept = make_update(step, trained, state, facts, np.random.default_rng, defer_masking)
    if model.plan.keeps_with_server:
        update = CountedStates(site.states, model, site.client).save(update, kept)
    elif model.plan.keeps_state:
        states = SiteStates(site.states, model.run.run_id, site.client)
        states.save((model.version, model.attempt), kept)
    site.trained_edition = site.edition_for(model.plan)
    if site.trained_edition is not None:
        update = update.model_copy(update={"data_edition": site.trained_edition})
    if site.data and site.data.sources and (columns := site.data.sources.columns):
        update = update.model_copy(update={"columns": columns})
        site.data.on_update(update.update_id)
    return SiteTraining(update, trained.examples, of_global, of_local, verdict)


@contextmanager
def _optional_under_dp_sgd(plan: Plan) -> Iterator[None]:
    """The values of a held-out patient must not decide whether an update comes."""
    try:
        yield
    except TaskFailed as error:
        if plan.dp_sgd is None:
            raise
        _log.warning(f"the site cannot measure, but goes on: {error}", extra={"kind": "measuring"})


def seed_for(secret: bytes, model: GlobalModel) -> int:
    """Returns the secret seed of a training. It is the same after a restart. Other weights get
    another seed, so the organiser cannot make a task repeat its noise and subtract it.
    """
    about = f"training {model.run.run_id} {tensors_sha256(model.tensors)}"
    return int.from_bytes(hmac.digest(secret, about.encode(), "sha256"))


def _load(site: SiteContext, model: GlobalModel) -> Tensors | None:
    state = state_for(site.states, model, site.client)
    if state is None:
        _log.warning(
            f"version {model.version}: the earlier state of {site.client} is missing, so "
            f"{site.client} starts with a new state."
        )
    elif not state:
        _log.info(
            f"{site.client} has no saved state for this run yet, and starts with a new state."
        )
    return state
