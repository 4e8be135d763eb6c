"""The parts of a trainer that TensorFlow and JAX share: they build and check a Keras model."""

from __future__ import annotations

from abc import abstractmethod

from fluffle.schemas import Plan, Tensors
from fluffle.schemas.tensors import spec
from fluffle.worker.training.keras.building import new_model, seeded
from fluffle.worker.training.keras.local_state import fixed_batch, read_statistics
from fluffle.worker.training.keras.variables import (
    check_model,
    generators_of,
    parameters_of,
    payload,
)
from fluffle.worker.training.keras.weight_groups import check_travels, travel_of
from fluffle.worker.training.model_trainer import ModelTrainer


class KerasTrainer(ModelTrainer):
    """Trains and evaluates the Keras model of one plan."""

    def __init__(self, plan: Plan) -> None:
        """Raises: UserError for models and plans that cannot be trained."""
        super().__init__(plan)
        with seeded(plan.seed):
            self._model = model = new_model(self.task)
        self._travel = travel_of(plan.weights, model)
        self._compile()
        check_model(model)
        read_statistics(model)
        self._parameters = parameters_of(model)
        self._generators = generators_of(model)
        self._whole = fixed_batch(model, plan.training.batch_size)
        self._spec = spec(payload(model))
        check_travels(model, self._travel, self._copies)

    @abstractmethod
    def _compile(self) -> None:
        """Compile the model with the task's loss and metrics. Raises: UserError if the engine does
        not support the model.
        """

    def initial(self) -> Tensors:
        """Returns the weights of version 0, which depend only on the plan's seed."""
        if self._travel is not None:
            return self._travel.initial()
        with seeded(self.plan.seed):
            return payload(new_model(self.task))
