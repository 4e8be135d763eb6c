"""Trains clients on PyTorch: the loop over epochs and batches, and evaluations."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import cache, cached_property, partial
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray

from fluffle.base.global_random import ONE_AT_A_TIME, temporary_seed
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.metrics.client_spread import MEASURES
from fluffle.schemas.tensors import Array, first_non_finite, group, spec, tensors_sha256
from fluffle.worker.checks.missing_values import describe_example, non_finite_value
from fluffle.worker.data.nested_arrays import labels_of, map_structure
from fluffle.worker.data.reading_context import is_at_site
from fluffle.worker.engines.torch.contract.probe import TaskProbe
from fluffle.worker.engines.torch.contract.resolution import resolve_task
from fluffle.worker.engines.torch.data.batches import TorchBatch, TorchBatches
from fluffle.worker.engines.torch.data.sampling import EpochSampler
from fluffle.worker.engines.torch.device.error_hints import explain_gpu_errors
from fluffle.worker.engines.torch.device.row_device import TorchDevice, on_device, row_with_measures
from fluffle.worker.engines.torch.device.selection import device, on_one_core, use_one_core
from fluffle.worker.engines.torch.device.task_tensors import move_members
from fluffle.worker.engines.torch.device.transfers import arrays_of, tensors_on
from fluffle.worker.engines.torch.lightning_counters import Counters
from fluffle.worker.engines.torch.model.weights import new_weights
from fluffle.worker.engines.torch.monai_support import can_be_joined
from fluffle.worker.engines.torch.step.algorithm_calls import AlgorithmCalls
from fluffle.worker.engines.torch.step.forward_and_loss import Objective, StepResult
from fluffle.worker.engines.torch.step.metric_meter import MetricMeter
from fluffle.worker.engines.torch.step.micro_batches import MicroBatches, Parts
from fluffle.worker.engines.torch.step.optimizers import (
    LOSS_SCALES,
    GradientOverflow,
    TorchOptimizer,
)
from fluffle.worker.engines.torch.step.predictions import Mean
from fluffle.worker.engines.torch.tensors import view_of
from fluffle.worker.metrics.binary_scores import ScoreCollector
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.registry import users_code
from fluffle.worker.tasks.torch.copies import layers_and_weights, task_for
from fluffle.worker.tasks.torch.loaders import check_agrees
from fluffle.worker.tasks.torch.task import TorchTask, loaded_part, loading_of
from fluffle.worker.training.algorithms.base import Algorithm, Context, Given, OfBatch, check_shape
from fluffle.worker.training.algorithms.registry import algorithms_code
from fluffle.worker.training.confusion_matrix import confusion_counts
from fluffle.worker.training.interface import Job, Stop, TrainingResult
from fluffle.worker.training.interrupt import TrainingStopped
from fluffle.worker.training.message_size import check_message_size
from fluffle.worker.training.model_trainer import ModelTrainer, batches_of
from fluffle.worker.training.progress import Steps, count_steps
from fluffle.worker.training.rows import RowMaker
from fluffle.worker.training.seeds import Purpose
from fluffle.worker.type_aliases import Gradient

ContextOf = Callable[[AlgorithmCalls], Context]


class TorchTrainer(ModelTrainer):
    """Trains clients and evaluates the model of a ``TorchTask``. Each thread has its own."""

    adopts_plans = False
    task: TorchTask

    def __init__(self, plan: Plan) -> None:
        """Raises: UserError for models and plans that cannot be trained."""
        super().__init__(plan)
        _check_algorithm(plan, self._algorithm)
        with ONE_AT_A_TIME:  # the next model() may replace what the task's functions refer to
            self.weights = new_weights(plan, self.task, device())
            self.model = self.weights.model
            self.task = task_for(self.task, self.model)
        self.counters = Counters(self.model)
        move_members(self.task, device(), layers_and_weights(self.model))
        self._as_stated = Objective(self.task, self.model, device())
        self.metrics = self._as_stated.metrics
        self._travel = self.weights.travel
        self._parameters = self.weights.parameters
        self._spec = self.weights.spec
        if device().type == "cuda":  # MPS lacks float64, and shares its memory with the host
            self._row_device = TorchDevice()
        check_message_size(spec(self.initial()), lambda: self.weights.keys, self._copies)
        # The trainable weights come first.
        named = dict(zip(self.weights.keys.values(), self._parameters, strict=False))
        self._optimizer = TorchOptimizer(
            plan.training, named, scales_loss=self.task.mixed_precision == "float16"
        )
        _ = self._stages  # fail now if the phases of the algorithm do not fit
        self._probes: dict[tuple[str, bool], TaskProbe] = {}
        #: The hash of the weights that were measured last, and the result of each single example.
        self._singles: tuple[str, dict[object, MetricMeter]] = "", {}

    def initial(self) -> Tensors:
        """Returns the weights of version 0, which depend only on the plan's seed."""
        return self.weights.travel.initial()

    @explain_gpu_errors()
    def train(self, base: Tensors, job: Job, stop: Stop | None = None) -> TrainingResult:
        """As ``LocalTrainer.train``. ``stop`` is called before each batch.

        Raises: ValueError if ``base`` does not fit the model, or the client is unknown or has no
        examples; UserError for errors in the task's code; TrainingStopped.
        """
        use_one_core()
        of_epoch = self.sampler.length(len(self._indices_of(job.client)))
        train = partial(self._train, job, stop)
        try:
            return self._train_turn(base, job, of_epoch, train, self._gradient_at)
        except UserError as error:  # a stop inside the user's code looks like an error of this code
            if isinstance(error.__cause__, TrainingStopped):
                raise TrainingStopped from None
            raise

    @cached_property
    def sampler(self) -> EpochSampler:
        """The order of the training examples."""
        with users_code(self.task):
            return EpochSampler(self.task, self.plan.training.batch_size)

    def _batch_size(self, part: str, training: bool) -> int:
        """Returns how many examples the model gets at once."""
        own = None if training else self.plan.evaluation.examples_at_once
        if part != "dataset" and (loader := loaded_part(self.task, part).loader):
            check_agrees(part, "evaluation.examples_at_once", own, loader.batch_size)
            return loader.batch_size
        if not (training or own):
            with suppress(Exception):  # a site may have no test examples
                loader = loaded_part(self.task, "test").loader
                own = 1 if loader and loader.batch_size == 1 else None
        return own or self.plan.training.micro_batch_size or self.plan.training.batch_size

    def prepared(self, part: str, training: bool) -> TaskProbe:
        """Returns the objective and the batches for trainings or evaluations with ``dataset()``,
        ``test()`` or ``validation()``. The first call may change the model's weights.
        """
        if (part, training) not in self._probes:
            batches = TorchBatches(self.task, part, device(), self.model, training)
            size = self._batch_size(part, training)
            # A method of the trainer would make a circle, which keeps a dropped model on the GPU.
            reset = self.weights.reset
            probe = TaskProbe(self._as_stated, batches, training, size, self.plan.seed, reset)
            with users_code(self.task):
                self._probes[part, training] = probe.under(resolve_task(probe))
        return self._probes[part, training]

    def _train(
        self, job: Job, stop: Stop | None, whole: Tensors, given: Given, purpose: Purpose
    ) -> TrainingResult:
        """Run one local training of the whole model. ``purpose`` selects its random numbers."""
        # A short turn cannot afford to skip steps until the scale fits, and a scale that survived
        # the turn would make results depend on the slots. So the training begins again.
        for scale in LOSS_SCALES:
            with suppress(GradientOverflow):
                self._optimizer.begin(job, purpose, scale)
                return self._run_epochs(job, stop, whole, given, purpose)
        self._optimizer.begin(job, purpose, None)
        trained = self._run_epochs(job, stop, whole, given, purpose)
        if all(
            map(
                np.array_equal,
                group("trainable", whole),
                group("trainable", trained.tensors),
                strict=False,
            )
        ):
            raise UserError(
                "no weight has changed, because the gradients overflow in float16 with any loss "
                "scale. Set mixed_precision='bfloat16', or standardize the inputs and targets."
            )
        return trained

    def _run_epochs(
        self, job: Job, stop: Stop | None, whole: Tensors, given: Given, purpose: Purpose
    ) -> TrainingResult:
        whole = self._checked(whole)
        indices = self._indices_of(job.client)
        rng = job.streams(self.plan.seed).generator(purpose)
        sums: dict[str, torch.Tensor] = {}
        probe = self.prepared("dataset", training=True)
        context_of = self._contexts(whole, given, sums)
        epochs: list[Indices] = []
        meter = MetricMeter(probe.objective, self.metrics.of_training)
        rows = self._row_maker([job], purpose) if not self._optimizer.skips_steps else None
        base = self.weights.keep_on_gpu(whole) if rows else {}
        with temporary_seed(int(rng.integers(2**63))), torch.enable_grad(), users_code(self.task):
            self.weights.prepare(whole, training=True)
            with count_steps(Steps()) as steps:
                for still, chosen, is_last in self._epochs_of(indices, job, rng):
                    epochs.append(chosen)
                    with self.weights.holding(still) if still else nullcontext():
                        batches = steps.of(self._training_batches(probe.batches, chosen))
                        for position, parts in enumerate(batches):
                            if stop is not None and stop():
                                raise TrainingStopped
                            calls = AlgorithmCalls(probe.objective, position)
                            self._step(parts, calls, context_of, meter if is_last else None)
            metrics = meter.values()
        self.weights.check_frozen()
        state = self._optimizer.kept(purpose)
        added = {name: view_of(total) for name, total in sums.items()}
        row = self._as_row(rows, base, whole, job) if rows else {}
        tensors = self.weights.read(row)
        if not math.isfinite(metrics.get("loss", 0.0)) or first_non_finite(self._outward(tensors)):
            self._check_inputs("dataset", indices, {"loss": math.nan})
            self._check_items(probe, indices)
            if not self._optimizer.skips_steps:
                self._check_batches(probe, epochs)
            self._optimizer.check_epsilon()
        return TrainingResult(tensors, len(indices), metrics, state=state, sums=added)

    def _as_row(
        self, rows: RowMaker, base: Mapping[str, torch.Tensor], whole: Tensors, job: Job
    ) -> Tensors:
        """As ``RowMaker.arrays``, for the model as it is now."""
        trained, first = (
            [one[name] for name in rows.names] for one in (self.weights.changing(), base)
        )
        values, measures = row_with_measures(trained, first, self._places, job.row == "delta")
        return rows.arrays(values, view_of(measures), whole, job)

    @cached_property
    def _places(self) -> torch.Tensor:
        assert self._rows is not None
        return on_device(self._rows.layout.places)

    def _measure_or_raise(self, whole: Any, part: str, indices: Indices) -> dict[str, float]:
        metrics = super()._measure_or_raise(whole, part, indices)
        # A site withholds such metrics, and can still train.
        if not (math.isfinite(metrics.get("loss", 0.0)) or is_at_site()):
            self._check_items(self.prepared(part, training=False), indices)
        return metrics

    def _check_items(self, probe: TaskProbe, indices: Indices) -> None:
        """Raises: UserError if an item of a ``Dataset`` has NaN or infinity, and even the untrained
        model has no loss for its batch. A task may also mask such values.
        """

        def on_host(value: Any) -> Any:
            is_dense = isinstance(value, torch.Tensor) and value.layout == torch.strided
            return view_of(value) if is_dense else value

        def wrong_in(batch: TorchBatch) -> str:
            return non_finite_value(self.task, batch.x, batch.y, on_host)

        probe.reset(probe.training)
        with (
            torch.set_grad_enabled(probe.training),
            temporary_seed(self.plan.seed),
            users_code(self.task),
        ):
            for chosen in batches_of(indices, size=probe.size):
                # Some models take only whole batches.
                full = np.resize(chosen, min(probe.size, len(indices)))
                batch = probe.batches.take(full, seeds_items=True)
                if (
                    not wrong_in(batch)
                    or probe.objective.result(batch, len(full)).loss.isfinite().all()
                ):
                    continue
                for one in batches_of(chosen, size=1):
                    if what := wrong_in(probe.batches.take(one, seeds_items=True)):
                        raise UserError(
                            f"{describe_example(self.task, probe.batches.part, int(one[0]), what)}"
                            ", and even the untrained model has no loss for it. Replace such "
                            "values, as torch.nan_to_num does, or remove the example."
                        )

    def _check_batches(self, probe: TaskProbe, epochs: list[Indices]) -> None:
        """Raises: UserError if a batch also gives NaN with weights that no step has changed."""
        probe.reset(True)
        steps = (
            parts for chosen in epochs for parts in self._training_batches(probe.batches, chosen)
        )
        with temporary_seed(self.plan.seed), torch.enable_grad(), users_code(self.task):
            for parts in steps:
                self._optimizer.clear()
                means = self._add_gradients(probe.objective, parts, 1.0)
                loss = sum(float(one.value) for one in means)
                gradient = sum(p.grad.sum() for p in self._parameters if p.grad is not None)
                weighed = sum(float(one.value) for one in means if float(one.weight))
                if not math.isfinite(weighed + gradient):
                    raise UserError(
                        f"the {'gradient' if math.isfinite(loss) else 'loss'} is not finite for a "
                        f"batch of {parts[0][0]}, also with the untrained model. Look for NaN in "
                        "the examples, and for 0 / 0, log(0) or sqrt(0) in the loss. Divide by "
                        "count.clamp(min=1)."
                    )

    def _epochs_of(
        self, indices: Indices, job: Job, rng: np.random.Generator
    ) -> Iterator[tuple[frozenset[int], Indices, bool]]:
        """Yields for each epoch: the weights that do not change, the examples in their order, and
        whether this is the last epoch.
        """
        epochs, of_last = self._counts(self.sampler.length(len(indices)), job)
        *earlier, last = self._stages
        for stage in earlier:
            epochs -= stage.epochs
            for _ in range(stage.epochs):
                yield stage.still, self.sampler.epoch(indices, rng), False
        for _ in range(epochs - 1):
            yield last.still, self.sampler.epoch(indices, rng), False
        yield last.still, self.sampler.epoch(indices, rng)[:of_last], True

    def _training_batches(self, batches: TorchBatches, indices: Indices) -> Iterator[Parts]:
        """Yields the batch of each step, as a list of its micro batches."""
        whole = self.plan.training.batch_size
        micro = self.plan.training.micro_batch_size
        if micro is None:
            yield from ([self._augmented(*one)] for one in batches.of(indices, whole))
            return
        for chosen in batches_of(indices, size=whole):
            yield [self._augmented(*one) for one in batches.of(chosen, micro)]

    def _augmented(self, size: int, batch: TorchBatch) -> tuple[int, TorchBatch]:
        x = self.task.augment(batch.x)
        return size, batch if x is batch.x else batch._replace(x=x)

    def _step(
        self, parts: Parts, calls: AlgorithmCalls, context_of: ContextOf, meter: MetricMeter | None
    ) -> None:
        """Apply one step of the optimizer. meter: gets the algorithm's loss of each part."""
        objective, position = calls.objective, calls.position
        # A correction afterwards would also change the gradient of an algorithm's own terms.
        has_terms = type(self._algorithm).loss is not Algorithm.loss
        divisor = self._divisor_of(objective, parts, position) if has_terms else 0.0
        micro = MicroBatches(objective, parts, divisor)
        self._optimizer.clear()
        for size, batch in micro:
            of_part = AlgorithmCalls(objective, position, micro.weighted_loss)
            with objective.forward_pass(size), algorithms_code(self._algorithm):
                loss = self._algorithm.loss(self.model, cast(Any, batch), context_of(of_part))
            if meter and not of_part.result:  # the metrics need the batch's outputs
                self.weights.set_mode(training=False)
                with torch.no_grad():
                    of_part.result = objective.result(batch, size, position)
                self.weights.set_mode(training=True)
            micro.backward(loss, self._optimizer.add_gradients)
            if meter and of_part.result:
                meter.add(size, of_part.result._replace(batch=batch, loss=loss))
        changes = type(self._algorithm).gradients is not Algorithm.gradients
        change = partial(self._adjust_gradients, context_of(calls)) if changes else None
        self._optimizer.apply(change, 1.0 if has_terms else micro.correction)

    def _add_gradients(self, objective: Objective, parts: Parts, factor: float) -> list[Mean]:
        """Add the gradient of the task's loss of a batch. Returns each part's loss."""
        micro = MicroBatches(objective, parts, self._divisor_of(objective, parts))
        losses = []
        for size, batch in micro:
            result = objective.result(batch, size)
            loss = micro.weighted_loss(result)
            if loss.requires_grad:
                (loss * factor * micro.share).backward()
            losses.append(objective.mean_loss(result, size))
        return losses

    def _divisor_of(self, objective: Objective, parts: Parts, position: int = 0) -> float:
        """Returns by what the task's loss of the whole batch divides. This costs a forward pass."""
        if len(parts) == 1:  # nothing is weighed
            return 0.0
        total = 0.0
        with torch.no_grad(), self.weights.holding(frozenset(range(len(self.weights.spec)))):
            for size, batch in parts:
                result = objective.result(batch, size, position)
                total += float(objective.mean_loss(result, size).weight)
        return total

    def _adjust_gradients(
        self, context: Context, gradients: Sequence[Gradient]
    ) -> Sequence[Gradient]:
        with algorithms_code(self._algorithm):
            return self._algorithm.gradients(gradients, context)

    def _contexts(self, whole: Tensors, given: Given, sums: dict[str, torch.Tensor]) -> ContextOf:
        """Returns what the algorithm can use. Its arrays become tensors when it first asks."""

        @cache
        def tensors_of(name: str | None) -> list[torch.Tensor]:
            arrays = group("trainable", whole) if name is None else given[name]
            return tensors_on(device(), [*map(np.asarray, arrays)])

        def add(name: str, value: Any) -> None:
            value = torch.as_tensor(value, dtype=torch.float32, device=device()).detach()
            check_shape(name, value.shape, sums.get(name, value).shape)
            sums[name] = sums.get(name, 0) + value

        return lambda calls: Context(
            self._parameters,
            calls.loss_of,
            predict=calls.predict,
            preprocess=self.task.preprocess,
            base_of=lambda: tensors_of(None),
            given=tensors_of,
            add=add,
        )

    def _gradient_at(self, whole: Tensors, job: Job) -> list[Array]:
        """Returns the gradient of the mean loss over a client's examples, at these weights.

        Layers such as dropout and batch normalisation behave as in training.
        """
        indices = self._indices_of(job.client)
        rng = job.streams(self.plan.seed).generator("gradient")
        probe = self.prepared("dataset", training=True)
        whole = self._checked(whole)
        for parameter in self._parameters:
            parameter.grad = torch.zeros_like(parameter)
        with temporary_seed(int(rng.integers(2**63))), torch.enable_grad(), users_code(self.task):
            self.weights.prepare(whole, training=True)
            with count_steps(Steps()) as steps:
                for parts in steps.of(self._training_batches(probe.batches, indices)):
                    share = sum(size for size, _ in parts) / len(indices)
                    self._add_gradients(probe.objective, parts, share)
        return arrays_of([parameter.grad for parameter in self._parameters])

    def _checked(self, whole: Tensors) -> Tensors:
        return self.weights.checked(whole, self.plan.task.name)

    def _measure(self, weights: Tensors, part: str, indices: Indices) -> dict[str, float]:
        over_all = self.metrics.over_all
        needed = {name: over_all[name] for name in MEASURES if name in over_all}
        return self.measure(needed, weights, part, indices)

    def _measure_all(self, weights: Tensors, part: str, indices: Indices) -> dict[str, float]:
        metrics = self.measure(self.metrics.over_all, weights, part, indices)
        self.weights.check_frozen()
        return metrics

    def _apply(self, function: OfBatch, whole: Tensors, part: str, indices: Indices) -> list[Any]:
        probe = self.prepared(part, training=False)
        results = []
        with temporary_seed(self.plan.seed), torch.no_grad(), count_steps(Steps()) as steps:
            self.weights.prepare(self._checked(whole), training=False)
            self.weights.evaluated = None  # the function may change the model
            for size, batch in steps.of(probe.batches.of(indices, probe.size)):
                with probe.objective.forward_pass(size):
                    result = function(self.model, self.task.preprocess(batch.x), batch.y)
                results.append(map_structure(_as_array, result))
        return results

    def _collect(self, weights: Tensors, scores: ScoreCollector) -> None:
        self.measure({"scores": scores}, weights, "test", self._test_indices)

    @explain_gpu_errors()
    def measure(
        self, over_all: Mapping[str, Any], weights: Tensors, part: str, indices: Indices
    ) -> dict[str, float]:
        """Returns the loss, the metrics of a batch, and these metrics over all examples."""
        use_one_core()
        probe = self.prepared(part, training=False)
        meter = MetricMeter(probe.objective, over_all)
        with temporary_seed(self.plan.seed), torch.no_grad(), users_code(self.task):
            if weights is not self.weights.evaluated:  # by client, a model is measured many times
                self.weights.prepare(weights, training=False)
            with count_steps(Steps()) as steps:
                if probe.size == 1 and over_all and all(map(can_be_joined, over_all.values())):
                    for single in steps.of(
                        self._per_example_results(over_all, weights, probe, indices)
                    ):
                        meter.join(single)
                else:
                    for size, result in steps.of(self._evaluate_batches(probe, indices)):
                        meter.add(size, result)
            return meter.values()

    def _per_example_results(
        self, over_all: Mapping[str, Any], weights: Tensors, probe: TaskProbe, indices: Indices
    ) -> Iterator[MetricMeter]:
        """Yields the result of each example. An interval measures many parts of the examples, and
        a whole scan takes too long to predict again for each part.
        """
        if (sha256 := tensors_sha256(weights)) != self._singles[0]:
            self._singles = sha256, {}
        _, known = self._singles
        for one in batches_of(indices, size=1):
            key = probe.batches.part, int(one[0]), *over_all
            if key not in known:
                meter = MetricMeter(probe.objective, over_all)
                with temporary_seed(self.plan.seed + int(one[0])):
                    meter.add(*next(self._evaluate_batches(probe, one)))
                known[key] = meter
            yield known[key]

    def _evaluate_batches(
        self, probe: TaskProbe, indices: Indices
    ) -> Iterator[tuple[int, StepResult]]:
        """Yields the size and the result of each batch of an evaluation."""
        drops_last = (probe.batches.source.loader or loading_of(self.task)).drop_last
        for size, batch in probe.batches.of(indices, probe.size):
            try:
                result = probe.objective.result(batch, size)
            except RuntimeError:
                if not (drops_last and size < probe.size < len(indices)):
                    raise
                return  # the model takes only whole batches
            yield size, result

    @explain_gpu_errors()
    def confusion(self, weights: Tensors) -> NDArray[np.int64] | None:
        """Returns the confusion matrix of a version, as ``confusion_matrix.confusion`` does."""
        true, predicted = [], []
        with on_one_core(), temporary_seed(self.plan.seed), torch.no_grad():
            probe = self.prepared("test", training=False)
            if probe.objective.resolved.outputs_kind not in ("classes", "class_probabilities"):
                return None
            self.weights.prepare(self._checked(self._whole_of(weights)), training=False)
            # The labels are those of the batch, because a collate may sort its items.
            for _, result in self._evaluate_batches(probe, self._test_indices):
                batch, outputs = result.batch, result.outputs
                if not (isinstance(batch.y, torch.Tensor) and isinstance(outputs, torch.Tensor)):
                    return None
                labels = labels_of(view_of(batch.y).copy())
                if labels is None or outputs.ndim != 2 or len(labels) != len(outputs):
                    return None
                true.append(labels)
                predicted.append(view_of(outputs.argmax(1)))
        pairs = np.concatenate(true), np.concatenate(predicted)
        return confusion_counts(*pairs, outputs.shape[1], probe.objective.resolved.ignored)


def _as_array(value: Any) -> Any:
    return view_of(value).copy() if isinstance(value, torch.Tensor) else value


def _check_algorithm(plan: Plan, algorithm: Algorithm) -> None:
    """Raises: UserError if the algorithm names its engines, and PyTorch is not among them."""
    if algorithm.engines is not Algorithm.engines and "torch" not in algorithm.engines:
        raise UserError(
            f"the algorithm {plan.training.algorithm!r} is for {' and '.join(algorithm.engines)}, "
            "but this task trains on PyTorch. If its code works with PyTorch's tensors, add "
            "'torch' to its engines."
        )
