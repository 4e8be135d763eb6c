"""All engines share these parts of a trainer: the end of a turn, and evaluations.

An engine trains a whole model, or measures it on examples. This module decides which weights to
send, runs the client's algorithm after a training, and chooses the examples to measure on.
"""

import logging
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

import numpy as np

from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.client_spread import MEASURES, PERSONAL
from fluffle.schemas.tables.algorithms import ALGORITHMS
from fluffle.schemas.tensors import Array, Spec
from fluffle.schemas.weights.extras import checked_extras, extras_in
from fluffle.schemas.wire.field_types import MAX_METRICS, is_site
from fluffle.worker.checks.missing_values import check_finite
from fluffle.worker.data.nested_arrays import count_examples, labels_of
from fluffle.worker.metrics.accumulator import naming_examples
from fluffle.worker.metrics.binary_scores import ScoreCollector
from fluffle.worker.tasks.per_client_metrics import (
    ByClient,
    Indices,
    can_measure_all,
    personal_metrics,
)
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.tasks.task import Task, examples_of
from fluffle.worker.training.algorithms.base import (
    After,
    Algorithm,
    Given,
    OfBatch,
    Turn,
    TurnOf,
    check_names,
)
from fluffle.worker.training.algorithms.registry import algorithm_of, algorithms_code, own_model
from fluffle.worker.training.interface import ALL, Job, LocalTrainer, Scope, TrainingResult
from fluffle.worker.training.phases import Stage, stages_of
from fluffle.worker.training.rows import RowDevice, RowMaker
from fluffle.worker.training.seeds import Purpose
from fluffle.worker.training.weight_selection import WeightSelection
from fluffle.worker.type_aliases import Variable

_log = logging.getLogger(__name__)
#: The number of examples that an evaluation measures at once. A larger number would need more
#: memory, and a smaller number would make matrix kernels slow.
EVALUATION_BATCH = 250


