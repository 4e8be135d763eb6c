"""Trains clients on JAX. Clients with the same base and shape are lanes of one compiled program.

The result of a client depends only on (base, seed, client, turn, epochs) and on the program's
number of lanes, not on the other clients. If the training uses no random numbers, JAX and
TensorFlow give the same result up to float32 rounding. But the two engines use different generators
for the order of examples and for dropout.
"""

import dataclasses
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any

import jax
import jax.numpy as jnp
import keras
import numpy as np

from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.tables.devices import DevicesTable
from fluffle.schemas.tensors import group, named
from fluffle.worker.data.nested_arrays import count_examples, map_structure, targets_or_none
from fluffle.worker.engines.jax.algorithm_calls import Kind, call_per_lane
from fluffle.worker.engines.jax.examples import JaxExamples
from fluffle.worker.engines.jax.program import Program
from fluffle.worker.engines.jax.program_cache import ProgramCache
from fluffle.worker.engines.jax.random_inputs import RandomInputs
from fluffle.worker.engines.jax.step_layout import (
    Indices,
    Shape,
    StepLayout,
    layout,
    round_up_steps,
    shape_of,
    truncate_layout,
)
from fluffle.worker.engines.jax.support_checks import (
    check_algorithm,
    check_plan,
    check_supported,
    check_task,
    convolves_on_cpu,
    decides_alone,
    default_lanes,
)
from fluffle.worker.tasks.keras.losses import compile_model
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.tasks.usable_client import first_usable_client
from fluffle.worker.training.algorithms.base import Algorithm, Given, Turn, TurnOf
from fluffle.worker.training.algorithms.registry import algorithms_code
from fluffle.worker.training.interface import Job, TrainingResult
from fluffle.worker.training.keras.building import BUILDING, floats
from fluffle.worker.training.keras.dataset_metrics import Predicted, outputs_of
from fluffle.worker.training.keras.local_state import recurrent_states
from fluffle.worker.training.keras.trainer import KerasTrainer
from fluffle.worker.training.keras.variables import non_trainable_of
from fluffle.worker.training.model_trainer import EVALUATION_BATCH
from fluffle.worker.training.seeds import Purpose, RandomStreams, optimizer_group
from fluffle.worker.type_aliases import Nested

#: How many clients are compared to find out whether all clients are equal.
_COMPARED = 50


