"""Runs the training and the evaluation of an ``ArrayTask``."""

import inspect
import logging
import math
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

import numpy as np

from fluffle.base.global_random import has_torch
from fluffle.base.input_files import reading_for_task
from fluffle.base.logs import WarnOnce
from fluffle.base.signatures import signature_of
from fluffle.plugins.attributes import ValueWatch
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.tables.training import TrainingTable
from fluffle.schemas.tensors import (
    DTYPES,
    Array,
    Spec,
    copy_tensors,
    first_non_finite,
    is_float,
    model_groups,
    spec,
    spec_mismatch,
)
from fluffle.schemas.weights.extras import checked_extras, extras_in
from fluffle.schemas.wire.field_types import is_site
from fluffle.worker.checks.missing_values import check_finite
from fluffle.worker.data.nested_arrays import count_examples
from fluffle.worker.engines.arrays.seeding import Seeding
from fluffle.worker.engines.arrays.torch_eval_mode import refusing_training_mode
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.earlier import users_arguments
from fluffle.worker.tasks.named_arrays import (
    arrays_to_tensors,
    as_tensor,
    bits_of,
    copied_arrays,
    own_arrays,
    own_name,
    taken_arrays,
    tensor_name,
)
from fluffle.worker.tasks.per_client_metrics import ByClient, Indices
from fluffle.worker.tasks.registry import load_task, users_code
from fluffle.worker.tasks.running_statistics import (
    named_statistics,
    stated_statistics,
    statistics_in,
)
from fluffle.worker.tasks.task import examples_of
from fluffle.worker.tasks.training_keys import TrainingKeys
from fluffle.worker.training.interface import ALL, Job, LocalTrainer, Scope, TrainingResult
from fluffle.worker.training.message_size import check_message_size
from fluffle.worker.training.seeds import RandomStreams

_log = logging.getLogger(__name__)

#: The prefix of the task's own arrays in a client's state.
_OWN = "own"
_BEGINNING = threading.Lock()
#: The reason why an ArrayTask cannot have simulated stragglers.
NO_STRAGGLERS = (
    "stragglers train fewer epochs, but Fluffle cannot shorten the training loop of an ArrayTask"
)


@dataclass(frozen=True)
class _Shared:
    """What the trainers of one task and run share."""

    keys: TrainingKeys
    seeding: Seeding
    attributes: ValueWatch
    warn: WarnOnce = field(default_factory=lambda: WarnOnce(_log, in_scripts=True))


def begin_run(task: ArrayTask, training: TrainingTable) -> _Shared:
    """Give the task the settings of a new run. The runs of a sweep may share one task."""
    arguments = accepted_arguments(task.train, epochs=training.epochs).keys() - _own_defaults(task)
    optional = arguments & _with_defaults(task)
    if "epochs" in optional - users_arguments(optional):
        _log.info(
            f"Fluffle sets the argument epochs of {type(task).__name__}.train (training.epochs)."
        )
    keys = TrainingKeys(training, arguments)
    shared = _Shared(keys, Seeding(task), ValueWatch(task))
    vars(task)["_of_run"] = shared
    task.training = keys.outside_turns
    return shared