class ModelTrainer(LocalTrainer, ABC):
    """The parts of a trainer that all engines share. A trainer trains and evaluates the model of
    one plan.
    """

    #: Whether ``adopt`` is enough to prepare the trainer for another plan.
    adopts_plans = True
    #: The model's trainable weights.
    _parameters: list[Variable]
    #: The groups of the model's weights. None: all weights are sent.
    _travel: WeightSelection | None = None
    #: The only batch size that the model accepts, or None if the model accepts any batch size.
    _whole: int | None = None
    #: The dtype and shape of each weight of the whole model.
    _spec: Spec
    #: The GPU on which updates can stay, or None.
    _row_device: RowDevice | None = None

    def __init__(self, plan: Plan) -> None:
        """Raises: UserError if the plan's task or algorithm cannot be loaded."""
        self.plan = plan
        self.task = load_task(plan)
        self._algorithm = algorithm_of(plan)

    @abstractmethod
    def _checked(self, whole: Tensors) -> Any:
        """Returns a whole model in the form that ``_measure`` takes. Raises: ValueError if the
        weights do not fit the model.
        """

    @abstractmethod
    def _measure(self, weights: Any, part: str, indices: Indices) -> dict[str, float]:
        """Returns the loss and the task's metrics on these examples of ``test()`` or another
        part. Only the loss and the accuracy are needed.
        """

    def _measure_all(self, weights: Any, part: str, indices: Indices) -> dict[str, float]:
        """Like ``_measure``, and also returns the metrics over all examples, such as an AUC."""
        return self._measure(weights, part, indices)

    @abstractmethod
    def _collect(self, weights: Any, scores: ScoreCollector) -> None:
        """Add the model's outputs for the test examples to ``scores``."""

    @abstractmethod
    def _apply(self, function: OfBatch, whole: Tensors, part: str, indices: Indices) -> list[Any]:
        """Returns the function's result for each batch of these examples, as NumPy arrays."""

    def adopt(self, plan: Plan) -> None:
        """Continue with another plan, for which the same compiled code works
        (``engines.trainer_reuse``).
        """
        self.plan = plan
        self.task = load_task(plan)
        for made in ("_test_indices", "_by_client", "_decided_on"):
            self.__dict__.pop(made, None)

    def evaluate(self, weights: Tensors, scope: Scope = ALL) -> tuple[dict[str, float], int]:
        """Evaluate as ``LocalTrainer.evaluate``. With ``evaluation.by_client``, the result also has
        the spread between clients, except at a site.

        Raises: ValueError if ``weights`` do not fit the model; UserError if the examples contain
        NaN.
        """
        whole = self._checked(self._whole_of(weights, scope.state))
        part = None if scope.at_site else self._decided_on
        tested = self._test_indices if scope.test_indices is None else scope.test_indices
        metrics: dict[str, float] = {}
        if scope.test or part is None:
            metrics = self._measure_or_raise(whole, "test", tested)
            if not scope.at_site and self._by_client is not None:
                metrics |= self._by_client.measure(
                    lambda mine: self._measure_or_skip(whole, "test", mine)
                )
        if part is None:
            return metrics, len(tested)
        found = self._measure_or_raise(whole, *part)
        count = len(tested if metrics else part[1])
        return metrics | {f"{VALIDATION}{name}": value for name, value in found.items()}, count

    def scores(self, weights: Tensors, scope: Scope) -> tuple[Array, Array]:
        """As ``ScoringTrainer.scores``."""
        scores = ScoreCollector()
        self._collect(self._checked(self._whole_of(weights, scope.state)), scores)
        return scores.arrays()

    def evaluate_clients(self, weights: Tensors) -> dict[int, dict[str, float]]:
        """Returns the metrics of the global model for each client that can be measured, as
        ``ByClient.of_each`` does. Raises: as ``evaluate``.
        """
        if not self._shares:
            return {}
        whole = self._checked(self._whole_of(weights))
        clients = ByClient(self.task, self._test_indices, needs_labels=False)

        def measure(indices: Indices) -> dict[str, float]:
            if clients.have_own_examples:
                with suppress(UserError):  # a metric may need classes that this client lacks
                    return self._measure_all_or_skip(whole, "test", indices)
            return self._measure_or_skip(whole, "test", indices)

        return clients.of_each(measure)

    def evaluate_own(self, weights: Tensors, state: Tensors, client: int) -> dict[str, float]:
        """Returns the accuracy and the loss of a version with the weights that a client keeps.
        They are the run's result. Raises: as ``evaluate``.
        """
        whole = self._whole_of(own_model(self.plan, state, weights), state)
        found = self._personal_metrics(str(client), whole, After(), 0, is_result=True)
        return {name.removeprefix(PERSONAL): value for name, value in found.items()}

    def _measure_all_or_skip(self, whole: Any, part: str, indices: Indices) -> dict[str, float]:
        """Like ``_measure_or_skip``, for ``_measure_all``."""
        fills_batch = len(indices) >= (self._whole or 1)
        return self._measure_all(whole, part, indices) if fills_batch else {}

    def _measure_or_raise(self, whole: Any, part: str, indices: Indices) -> dict[str, float]:
        held_out = (
            f"Fluffle holds out {len(indices)} validation examples of dataset(), unless you set "
            "task.validation = 0. On these examples,"
        )
        with naming_examples(held_out if part == "dataset" else f"{part}():"):
            metrics = self._measure_all_or_skip(whole, part, indices)
        if not metrics and self._whole is None:
            raise UserError(f"{part}(): the loss ignores every target of the evaluated examples")
        if not metrics:
            raise UserError(
                f"{part}() has {len(indices)} examples to evaluate, but the model accepts only "
                f"batches of {self._whole}. Add examples, or use a keras.Input without a batch "
                "size."
            )
        self._check_inputs(part, indices, metrics)
        return metrics

    def _measure_or_skip(self, weights: Any, part: str, indices: Indices) -> dict[str, float]:
        """Returns the result of ``_measure``, or no metrics if the examples do not fill a batch of
        fixed size.
        """
        return self._measure(weights, part, indices) if len(indices) >= (self._whole or 1) else {}

    def _check_inputs(self, part: str, indices: Indices, metrics: dict[str, float]) -> None:
        """If the loss is not a number, check whether the examples contain NaN or infinity."""
        if not math.isfinite(metrics.get("loss", 0.0)):
            check_finite(self.task, part, indices)

    def _whole_of(self, base: Tensors, state: Tensors | None = None) -> Tensors:
        """Returns the whole model, with the personal weights of a client or the initial personal
        weights.
        """
        return base if self._travel is None else self._travel.inward(base, state)

    def _outward(self, whole: Tensors) -> Tensors:
        """Returns the part of a whole model that is sent."""
        return whole if self._travel is None else self._travel.outward(whole)

    def _row_maker(self, jobs: Sequence[Job], purpose: Purpose) -> RowMaker | None:
        """Returns None unless the results of these trainings may stay on the GPU."""
        is_wanted = purpose == "order" and {job.row for job in jobs} in ({"delta"}, {"weights"})
        rows = self._rows if is_wanted else None
        return rows if rows and rows.has_room(len(jobs)) else None

    @cached_property
    def _rows(self) -> RowMaker | None:
        reads_weights = type(self._algorithm).after is not Algorithm.after or not self._shares
        if self._row_device is None or reads_weights:
            return None
        wire = {name: name for name in self._spec} if self._travel is None else self._travel.sent
        return RowMaker.of(self._row_device, self._spec, wire)

    @cached_property
    def _stages(self) -> list[Stage]:
        """The stages of a turn, in order. Raises: UserError if the stages do not fit the model."""
        epochs = self.plan.training.epochs
        with algorithms_code(self._algorithm):
            phases = self._algorithm.phases(epochs)
        if phases and self.plan.training.steps:
            raise UserError(
                "the algorithm's phases count epochs, but training.steps replaces epochs. Remove "
                "training.steps."
            )
        groups = None if self._travel is None else self._travel.groups
        return stages_of(phases, epochs, groups, len(self._parameters))

    def _train_turn(
        self,
        base: Tensors,
        job: Job,
        examples: int,
        train: Callable[[Tensors, Given, Purpose], TrainingResult],
        gradient_at: Callable[[Tensors, Job], list[Array]],
    ) -> TrainingResult:
        """Run a turn, for engines that train one client at a time.

        examples: their number in an epoch. train: runs one local training of a whole model.
        """
        started = time.perf_counter()
        again: Tensors = {}  # the optimizer's state after a training that the algorithm has started

        def local_training(start: Tensors, given: Given) -> Tensors:
            local = train(self._whole_of(start), given, "again")
            again.update(local.state)
            return self._outward(local.tensors)

        turn_of = self._turn_of(base, job, examples)
        turn = turn_of(local_training, lambda: gradient_at(self._whole_of(base), job))
        with algorithms_code(self._algorithm):
            given = self._algorithm.before(turn)
        ended = self._ended(turn, train(self._whole_of(base, job.state), given, "order"))
        ended.state |= again
        ended.seconds = time.perf_counter() - started
        return ended

    def _turn_of(self, base: Tensors, job: Job, examples: int) -> TurnOf:
        """Returns a function that makes the ``Turn`` for the algorithm. ``examples`` is the number
        of the client's examples.
        """
        if self.plan.extras:
            self._check_order(base, job)
        steps = self._steps(job) or self._batches(examples) * self._epochs(job)
        turn = partial(Turn, self.plan, job.client, base, job.state, steps)
        over_examples = partial(self._over_examples, job.client, job.state)
        return partial(
            turn, version=job.version, submodel=job.submodel, over_examples=over_examples
        )

    def _over_examples(
        self, client: str, state: Tensors | None, weights: Tensors, function: OfBatch
    ) -> list[Any]:
        whole = self._whole_of(weights, state)
        return self._apply(function, whole, "dataset", self._indices_of(client))

    def _check_order(self, base: Tensors, job: Job) -> None:
        """Raises: UserError if the training would ignore something that the strategy has sent."""
        training = self.plan.training
        is_built_in = training.algorithm in (None, *ALGORITHMS) and not self.plan.asks
        if is_built_in and (extras := extras_in(base)):
            raise UserError(
                f"the strategy sends {next(iter(extras))}, but no client algorithm reads it. Set "
                "training.algorithm = 'FILE.py:Class'."
            )
        has_own_work = job.steps or job.epochs not in (None, training.epochs)
        with algorithms_code(self._algorithm):
            contradicts = has_own_work and self._algorithm.phases(training.epochs)
        if contradicts:
            raise UserError(
                "the algorithm's phases divide training.epochs, so the strategy cannot set a "
                "turn's steps or epochs. Remove them from its Order."
            )

    def _steps(self, job: Job) -> int | None:
        """Returns the number of optimizer steps; None if the training counts epochs."""
        return job.steps or (None if job.epochs else self.plan.training.steps)

    def _epochs(self, job: Job) -> int:
        """Raises: UserError if the turn has steps, for trainers that can count only epochs."""
        if job.steps:
            raise UserError(
                "the strategy sets a turn's steps, but a StreamedTask or a model with its own "
                "train_step() trains whole epochs. Use Order(epochs=…)."
            )
        return self.plan.training.epochs if job.epochs is None else job.epochs

    def _counts(self, examples: int, job: Job) -> tuple[int, int]:
        """Returns a client's number of epochs, and the number of examples in the last epoch.
        ``examples`` is the number of the client's examples.
        """
        training = self.plan.training
        steps = self._steps(job)
        if steps is None:
            return self._epochs(job), examples
        of_epoch = self._batches(examples)
        before = (steps - 1) // of_epoch
        last = (steps - before * of_epoch) * training.batch_size
        return before + 1, min(last, examples)

    def _batches(self, examples: int) -> int:
        """Returns the number of batches in an epoch with this many examples."""
        size = self.plan.training.batch_size
        return math.ceil(examples / size) if self._whole is None else examples // size

    def _indices_of(self, client: str) -> Indices:
        """Returns the indices of a client's training examples. Raises: ValueError if there are too
        few for one batch.
        """
        indices = self.task.client_indices(client)
        if len(indices) < (self._whole or 1):
            few = f"fewer than {self._whole}" if self._whole else "no"
            raise ValueError(f"client {client} has {few} examples")
        return indices

    def _ended(self, turn: Turn, trained: TrainingResult) -> TrainingResult:
        """Returns the result of a turn. ``trained`` has the whole model at the end of the local
        training.

        The result has the tensors to send, and the tensors that the client keeps. Raises: UserError
        for errors of the algorithm.
        """
        personal = {} if self._travel is None else self._travel.personal(trained.tensors)
        tensors = self._outward(trained.tensors)
        over_examples = partial(self._over_examples, turn.client, personal)
        turn = replace(turn, sums=trained.sums, over_examples=over_examples)
        with algorithms_code(self._algorithm):
            after = self._algorithm.after(turn, tensors)
        check_names(after)
        if taken := sorted(after.metrics.keys() & trained.metrics.keys()):
            raise UserError(f"the task has the metric {taken[0]} too. Rename it in after().")
        metrics = {**trained.metrics, **after.metrics}
        if after.keep and not self.plan.keeps_state and self.plan.training.keep_state is None:
            raise UserError(
                "after() returned a state for the next turn, but this run does not keep states. "
                "Start a new run with training.keep_state = true."
            )
        with algorithms_code(self._algorithm):
            own = self._algorithm.personal_model(after.keep)
        keeps_some = turn.submodel is not None and len(turn.submodel) < len(tensors)
        is_own = personal or keeps_some or after.classify
        own = self._whole_of(own) if own else trained.tensors if is_own else {}
        return TrainingResult(
            tensors,
            trained.examples,
            metrics | self._personal_metrics(turn.client, own, after, len(metrics)),
            trained.seconds,
            extra=checked_extras(after.send, "after() returned", may_replace_weights=True),
            state=after.keep | trained.state | personal,
        )

    def _personal_metrics(
        self, client: str, whole: Tensors, after: After, others: int, is_result: bool = False
    ) -> dict[str, float]:
        """Returns the metrics of the client's own model on test examples that resemble the client's
        data. Returns none for a site, if the client has no own model, or if the ``others`` leave no
        room in a message.
        """
        if after.classify and is_site(client):
            raise UserError("a site does not measure with After(classify=…). Remove classify.")
        if is_site(client) or not whole or others + len(MEASURES) > MAX_METRICS:
            return {}
        measure = partial(self._measure_or_skip, self._checked(whole), "test")
        if after.classify:
            measure = partial(self._classifier_accuracy, after.classify, whole)
        exact = bool(self.plan.evaluation.by_client)
        exact |= is_result and can_measure_all(self.task, self._test_indices)
        return personal_metrics(self.task, self._test_indices, int(client), measure, exact)

    def _classifier_accuracy(
        self, classify: Callable[[Any, Any], Any], whole: Tensors, indices: Indices
    ) -> dict[str, float]:
        """Returns the accuracy of an algorithm's predictions on these test examples."""
        with algorithms_code(self._algorithm):
            pairs = self._apply(lambda model, x, y: (classify(model, x), y), whole, "test", indices)
        hits = []
        for predicted, y in pairs:
            labels = labels_of(y)
            if labels is None or np.shape(predicted) != labels.shape:
                raise UserError(
                    f"classify returned the shape {np.shape(predicted)} for targets of the shape "
                    f"{np.shape(y)}. Return one class for each example, as argmax does."
                )
            hits.append(predicted == labels)
        return {"accuracy": float(np.concatenate(hits).mean())} if hits else {}

    @property
    def _copies(self) -> int:
        """The number of tensors in a message for each trainable weight. SCAFFOLD adds one."""
        return 2 if self.plan.asks in ("control-variate-I", "control-variate-II") else 1

    @property
    def _shares(self) -> bool:
        """Whether all clients start with the same weights."""
        return self._travel is None or not self._travel.keeps

    @cached_property
    def _decided_on(self) -> tuple[str, Indices] | None:
        """Returns the validation examples in the form of ``Task.decided_on``. Returns None if the
        examples do not fill a batch.
        """
        part = self.task.decided_on
        if part is None or len(part[1]) >= (self._whole or 1):
            return part
        _log.warning(
            f"there are only {len(part[1])} validation examples, but the model accepts only "
            f"batches of {self._whole}. Test examples are used instead. To hold out more examples, "
            "increase task.validation."
        )
        return None

    @cached_property
    def _test_indices(self) -> Indices:
        return test_indices(self.plan, self.task)

    @cached_property
    def _by_client(self) -> ByClient | None:
        """The object that measures the global model for each client. None if the plan does not ask
        for this measurement, or if clients measure their own models.
        """
        wanted = self.plan.evaluation.by_client and self._shares
        return ByClient(self.task, self._test_indices) if wanted else None


def batches_of(
    indices: Indices, whole: int | None = None, size: int = EVALUATION_BATCH
) -> list[Indices]:
    """Returns the indices in batches. whole: the only size that the model accepts."""
    size = whole or size
    count = len(indices) - len(indices) % (whole or 1)
    return [indices[start : start + size] for start in range(0, count, size)]


def test_indices(plan: Plan, task: Task) -> Indices:
    """Returns the indices of the test examples that evaluations use."""
    total = count_examples(examples_of(task, "test").y)
    wanted = min(plan.evaluation.examples or total, total)
    chosen = np.random.default_rng(plan.seed).permutation(total)[:wanted]
    return np.sort(chosen).astype(np.int32)