class JaxTrainer(KerasTrainer):
    """A trainer on JAX. Each process has one such trainer, and all threads share its compiled
    programs.
    """

    def __init__(self, plan: Plan, room: int | None = None) -> None:
        """room: as for ``JaxExamples``.

        Raises: UserError if the JAX engine does not support the plan.
        """
        check_plan(plan)
        check_task(load_task(plan))
        super().__init__(plan)
        check_algorithm(plan, self._algorithm)
        values = non_trainable_of(self._model)
        carried = recurrent_states(self._model)
        self._values = len(values)
        self._others = [*values, *self._generators, *carried]
        self._carried = [np.zeros(v.shape, v.dtype) for v in carried]
        own_loss = type(self._algorithm).loss is not Algorithm.loss
        may_pad = self._whole is None and not (own_loss or self._micro)
        self._padded = may_pad and decides_alone(self.task, self._model)
        dtypes = [v.dtype for v in self._generators]
        self._drawing = RandomInputs(plan.training, dtypes, self._whole, self._padded)
        self._examples = JaxExamples(self.task, room)
        self._compiled = ProgramCache(self._program)

    def _compile(self) -> None:
        check_supported(self._model)
        compile_model(self.task, self._model, weighted=True)

    def adopt(self, plan: Plan) -> None:
        super().adopt(plan)
        self.__dict__.pop("lanes", None)  # depends on the partition and the devices

    # ---- training

    @cached_property
    def lanes(self) -> int:
        """The largest number of trainings that can run together."""
        if convolves_on_cpu(self._model):
            return 1
        if chosen := self.plan.training.lanes:
            return chosen
        # Each number of examples, epochs and lanes needs its own program. If clients differ,
        # compiling takes longer than training. So by default, only equal clients train together.
        shapes = set()
        for client in range(min(self.plan.task.clients, _COMPARED)):
            with suppress(Exception):  # the turn of a bad client reports the error
                shapes.add(self.shape(str(client), None))
        stragglers = (self.plan.devices or DevicesTable()).with_preset.stragglers
        if stragglers or len(shapes) > 1:
            return 1
        return default_lanes(self._model, self.plan.training.batch_size, jax.default_backend())

    def shape(self, client: str, epochs: int | None, steps: int | None = None) -> Shape:
        """Returns the sizes for which a client's training is compiled. Trainings with equal
        sizes can share a program.

        Raises: ValueError if the client does not exist.
        """
        return self._drawing.shape(len(self.task.client_indices(client)), epochs, steps)

    def train(
        self, base: Tensors, job: Job, stop: Callable[[], bool] | None = None
    ) -> TrainingResult:
        """As ``LocalTrainer.train``, but ``stop`` does not end a running program."""
        (trained,) = self.train_many(base, [job])
        if isinstance(trained, UserError):
            raise trained
        return trained

    def train_many(
        self, base: Tensors, jobs: Sequence[Job], lanes: int | None = None
    ) -> list[TrainingResult | UserError]:
        """Train several clients at the same time from the same base version. All trainings must
        have the same shape. There must not be more trainings than lanes.

        lanes: the number of lanes in the program. Pass this argument if the number of trainings can
        differ from call to call. Default: as many lanes as these trainings need. Returns, for each
        training, the result or the error. Raises: UserError, or ValueError if ``base`` does not
        fit.
        """
        began_at = time.perf_counter()
        indices = []
        few = list[TrainingResult | UserError]()
        for job in jobs:
            try:
                indices.append(self._indices_of(job.client))
            except ValueError as error:
                few.append(UserError(str(error)))
        if few:  # all clients have too few examples, because all have the same shape
            return few
        bundle = _Bundle(
            base,
            jobs,
            shape=self._drawing.shape(len(indices[0]), jobs[0].epochs, jobs[0].steps),
            lanes=lanes
            or min(self.lanes, round_up_steps(len(jobs))),  # rounded up to need few programs
            indices=indices,
            turns=[
                self._turn_of(base, job, len(mine)) for job, mine in zip(jobs, indices, strict=True)
            ],
            began_at=began_at,
            again=[{} for _ in jobs],
        )
        answer = partial(self._answer, bundle)
        givens = call_per_lane(bundle.turns, lambda _, turn: self._before(turn), answer)
        fine = [i for i, given in enumerate(givens) if not isinstance(given, UserError)]
        given: list[Any] = [givens[i] for i in fine]
        found = self._run(bundle, fine, self._start_weights(bundle, fine), given) if fine else []
        trained = dict(zip(fine, found, strict=True))
        return call_per_lane(
            bundle.turns,
            lambda i, turn: self._after(bundle, i, turn, trained[i] if i in trained else givens[i]),
            answer,
        )

    def _start_weights(self, bundle: _Bundle, which: Sequence[int]) -> list[Tensors]:
        """Returns the whole model that each of these clients trains."""
        if self._shares:
            return [self._checked(self._whole_of(bundle.base))] * len(which)
        return [self._checked(self._whole_of(bundle.base, bundle.jobs[i].state)) for i in which]

    def _run(
        self,
        bundle: _Bundle,
        which: Sequence[int],
        wholes: Sequence[Tensors],
        given: Sequence[Given],
        purpose: Purpose = "order",
    ) -> list[TrainingResult | UserError]:
        """Run local trainings of these clients of the bundle, from these weights."""
        lanes = bundle.lanes
        shape = bundle.shape
        shares = self._shares and purpose == "order"
        jobs, mine = bundle.of_lanes(which)
        layouts, seeds = self._drawing.orders(self._streams(jobs), mine, shape, purpose)
        if shape.ends_early:
            pairs = zip(jobs, mine, strict=True)
            layouts = truncate_layout(
                layouts, [(j.steps or 0) % self._batches(len(m)) for j, m in pairs]
            )
        weights, others = self._split(bundle.filled(wholes), seeds, shares)
        layouts, data = self._examples.used_by(layouts, "dataset", trains=True)
        found = self._compiled.training(shape, lanes, shares)(
            weights,
            others,
            self._slots(jobs, purpose),
            layouts,
            self._drawing.rates(jobs[0].version, shape, layouts),
            {name: _stacked(bundle.filled([one[name] for one in given])) for name in given[0]},
            data,
        )
        trained, others, slots, metrics = jax.device_get(found)
        values = (*trained, *others[: self._values])
        results: list[TrainingResult | UserError] = []
        for i in range(len(which)):
            arrays = [a[i, ...] for a in values]
            measured = floats({name: value[i] for name, value in metrics.items()})
            kept = named(optimizer_group(purpose), [a[i, ...] for a in slots])
            try:
                self._check_inputs("dataset", mine[i], measured)
            except UserError as error:
                results.append(error)
                continue
            tensors = dict(zip(self._spec, arrays, strict=True))
            results.append(TrainingResult(tensors, len(mine[i]), measured, state=kept))
        return results

    def trace(self) -> dict[str, Any]:
        """Check a training without computing it. Returns the training's metrics, which have shapes
        but no values.

        Raises: errors of the task or Keras; UserError for errors of the algorithm.
        """
        job = Job(first_usable_client(self.task.clients, self.task.client_indices), 0, state={})
        mine = self.task.client_indices(job.client)
        base = self.initial()
        shape = self._drawing.shape(len(mine), None)
        layouts, seeds = self._drawing.orders(self._streams([job]), [mine], shape, "order")
        turn = self._turn_of(base, job, len(mine))
        (given,) = call_per_lane([turn], lambda _, turn: self._before(turn), lambda *_: [base])
        if isinstance(given, UserError):
            raise given
        _, _, _, metrics = jax.eval_shape(
            self._compiled.program.training(shape, self._shares),
            *self._split([self._checked(self._whole_of(base))], seeds, self._shares),
            self._slots([job], "order"),
            layouts,
            self._drawing.rates(0, shape, layouts),
            {name: _stacked([arrays]) for name, arrays in given.items()},
            self._examples.on_host("dataset"),
        )
        return {name: np.zeros(value.shape[1:]) for name, value in metrics.items()}

    # ---- what the algorithm does

    def _before(self, turn: Turn) -> Given:
        with algorithms_code(self._algorithm):
            return self._algorithm.before(turn)

    def _after(self, bundle: _Bundle, client: int, turn: Turn, trained: Any) -> TrainingResult:
        """Returns the result of a training. Raises: UserError if the training failed."""
        if not isinstance(trained, TrainingResult):
            raise trained
        ended = self._ended(turn, trained)
        ended.state |= bundle.again[client]
        ended.seconds = (time.perf_counter() - bundle.began_at) / len(bundle.turns)
        return ended

    def _answer(
        self,
        bundle: _Bundle,
        kind: Kind,
        which: Sequence[int],
        what: Sequence[tuple[Tensors, Given]],
    ) -> list[Any]:
        """Returns the trainings or gradients that the algorithm requests for these clients of the
        bundle.
        """
        if kind == "training":
            wholes = [self._checked(self._whole_of(start)) for start, _ in what]
            found = self._run(bundle, which, wholes, [given for _, given in what], "again")
            return [self._local(bundle, i, one) for i, one in zip(which, found, strict=True)]
        shape = bundle.shape._replace(epochs=1, ends_early=False)
        jobs, mine = bundle.of_lanes(which)
        layouts, seeds = self._drawing.as_they_are(self._streams(jobs), mine, shape)
        whole = self._checked(self._whole_of(bundle.base))
        gradients = self._compiled.gradient(shape, bundle.lanes)(
            *self._split([whole] * len(jobs), seeds, True),
            *self._examples.used_by(layouts, "dataset", trains=True),
        )
        return [[a[i, ...] for a in jax.device_get(gradients)] for i in range(len(which))]

    def _local(self, bundle: _Bundle, client: int, trained: TrainingResult | UserError) -> Tensors:
        if isinstance(trained, UserError):
            raise trained
        bundle.again[client].update(trained.state)
        return self._outward(trained.tensors)

    # ---- what programs take

    def _streams(self, jobs: Sequence[Job]) -> list[RandomStreams]:
        return [job.streams(self.plan.seed) for job in jobs]

    def _slots(self, jobs: Sequence[Job], purpose: Purpose) -> list[Any]:
        """Returns the optimizer's kept state, if clients keep it."""
        if self.plan.training.optimizer_state != "keep":
            return []
        first = self._compiled.program.slots
        name = optimizer_group(purpose)
        return _stacked([group(name, job.state or {}) or first for job in jobs])

    def _split(
        self, wholes: Sequence[Mapping[str, Any]], seeds: Sequence[Any], shares: bool
    ) -> tuple[list[Any], list[Any]]:
        """Returns (parameters, the model's other variables) in the form that a program takes.

        shares: whether all clients start with the same parameters. All other arrays have an axis
        for the lanes.
        """
        names = [*self._spec]
        cut = len(self._parameters)
        weights = [
            wholes[0][name] if shares else np.stack([whole[name] for whole in wholes])
            for name in names[:cut]
        ]
        values = [np.stack([whole[name] for whole in wholes]) for name in names[cut:]]
        carried = [np.broadcast_to(zero, (len(wholes), *zero.shape)) for zero in self._carried]
        return weights, [*values, *seeds, *carried]

    # ---- evaluation

    def _measure(self, weights: Tensors, part: str, indices: Indices) -> dict[str, float]:
        size = self._whole or EVALUATION_BATCH
        count = len(indices) - (len(indices) % size if self._whole else 0)
        shape = shape_of(count, 1, size, self._padded)
        rows = StepLayout(*(a[0] for a in layout([indices[:count]], shape)))
        arrays = [weights[name] for name in self._spec]
        cut = len(self._parameters)
        others = [*arrays[cut:], *self._first_seeds, *self._carried]
        run = self._compiled.evaluation(shape, part)
        found = run(arrays[:cut], others, *self._examples.used_by(rows, part, trains=False))
        return floats(jax.device_get(found))

    def _predictor(self, weights: Tensors) -> Callable[[Nested], Predicted]:
        arrays = [weights[name] for name in self._spec]
        values = jax.device_put([*arrays, *self._first_seeds, *self._carried])

        def predict(x: Nested) -> Predicted:
            # Each batch size needs its own program, so examples are repeated to reach few sizes.
            count = count_examples(x)
            rows = np.arange(round_up_steps(count) if self._padded else count) % count
            with BUILDING:
                found = self._predict(values, map_structure(lambda array: array[rows], x))
            cut: Predicted = jax.tree.map(lambda array: np.asarray(array)[:count], found)
            return cut

        return predict

    # ---- what is compiled

    @cached_property
    def _predict(self) -> Any:
        def predict(values: list[Any], x: Nested) -> Predicted:
            held = zip([*self._parameters, *self._others], values, strict=True)
            with keras.StatelessScope(state_mapping=list(held)):
                return outputs_of(self.task, self._model, x)

        return jax.jit(predict)

    def _program(self) -> Program:
        data = self._examples.on_host("dataset")
        x, y = (
            map_structure(lambda a: jnp.asarray(a[: self._whole or 1]), part) for part in data[:2]
        )
        y = targets_or_none(y)
        # Losses and metrics create their variables with the first batch, and this must happen
        # before the program is traced.
        predicted = self._model(self.task.preprocess(x))
        self._model.compute_loss(x, y, predicted, training=False)
        self._model.compute_metrics(x, y, predicted)
        return Program(
            self._model,
            self._parameters,
            self._others,
            self.task.preprocess,
            self.plan.training,
            self._algorithm,
            self._stages,
        )