class ArrayTrainer(LocalTrainer):
    """Trains and evaluates with the code of an ``ArrayTask``. Each thread has its own trainer."""

    def __init__(self, plan: Plan) -> None:
        """Raises: UserError if the experiment has a setting that only the task's own code could
        apply.
        """
        self._plan = plan
        task = load_task(plan)
        assert isinstance(task, ArrayTask)
        self._task = task
        with _BEGINNING:
            shared: _Shared | None = vars(task).get("_of_run")
            if shared is None or dict(shared.keys.table) != dict(plan.training):
                shared = begin_run(task, plan.training)
        self._shared = shared
        if plan.asks is not None or plan.training.algorithm or plan.training.proximal_mu:
            what = plan.training.algorithm or ("the strategy" if plan.asks else "proximal_mu")
            raise UserError(
                f"{what} changes how a client trains, but an ArrayTask trains with its own code. "
                "Remove this setting, and write the same change into train()."
            )
        if plan.weights is not None:
            raise UserError(
                "[weights] does not work with an ArrayTask, because the task itself decides what "
                "it sends"
            )
        with Seeding(task).calling("weights", lambda: plan.seed), users_code(task):
            arrays = copied_arrays(_named(task.empty_weights()), "weights()")
        #: The dtype and shape of each array, by the task's own name.
        self._spec = spec(arrays)
        stated = stated_statistics(arrays, task.running_statistics)
        self._statistics = named_statistics(arrays) | stated
        check_message_size(
            {tensor_name("trainable", key): found for key, found in self._spec.items()}
        )

    def initial(self) -> Tensors:
        """Returns the weights of version 0."""
        return first_weights(self._task, self._plan.seed)

    def train(
        self, base: Tensors, job: Job, stop: Callable[[], bool] | None = None
    ) -> TrainingResult:
        """As ``LocalTrainer.train``, but ``stop`` has no effect on the task's own loop.

        Raises: UserError if the task returns something invalid.
        """
        streams = job.streams(self._plan.seed)
        # The aggregator knows the seed, so it must not decide the random numbers of a site.
        seed = None if is_site(job.client) else lambda: _seed_of(streams)
        with self._shared.seeding.calling("train", seed), self._shared.keys.turn(job.version):
            return self._train(base, job)

    def _train(self, base: Tensors, job: Job) -> TrainingResult:
        started = time.perf_counter()
        rng = job.streams(self._plan.seed).generator("task")
        wanted = self._spec if job.submodel is None else spec(own_arrays(model_groups(base)))
        given = self._to_task_arrays(base, wanted), job.client, rng, _own_state(job.state)
        wants = self._optional_arguments(base, job)
        # The examples of a dataset() are compared by their values.
        has_own_files = type(self._task).dataset is ArrayTask.dataset
        with users_code(self._task), reading_for_task() if has_own_files else nullcontext():
            made: Any = self._task.train(*given, **wants)
        if not isinstance(made, tuple) or len(made) not in (4, 5):
            raise UserError("train() must return (weights, examples, metrics, state)")
        local, examples, metrics, after, *sent = made
        local = dict(local) if isinstance(local, Mapping) else local
        del made, given  # so ``taken_arrays`` sees which arrays the task still has
        if not (isinstance(examples, int | np.integer) and examples > 0):
            raise UserError(f"train() returned {examples!r} as the number of examples")
        if after and not self._plan.keeps_state:
            raise UserError(
                "train() returned a state. To keep this state, set training.keep_state = true."
            )
        self._shared.attributes.see_use()
        trained = TrainingResult(
            self._checked(local, base, wanted),
            int(examples),
            numeric_metrics(metrics, "train()"),
            time.perf_counter() - started,
            extra=checked_extras(sent[0], "train() returned as its fifth value") if sent else {},
            state=_kept_state(after or {}),
            own_state=self._shared.attributes.changed,
        )
        if not has_own_files:
            self._check_examples(job.client, trained)
        return trained

    def _check_examples(self, client: str, trained: TrainingResult) -> None:
        """Raises: UserError if neither the result nor the client's examples are finite."""
        # The weights are searched here only without a loss, because this takes time in each turn.
        loss = trained.metrics.get("loss")
        if not first_non_finite(trained.tensors) if loss is None else math.isfinite(loss):
            return
        try:
            count = count_examples(examples_of(self._task, "dataset").y)
            indices = np.arange(count, dtype=np.int32)[self._task.client_indices(client)]
        except UserError, IndexError:  # the task keeps its examples to itself
            return
        check_finite(self._task, "dataset", indices)

    def _optional_arguments(self, base: Tensors, job: Job) -> dict[str, Any]:
        """Returns the optional arguments that the task's ``train`` has. Raises: UserError if it
        lacks one that this turn needs.
        """
        extras = copy_tensors(extras_in(base))
        epochs = job.epochs or self._plan.training.epochs
        arguments = accepted_arguments(
            self._task.train, version=job.version, extras=extras, steps=job.steps, epochs=epochs
        )
        orders = {"extras": extras, "steps": job.steps, "epochs": self._plan.extras and job.epochs}
        for name in _own_defaults(self._task) & orders.keys():
            if not orders[name]:
                del arguments[name]
        for name in users_arguments(_with_defaults(self._task)):
            arguments.pop(name, None)
        needed = {
            "extras": extras,
            "steps": job.steps,
            "epochs": epochs != self._plan.training.epochs,
        }
        missing = [name for name, is_set in needed.items() if is_set and name not in arguments]
        if missing and self._plan.extras:
            raise UserError(
                f"the strategy sends {missing[0]}, but train() has no argument {missing[0]}. Add "
                "this argument, and use it."
            )
        if "epochs" in missing:
            raise UserError(NO_STRAGGLERS)
        return arguments

    def evaluate(self, weights: Tensors, scope: Scope = ALL) -> tuple[dict[str, float], int]:
        """Returns the task's metrics on test examples, and the number of these examples. The
        number is 0 if the task has no method ``test``.
        """

        def kept(client: str) -> Tensors | None:
            # A site has only its own state.
            return _own_state(scope.state if scope.state_of is None else scope.state_of(client))

        wants = accepted_arguments(self._task.evaluate, version=scope.version, state_of=kept)
        if scope.test_indices is not None:
            wants |= accepted_arguments(self._task.evaluate, test_indices=scope.test_indices)
            if "test_indices" not in wants:
                raise UserError("the task's evaluate() has no argument test_indices=slice(None)")
        streams = RandomStreams(self._plan.seed, "", 0, scope.version)
        seed = None if scope.at_site else lambda: _seed_of(streams)
        metrics = evaluated(self._task, self._shared, self._to_task_arrays(weights), wants, seed)
        decides = {name: value for name, value in metrics.items() if name.startswith(VALIDATION)}
        if decides and not scope.test:
            return decides, 0
        if type(self._task).test is ArrayTask.test:
            return metrics, 0
        return metrics, len(self._test_targets())

    def evaluate_clients(self, weights: Tensors, version: int) -> dict[int, dict[str, float]]:
        """Returns each client's metrics on its own test examples. Without these examples, or if
        ``evaluate`` has no argument ``test_indices``, the result is empty.
        """
        task = self._task
        if (
            not accepted_arguments(task.evaluate, test_indices=None)
            or task.partition.kind != "natural"
        ):
            return {}
        if (owners := task.test_owners()) is None:
            return {}

        def measure(indices: Indices) -> dict[str, float]:
            try:
                metrics, _ = self.evaluate(weights, Scope(version, test_indices=indices))
            except UserError as error:  # a metric may need classes that this client lacks
                self._shared.warn(f"A client cannot be measured on its test examples: {error}")
                return {}
            return {name: one for name, one in metrics.items() if not name.startswith(VALIDATION)}

        return ByClient(task, np.arange(len(owners), dtype=np.int32)).of_each(measure)

    def scores(self, weights: Tensors, scope: Scope) -> tuple[Array, Array]:
        """As ``ScoringTrainer.scores``, from the task's ``test_scores``."""
        with self._shared.seeding.calling("evaluate", None), users_code(self._task):
            given = self._task.test_scores(self._to_task_arrays(weights))
            scores = np.asarray(given, np.float64).ravel()
        y = np.asarray(self._test_targets()).ravel()
        if len(scores) != len(y):
            raise UserError(f"test_scores() returned {len(scores)} values for {len(y)} targets")
        if not np.isin(y, (0, 1)).all():
            raise UserError("test() has other targets than 0 and 1")
        return scores, y == 1

    def _test_targets(self) -> Any:
        held_out = self._task.test()  # may be a pair (x, y)
        return held_out.y if hasattr(held_out, "y") else held_out[1]

    def _to_task_arrays(self, tensors: Tensors, wanted: Spec | None = None) -> dict[str, Any]:
        """Returns copies of these weights under the names that the task uses. Raises: ValueError if
        the weights do not fit the task's model.
        """
        arrays = own_arrays(model_groups(tensors))
        wanted = self._spec if wanted is None else wanted
        if wrong := spec_mismatch(spec(arrays), wanted):
            raise ValueError(f"these weights do not fit {self._plan.task.name}: {wrong}")
        return {key: np.array(arrays[key]) for key in self._spec if key in wanted}

    def _checked(self, local: dict[str, Any], base: Tensors, wanted: Spec) -> Tensors:
        """Returns the trained arrays with the names that they have in ``base``. So version 0
        decides which arrays are trainable, whichever process or release has made it.
        """
        arrays = taken_arrays(local, "the weights that train() returned")
        if spec(arrays) != wanted:
            if unknown := arrays.keys() - wanted.keys():
                is_whole = wanted is self._spec
                lacks = "weights() does not" if is_whole else "the turn's submodel lacks it"
                raise UserError(f"train() returned {sorted(unknown)[0]!r}, but {lacks}")
            arrays = {key: self._as_declared(key, arrays, wanted) for key in wanted}
        found = {}
        for name in model_groups(base):
            key = own_name(name)
            found[name] = as_tensor(name, arrays[key])
            if key in self._statistics and name.startswith("trainable/"):
                self._shared.warn(
                    "This run began with running statistics among its trainable weights, so their "
                    "variances can become negative. Start a new run."
                )
            if bits_of(name) and not np.array_equal(found[name], base[name]):
                self._shared.warn(
                    f"train() changes {key!r}, but arrays with infinities or numbers beyond "
                    "±1e30 are not averaged, so each version takes it from one client. Use smaller "
                    "numbers, such as -1e9."
                )
        return found

    def _as_declared(self, key: str, arrays: Tensors, wanted: Spec) -> Array:
        """Returns a trained array with the dtype that it has in ``weights()``."""
        if key not in arrays:
            raise UserError(f"train() did not return {key!r}, but weights() does")
        array = arrays[key]
        dtype, shape = wanted[key]
        are_floats = is_float(array) and "float" in dtype
        if array.shape != shape or not (
            are_floats or np.can_cast(array.dtype, DTYPES[dtype], "same_kind")
        ):
            source = "weights() returns" if wanted is self._spec else "the turn's submodel has"
            raise UserError(
                f"train() returned {key!r} as {array.dtype}{list(array.shape)}, but {source} "
                f"{dtype}{list(shape)}"
            )
        return array.astype(DTYPES[dtype], copy=False)


