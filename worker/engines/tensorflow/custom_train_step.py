"""Trains with a model's own ``train_step``, which Keras calls once for each batch.

A training with ``train_step`` is slower than the compiled loop, because each call costs about a
millisecond. The order of examples, the seeds and the sent weights are the same as in
``TensorFlowTrainer``.
If ``model()`` compiles the model, the model keeps its optimizers, even if there are several. A
model that is not compiled gets the plan's optimizer. The state of optimizers is new in each turn.
The model's own ``test_step`` is used in evaluations.
"""

import logging
from functools import cached_property
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from fluffle.base.logs import WarnOnce
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.worker.data.nested_arrays import targets_or_none
from fluffle.worker.engines.tensorflow.epochs import order_of
from fluffle.worker.engines.tensorflow.gpu import Gpu
from fluffle.worker.engines.tensorflow.graph_function import graph_function
from fluffle.worker.engines.tensorflow.optimizers import KerasOptimizer
from fluffle.worker.engines.tensorflow.trainer import TensorFlowTrainer
from fluffle.worker.keras_internals import trainable_when_built
from fluffle.worker.tasks.keras.losses import compile_model
from fluffle.worker.tasks.task import StreamedTask
from fluffle.worker.training.interface import Job, TrainingResult
from fluffle.worker.training.keras.building import BUILDING, floats
from fluffle.worker.training.keras.optimizers import make_keras_optimizer
from fluffle.worker.training.keras.variables import overrides_method
from fluffle.worker.training.model_trainer import batches_of
from fluffle.worker.training.progress import Steps, count_steps
from fluffle.worker.training.seeds import Purpose
from fluffle.worker.type_aliases import Graph, Nested, Tensor, Variable

_log = logging.getLogger(__name__)
_say = WarnOnce(_log, logging.INFO)
NO_STREAM = "a model with its own train_step() or test_step() cannot train on a StreamedTask"


class OwnStepTrainer(TensorFlowTrainer):
    """Trains and evaluates a model by calling the model's own ``train_step`` or ``test_step``."""

    adopts_plans = False

    def __init__(self, plan: Plan, gpu: Gpu | None = None) -> None:
        """Raises: UserError if the plan has settings that a model's own ``train_step`` would
        ignore.
        """
        super().__init__(plan, gpu)
        self._steps_itself = overrides_method(self._model, "train_step")
        if isinstance(self.task, StreamedTask):
            raise UserError(NO_STREAM)
        if self._steps_itself:
            what = plan.training.algorithm or ("the strategy" if plan.asks else None)
            if what or plan.training.proximal_mu:
                raise UserError(
                    f"{what or 'proximal_mu'} changes the gradients, but the model's own "
                    "train_step() computes them. Remove this setting, or the model's own "
                    "train_step()."
                )
            schedules = ("local_schedule", "version_schedule")
            for key in ("steps", "micro_batch_size", "optimizer_state", *schedules):
                if getattr(plan.training, key) not in (None, "reset"):
                    raise UserError(
                        f"training.{key} cannot be used with a model's own train_step(). Remove "
                        "this key."
                    )
            _say(
                f"{type(self._model).__name__}.train_step() is called once for each batch, which "
                "is slower than Fluffle's compiled training loop"
            )

    def _measure(self, weights: Tensor, part: str, indices: NDArray[np.int32]) -> dict[str, float]:
        if not overrides_method(self._model, "test_step"):
            return super()._measure(weights, part, indices)
        self._assign(weights)
        self._model.reset_metrics()
        examples = self._examples(part, trains=False)
        logs = dict[str, Any]()
        with count_steps(Steps()) as steps:
            for batch in steps.of(batches_of(indices, self._whole)):
                logs = self._test_step(self._data(examples.take(examples.select(batch))[:2]))
        return floats(logs)

    def _train(self, whole: Tensors, job: Job, purpose: Purpose) -> TrainingResult:
        if not self._steps_itself:
            return super()._train(whole, job, purpose)
        weights = self._checked(whole)
        indices = self._indices_of(job.client)
        seeds = self._seeds(job, purpose)
        state = self._optimizer_state
        self._assign(weights, seeds[1:])
        for variable, value in state:
            variable.assign(value)
        examples = self._examples("dataset", trains=True)
        logs = dict[str, Any]()
        with count_steps(Steps()) as steps:
            for number in range(self._epochs(job)):
                order = order_of(indices, self._on_host(seeds[0]), number)
                self._model.reset_metrics()
                batches = batches_of(order, self._whole, self.plan.training.batch_size)
                for batch in steps.of(batches):
                    logs = self._train_step(self._data(examples.take(examples.select(batch))))
        found = floats(logs)
        self._check_inputs("dataset", indices, found)
        return TrainingResult(self._named([v.value for v in self._weights]), len(indices), found)

    def _data(self, batch: tuple[Nested, ...]) -> Nested:
        """Returns a batch in the form that ``fit`` passes to a step."""
        x, y, *weights = batch
        inputs = self.task.preprocess(x)
        return keras.utils.pack_x_y_sample_weight(inputs, targets_or_none(y), *weights)

    @cached_property
    def _train_step(self) -> Graph:
        return graph_function(self._model.train_step, reduce_retracing=True)

    @cached_property
    def _test_step(self) -> Graph:
        return graph_function(self._model.test_step, reduce_retracing=True)

    def _compile(self) -> None:
        """Compile the model if ``model()`` has not compiled it."""
        self._find_obstacle()
        if not self._model.compiled:
            compile_model(self.task, self._model, make_keras_optimizer(self.plan.training))
            self._model.jit_compile = False  # on a CPU, compiling takes longer than it saves

    @cached_property
    def _optimizer_state(self) -> list[tuple[Variable, Tensor]]:
        """Returns each variable of the model's optimizers with its start (``KerasOptimizer``)."""
        with BUILDING:
            examples = self._examples("dataset", trains=True)
            first = examples.take(examples.select(tf.range(self._whole or 1)))
            self._model.train_step(self._data(first))  # creates the optimizers' variables
            found: list[tuple[Variable, Tensor]] = []
            for optimizer in optimizers_of(self._model):
                fresh = type(optimizer).from_config(optimizer.get_config())
                starts = KerasOptimizer(fresh, trainable_when_built(optimizer)).starts
                found += zip(optimizer.variables, starts, strict=True)
            return found


def optimizers_of(model: keras.Model) -> list[keras.Optimizer]:
    """Returns the optimizers of a model, from ``compile`` or its attributes."""
    held = [*vars(model).values(), getattr(model, "optimizer", None)]
    unique = {id(o): o for o in held if isinstance(o, keras.optimizers.Optimizer)}
    return [o for o in unique.values() if o.built]
