"""Runs the training of an ``ArrayTask``, and converts its arrays for messages."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Collection, Mapping
from typing import Any

import numpy as np

from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.tensors import DTYPES, NAME, dtype_name, misfit, model_groups, spec
from fluffle.worker.tasks.arrays import ArrayTask
from fluffle.worker.tasks.registry import load_task, trying
from fluffle.worker.tasks.shared_model import using_model_of
from fluffle.worker.training.interface import ALL, Job, Scope, TrainingResult
from fluffle.worker.training.message_size import check_fits

#: The prefix of the task's own arrays in a client's state.
_OWN = "own/"
#: The reason why an ArrayTask cannot have simulated stragglers.
NO_STRAGGLERS = (
    "stragglers train fewer epochs, but Fluffle cannot shorten the training loop of an ArrayTask"
)


class ArrayTrainer:
    """Trains and evaluates with the code of an ``ArrayTask``. Each thread has its own trainer."""

    def __init__(self, plan: Plan) -> None:
        """Raises: UserError if the experiment has a setting that only the task's own code could
        apply.
        """
        self._plan = plan
        task = load_task(plan)
        assert isinstance(task, ArrayTask)
        self._task = task
        task.training = plan.training
        if plan.asks is not None or plan.training.algorithm or plan.training.proximal_mu:
            what = plan.training.algorithm or ("the strategy" if plan.asks else "proximal_mu")
            raise UserError(
                f"{what} changes how a client trains, but an ArrayTask trains with its own code. "
                "Remove this setting, and write the same change into train()."
            )
        if plan.weights is not None:
            raise UserError(
                "[weights] works only with Keras models, because an ArrayTask itself decides what "
                "it sends"
            )
        with using_model_of(task):
            self._spec = spec(travelling(trying(task, task.empty_weights), task.running_statistics))
        check_fits(self._spec)

    def initial(self) -> Tensors:
        """Returns the weights of version 0."""
        with using_model_of(self._task):
            return travelling(trying(self._task, self._task.weights), self._task.running_statistics)

    def train(
        self, base: Tensors, job: Job, stop: Callable[[], bool] | None = None
    ) -> TrainingResult:
        """As ``LocalTrainer.train``, but ``stop`` has no effect on the task's own loop.

        Raises: UserError if the task returns something invalid.
        """
        with using_model_of(self._task):
            return self._train(base, job)

    def _train(self, base: Tensors, job: Job) -> TrainingResult:
        """The result has copies of the task's arrays, because these may be views of a model that
        the next training changes.
        """
        started = time.perf_counter()
        if job.epochs not in (None, self._plan.training.epochs):
            raise UserError(NO_STRAGGLERS)
        rng = job.streams(self._plan.seed).generator("task")
        given = self._own(base), job.client, rng, _own_state(job.state)
        wants = accepted(self._task.train, version=job.version)
        made: Any = trying(self._task, lambda: self._task.train(*given, **wants))
        if not isinstance(made, tuple) or len(made) != 4:
            raise UserError("train() must return (weights, examples, metrics, state)")
        local, examples, metrics, after = made
        if not (isinstance(examples, int | np.integer) and examples > 0):
            raise UserError(f"train() returned {examples!r} as the number of examples")
        if after and not self._plan.keeps_state:
            raise UserError(
                "train() returned a state. To keep this state, set training.keep_state = true."
            )
        return TrainingResult(
            self._checked(local),
            int(examples),
            numbers(metrics, "train()"),
            time.perf_counter() - started,
            state={_OWN + key: np.asarray(array).copy() for key, array in (after or {}).items()},
        )

    def evaluate(self, weights: Tensors, scope: Scope = ALL) -> tuple[dict[str, float], int]:
        """Returns the task's metrics on test examples, and the number of these examples. The
        number is 0 if the task has no method ``test``.
        """
        own = self._own(weights)

        def kept(client: str) -> Tensors | None:
            # A site has only its own state.
            return _own_state(scope.state if scope.state_of is None else scope.state_of(client))

        wants = accepted(self._task.evaluate, version=scope.version, state_of=kept)
        with using_model_of(self._task):
            measured = trying(self._task, lambda: self._task.evaluate(own, **wants))
            metrics = numbers(measured, "evaluate()")
        decides = {name: value for name, value in metrics.items() if name.startswith(VALIDATION)}
        if decides and not scope.test:
            return decides, 0
        says = type(self._task).test is not ArrayTask.test
        return metrics, len(self._task.test().y) if says else 0

    def _own(self, tensors: Tensors) -> dict[str, Any]:
        """Returns copies of these weights under the names that the task uses. Raises: ValueError if
        the weights do not fit the task's model.
        """
        if wrong := misfit(spec(model_groups(tensors)), self._spec):
            raise ValueError(f"these weights do not fit {self._plan.task.name}: {wrong}")
        return {name.partition("/")[2]: np.array(tensors[name]) for name in self._spec}

    def _checked(self, local: Mapping[str, Any]) -> Tensors:
        found = {}
        for name, (dtype, shape) in self._spec.items():
            key = name.partition("/")[2]
            if key not in local:
                raise UserError(f"train() did not return {key!r}, but weights() does")
            array = np.asarray(local[key])
            if array.shape != shape or not np.can_cast(array.dtype, DTYPES[dtype], "same_kind"):
                raise UserError(
                    f"train() returned {key!r} as {array.dtype}{list(array.shape)}, but weights() "
                    f"returns {dtype}{list(shape)}"
                )
            found[name] = array.astype(DTYPES[dtype])
        if unknown := local.keys() - {name.partition("/")[2] for name in found}:
            raise UserError(f"train() returned {sorted(unknown)[0]!r}, but weights() does not")
        return found


def accepted(method: Callable[..., Any], **optional: Any) -> dict[str, Any]:
    """Returns the keyword arguments in ``optional`` that this method of a task accepts."""
    known = inspect.signature(method).parameters
    return {name: value for name, value in optional.items() if name in known}


def _own_state(state: Tensors | None) -> Tensors | None:
    """Returns a copy of the task's part of a client's state, with the names that the task uses."""
    if state is None:
        return None
    return {k.removeprefix(_OWN): a.copy() for k, a in state.items() if k.startswith(_OWN)}


def travelling(weights: Mapping[str, Any], statistics: Collection[str] = ()) -> Tensors:
    """Returns a task's arrays with the names that they have in messages. Raises: UserError if an
    array cannot be sent.

    statistics: see ``ArrayTask.running_statistics``.
    """
    if not isinstance(weights, Mapping) or not weights:
        raise UserError("weights() must return a dict of arrays")
    found: Tensors = {}
    for key, value in weights.items():
        array = np.array(value)
        trained = array.dtype.kind == "f" and key not in statistics
        group = "trainable" if trained else "non_trainable"
        if not NAME.fullmatch(f"{group}/{key}"):
            raise UserError(
                f"weights() returns the name {key!r}, but names may have only letters, digits, _, "
                ". and -, and at most 100 characters."
            )
        if dtype_name(array) not in DTYPES:
            raise UserError(
                f"weights() returns {key!r} as {array.dtype}, but arrays must be "
                f"{', '.join(DTYPES)}."
            )
        found[f"{group}/{key}"] = array
    if not any(name.startswith("trainable/") for name in found):
        raise UserError("weights() has no floating-point array, so there is nothing to learn")
    return found


def numbers(metrics: Mapping[str, Any], where: str) -> dict[str, float]:
    """Returns the metrics as numbers. Raises: UserError."""
    try:
        return {str(name): float(value) for name, value in metrics.items()}
    except (AttributeError, TypeError, ValueError):
        raise UserError(f"{where} must return its metrics as a dict of numbers") from None