def evaluated(
    task: ArrayTask,
    shared: _Shared,
    arrays: dict[str, Any],
    wants: Mapping[str, Any],
    seed: Callable[[], int] | None,
) -> dict[str, float]:
    """Returns the metrics of the task's ``evaluate``. Raises: UserError if it fails.

    arrays: copies of the weights. wants: the optional arguments of ``evaluate``.
    """
    mode: AbstractContextManager[None] = nullcontext()
    if task.corrects_mode and has_torch():
        mode = refusing_training_mode(bool(task.running_statistics or statistics_in(arrays)))
    with shared.seeding.calling("evaluate", seed), users_code(task), mode:
        return numeric_metrics(task.evaluate(arrays, **wants), "evaluate()")


def first_weights(task: ArrayTask, seed: int) -> Tensors:
    """Returns version 0 of a task. Raises: UserError if an array cannot be sent."""
    with Seeding(task).calling("weights", lambda: seed), users_code(task):
        return arrays_to_tensors(_named(task.weights()), task.running_statistics)


def _named(weights: Any) -> Any:
    """``weights()`` may number its arrays. The other methods get these numbers as texts."""
    if not isinstance(weights, Mapping):
        return weights
    return {str(key) if isinstance(key, int) else key: array for key, array in weights.items()}