@dataclasses.dataclass(frozen=True)
class _Bundle:
    """Several turns that run together."""

    base: Tensors
    jobs: Sequence[Job]
    shape: Shape
    #: The program's number of lanes, which is at least the number of turns.
    lanes: int
    #: Each client's examples.
    indices: Sequence[Indices]
    turns: Sequence[TurnOf]
    began_at: float
    #: An algorithm may train a client a second time. For each client, this dict has the optimizer's
    #: state after the second training, which the client keeps.
    again: Sequence[Tensors]

    def filled[T](self, values: Sequence[T]) -> list[T]:
        """Returns a value for each lane. Idle lanes repeat the first value."""
        return [*values, *[values[0]] * (self.lanes - len(values))]

    def of_lanes(self, which: Sequence[int]) -> tuple[list[Job], list[Indices]]:
        """Returns the training and the examples of each lane. ``which``: the numbers of the clients
        that train.
        """
        clients = self.filled(which)
        return [self.jobs[i] for i in clients], [self.indices[i] for i in clients]


def _stacked(rows: Sequence[Sequence[Any]]) -> list[Any]:
    """Each row has the arrays of one lane. Stacks the first arrays of all rows along a new axis,
    then the second arrays, and so on.
    """
    return [np.stack(arrays) for arrays in zip(*rows, strict=True)]
