"""The parts of a trainer that TensorFlow and JAX share: they build and check a Keras model."""

from abc import abstractmethod
from collections.abc import Callable
from functools import partial
from operator import itemgetter
from typing import Any

import keras
import numpy as np

from fluffle.schemas import Plan, Tensors
from fluffle.schemas.tensors import model_groups, spec, spec_mismatch
from fluffle.worker.data.nested_arrays import map_structure
from fluffle.worker.metrics.binary_scores import ScoreCollector
from fluffle.worker.tasks.keras.losses import metrics_over_all
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.task import examples_of
from fluffle.worker.training.algorithms.base import OfBatch
from fluffle.worker.training.keras.building import seeded_model
from fluffle.worker.training.keras.dataset_metrics import Predicted, measure_over_all
from fluffle.worker.training.keras.local_state import fixed_batch, read_statistics
from fluffle.worker.training.keras.micro_batches import check_losses
from fluffle.worker.training.keras.variables import (
    check_model,
    generators_of,
    parameters_of,
    payload,
    spec_of,
    weights_of,
)
from fluffle.worker.training.keras.weight_groups import check_sent_size, named_paths, select_weights
from fluffle.worker.training.model_trainer import ModelTrainer, batches_of
from fluffle.worker.training.progress import Steps, count_steps
from fluffle.worker.type_aliases import Nested


class KerasTrainer(ModelTrainer):
    """Trains and evaluates the Keras model of one plan."""

    def __init__(self, plan: Plan) -> None:
        """Raises: UserError for models and plans that cannot be trained."""
        super().__init__(plan)
        build = partial(seeded_model, self.task, plan.seed)
        self._model = model = build()
        self._travel = select_weights(plan.weights, model, build)
        # Compiling replaces the metrics that model() has given to compile.
        self._over_all = metrics_over_all(self.task, model)
        self._compile()
        check_model(model)
        read_statistics(model)
        self._parameters = parameters_of(model)
        self._generators = generators_of(model)
        #: Each evaluation begins with these, because a layer may also draw outside a training.
        self._first_seeds = [np.array(generator.value) for generator in self._generators]
        self._whole = fixed_batch(model, plan.training.batch_size)
        self._micro = plan.training.micro_batch_size
        if self._micro:
            check_losses(model, self._whole)
        self._spec = spec_of(model)
        check_sent_size(model, self._travel, self._copies)

    @abstractmethod
    def _compile(self) -> None:
        """Compile the model with the task's loss and metrics. Raises: UserError if the engine does
        not support the model.
        """

    @abstractmethod
    def _predictor(self, weights: Any) -> Callable[[Nested], Predicted]:
        """Returns a function that applies these weights to the batches of one evaluation."""

    def _checked(self, whole: Tensors) -> Any:
        if (found := spec(model_groups(whole))) != self._spec:
            wrong = spec_mismatch(found, self._spec, named_paths(self._model))
            raise ValueError(
                f"these weights do not fit the model of {self.plan.task.name}: {wrong}"
            )
        return whole

    def _measure_all(self, weights: Any, part: str, indices: Indices) -> dict[str, float]:
        metrics = self._measure(weights, part, indices)
        if not self._over_all:
            return metrics
        batches = batches_of(indices, self._whole)
        predict = self._predictor(weights)
        return metrics | measure_over_all(
            self._over_all, self.task, self._model, part, batches, predict
        )

    def _collect(self, weights: Any, scores: ScoreCollector) -> None:
        batches = batches_of(self._test_indices, self._whole)
        predict = self._predictor(weights)
        measure_over_all({"scores": scores}, self.task, self._model, "test", batches, predict)

    def _apply(self, function: OfBatch, whole: Tensors, part: str, indices: Indices) -> list[Any]:
        examples = [map_structure(np.asarray, half) for half in examples_of(self.task, part)]
        # The variables keep their values, because JAX's trainers do not own them.
        values = [(variable, whole[name]) for name, variable in weights_of(self._model).items()]
        values += zip(self._generators, self._first_seeds, strict=True)
        results = []
        with keras.StatelessScope(values), count_steps(Steps()) as steps:
            for chosen in steps.of(batches_of(indices, self._whole)):
                arrays = (map_structure(itemgetter(chosen), half) for half in examples)
                x, y = (map_structure(keras.ops.convert_to_tensor, half) for half in arrays)
                results.append(
                    map_structure(np.asarray, function(self._model, self.task.preprocess(x), y))
                )
        return results

    def initial(self) -> Tensors:
        """Returns the weights of version 0, which depend only on the plan's seed."""
        if self._travel is not None:
            return self._travel.initial()
        return payload(seeded_model(self.task, self.plan.seed))