def _seed_of(streams: RandomStreams) -> int:
    return int(streams.seeds("global", 1)[0, 0]) % 2**32


def accepted_arguments(method: Callable[..., Any], **optional: Any) -> dict[str, Any]:
    """Returns the keyword arguments in ``optional`` that this method of a task accepts."""
    known = _parameters_of(getattr(method, "__func__", method))
    return {name: value for name, value in optional.items() if name in known}


def _with_defaults(task: ArrayTask) -> set[str]:
    """Returns the arguments of ``train`` that a call may leave out."""
    known = _parameters_of(getattr(task.train, "__func__", task.train))
    return {name for name, one in known.items() if one.default is not one.empty}


def _own_defaults(task: ArrayTask) -> set[str]:
    """Returns the arguments of ``train`` that have a value of their own, such as ``steps=10``."""
    known = _parameters_of(getattr(task.train, "__func__", task.train))
    return {name for name in _with_defaults(task) if known[name].default is not None}


@lru_cache(maxsize=4)  # a signature takes longer than a small update's arithmetic
def _parameters_of(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    return signature_of(function).parameters


def _own_state(state: Tensors | None) -> Tensors | None:
    """Returns a copy of the task's part of a client's state, with the names that the task uses."""
    if state is None:
        return None
    return {own_name(k): a.copy() for k, a in state.items() if k.startswith(f"{_OWN}/")}


def _kept_state(own: Mapping[str, Any]) -> Tensors:
    """Reverses ``_own_state``. Raises: UserError if a value is not an array."""
    arrays = copied_arrays(own, "the state that train() returned")
    return {tensor_name(_OWN, key): array for key, array in arrays.items()}


def numeric_metrics(metrics: Mapping[str, Any], where: str) -> dict[str, float]:
    """Returns the metrics as numbers."""
    try:
        return {str(name): float(value) for name, value in metrics.items()}
    except AttributeError, TypeError, ValueError:
        raise UserError(f"{where} must return its metrics as a dict of numbers") from None
