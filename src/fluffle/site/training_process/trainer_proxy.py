"""A trainer whose work a site's child does."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from fluffle.base.errors import printable
from fluffle.schemas import Plan, Tensors
from fluffle.schemas.tensors import Array, model_groups, spec, spec_mismatch
from fluffle.schemas.weights.extras import checked_extras
from fluffle.site.policy.rules import MADE_BY_STEPS
from fluffle.site.training_process.process import InvalidReply
from fluffle.site.training_process.protocol import (
    CountPatients,
    Evaluate,
    Initialise,
    Score,
    Train,
    Trained,
)
from fluffle.site.training_process.task_proxy import TaskProxy
from fluffle.worker.training.interface import ALL, Job, LocalTrainer, Scope, TrainingResult


@dataclass(frozen=True)
class TrainerProxy(LocalTrainer):
    """A ``LocalTrainer`` and a ``ScoringTrainer``. It raises the errors of ``TaskProxy``."""

    task: TaskProxy
    plan: Plan
    #: Whether the site trains without the others (``plan_alone``).
    alone: bool = False

    def initial(self) -> Tensors:
        """See ``LocalTrainer``."""
        return self.task.ask(self.plan, Initialise(alone=self.alone)).tensors

    def train(
        self, base: Tensors, job: Job, stop: Callable[[], bool] | None = None
    ) -> TrainingResult:
        """As ``LocalTrainer.train``, but the task's ``Supervisor`` decides about a stop."""
        started = time.perf_counter()
        trained = self.task.ask(self.plan, Train(alone=self.alone, base=base, job=job))
        seconds = time.perf_counter() - started
        weights = model_groups(base)
        if wrong := self._fault_of(trained, weights):
            self.task.close()
            raise InvalidReply(printable(wrong, 300))
        return TrainingResult(
            {name: trained.tensors[name] for name in weights},
            trained.examples,
            trained.metrics,
            seconds,
            checked_extras(trained.extra, "the training returned", may_replace_weights=True),
            trained.state,
            privacy_unit=trained.privacy_unit,
        )

    def evaluate(self, weights: Tensors, scope: Scope = ALL) -> tuple[dict[str, float], int]:
        """See ``LocalTrainer``."""
        found = self.task.ask(self.plan, Evaluate(alone=self.alone, weights=weights, scope=scope))
        return found.metrics, found.examples

    def scores(self, weights: Tensors, scope: Scope) -> tuple[Array, Array]:
        """See ``ScoringTrainer``."""
        found = self.task.ask(self.plan, Score(weights=weights, scope=scope))
        return found.scores, found.truth

    def patients(self, examples: int, job: Job | None = None) -> int:
        """Returns from how many patients a result of so many examples can come at most.

        job: that of a training; None for a measurement.
        """
        patients = self.task.ask(self.plan, CountPatients(job=job)).patients
        return examples if patients is None else min(examples, patients)

    def _fault_of(self, trained: Trained, weights: Tensors) -> str | None:
        """Returns what could pass the policy by its name, without having been clipped."""
        for name in trained.extra if self.plan.update else ():
            if name.startswith(MADE_BY_STEPS):
                return f"only a step of [[update]] may make {name}"
        wanted = spec(weights)
        sent = trained.tensors | model_groups(trained.extra)
        return spec_mismatch(spec(trained.tensors), wanted) or spec_mismatch(spec(sent), wanted)
