"""Trains clients on JAX. Clients with the same shape are lanes of one compiled program.

The result of a client depends only on (base, seed, client, turn, epochs), not on the other clients.
On a GPU, its rounding also depends on the program's number of lanes. If the training uses no random
numbers, JAX and TensorFlow give the same result up to float32 rounding. But the two engines use
different generators for the order of examples and for dropout.
"""

import dataclasses
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from operator import itemgetter
from typing import Any

import jax
import jax.numpy as jnp
import keras
import numpy as np

from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.tensors import group, named
from fluffle.worker.data.nested_arrays import count_examples, map_structure, targets_or_none
from fluffle.worker.engines.gpu_discovery import room_bytes
from fluffle.worker.engines.gpu_faults import memory_error
from fluffle.worker.engines.jax.algorithm_calls import Kind, call_per_lane
from fluffle.worker.engines.jax.examples import JaxExamples
from fluffle.worker.engines.jax.lanes import on_cpu
from fluffle.worker.engines.jax.padding import may_pad
from fluffle.worker.engines.jax.program import Program
from fluffle.worker.engines.jax.program_cache import ProgramCache
from fluffle.worker.engines.jax.random_inputs import RandomInputs
from fluffle.worker.engines.jax.row_device import JaxDevice, rows_with_measures
from fluffle.worker.engines.jax.step_layout import (
    Indices,
    Shape,
    StepLayout,
    layout,
    round_up,
    shape_of,
    truncate_layout,
)
from fluffle.worker.engines.jax.support_checks import (
    check_algorithm,
    check_plan,
    check_supported,
    check_task,
    convolves_on_cpu,
    default_lanes,
)
from fluffle.worker.tasks.keras.losses import compile_model
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.tasks.usable_client import first_usable_client
from fluffle.worker.training.algorithms.base import Algorithm, Given, Turn, TurnOf
from fluffle.worker.training.algorithms.registry import algorithms_code
from fluffle.worker.training.interface import Job, Stop, TrainingResult, Work
from fluffle.worker.training.keras.building import BUILDING, floats
from fluffle.worker.training.keras.dataset_metrics import Predicted, outputs_of
from fluffle.worker.training.keras.local_state import recurrent_states
from fluffle.worker.training.keras.trainer import KerasTrainer
from fluffle.worker.training.keras.variables import non_trainable_of
from fluffle.worker.training.model_trainer import EVALUATION_BATCH
from fluffle.worker.training.seeds import Purpose, RandomStreams, optimizer_group
from fluffle.worker.training.tensor_cache import TensorCache
from fluffle.worker.type_aliases import Nested

_log = logging.getLogger(__name__)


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
        self._examples = JaxExamples(self.task, room)
        self._compiled = ProgramCache(self._program)
        self._bases = TensorCache(jax.device_put)
        self._row_device = None if on_cpu() else JaxDevice()
        #: Whether each step on a GPU has all lanes. A worker sets this, so that the real clock has
        #: no effect on results, and so that it compiles few programs.
        self.fills_lanes = False

    def _compile(self) -> None:
        check_supported(self._model)
        compile_model(self.task, self._model, weighted=True)

    @cached_property
    def _padded(self) -> bool:
        """Whether short batches are filled up with masked examples."""
        if self._whole or self._micro or type(self._algorithm).loss is not Algorithm.loss:
            return False
        data = self._examples.on_host("dataset")
        return may_pad(self._model, self._compiled.program, data, self._first_seeds)

    @cached_property
    def _drawing(self) -> RandomInputs:
        dtypes = [generator.dtype for generator in self._generators]
        return RandomInputs(self.plan.training, dtypes, self._whole, self._padded)

    # ---- training

    @cached_property
    def lanes(self) -> int:
        """As ``LocalTrainer.lanes``. The number falls if the device's memory is too small."""
        if convolves_on_cpu(self._model):
            return 1
        room = None if on_cpu() else room_bytes()
        training = self.plan.training
        return training.lanes or default_lanes(self._model, training.batch_size, room)

    def shape(self, job: Job) -> Shape:
        """Returns the sizes for which this training is compiled. Raises: ValueError if the client
        does not exist.
        """
        return self._drawing.shape(len(self.task.client_indices(job.client)), job.epochs, job.steps)

    def train(self, base: Tensors, job: Job, stop: Stop | None = None) -> TrainingResult:
        """As ``LocalTrainer.train``, but ``stop`` does not end a running program."""
        (trained,) = self.train_many([(base, job)])
        if isinstance(trained, BaseException):
            raise trained
        return trained

    def train_many(
        self, work: Sequence[Work], stop: Stop | None = None
    ) -> list[TrainingResult | UserError]:
        """As ``LocalTrainer.train_many``. Raises: an error that concerns all these jobs, such as
        ValueError if a base does not fit.
        """
        results: list[TrainingResult | UserError] = []
        while rest := work[len(results) :]:
            lanes = self._lanes_for(len(rest))
            try:
                results += self._train_together(rest[:lanes], lanes)
            except Exception as error:
                if lanes == 1 or not ("RESOURCE_EXHAUSTED" in str(error) or memory_error(error)):
                    raise
                self.lanes = min(self.lanes, lanes // 2)
                _log.info(
                    f"The memory is too small for {lanes} clients in one step, so at most "
                    f"{self.lanes} now train together."
                )
        return results

    def _lanes_for(self, jobs: int) -> int:
        """On a GPU, each number of lanes needs its own program, so some lanes may stay idle."""
        if on_cpu():
            return min(self.lanes, jobs)
        return self.lanes if self.fills_lanes else min(self.lanes, round_up(jobs))

    def _train_together(self, work: Sequence[Work], lanes: int) -> list[TrainingResult | UserError]:
        began_at = time.perf_counter()
        try:
            indices = [self._indices_of(job.client) for _, job in work]
        except ValueError as error:  # all clients have too few examples, because all have one shape
            if len(work) == 1:
                return [UserError(str(error))]
            return [self._train_together([one], 1)[0] for one in work]
        bundle = _Bundle(
            bases=[base for base, _ in work],
            jobs=[job for _, job in work],
            shape=self.shape(work[0][1]),
            lanes=lanes,
            indices=indices,
            turns=[self._turn_of(*one, len(mine)) for one, mine in zip(work, indices, strict=True)],
            began_at=began_at,
            again=[{} for _ in work],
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

    def _start_weights(
        self, bundle: _Bundle, which: Sequence[int], is_personal: bool = True
    ) -> list[Tensors]:
        """Returns the whole model that each of these clients trains."""
        if is_personal and not self._shares:
            pairs = ((bundle.bases[i], bundle.jobs[i].state) for i in which)
            return [self._checked(self._whole_of(*pair)) for pair in pairs]
        bases = {id(bundle.bases[i]): bundle.bases[i] for i in which}
        wholes = {key: self._checked(self._whole_of(base)) for key, base in bases.items()}
        return [wholes[id(bundle.bases[i])] for i in which]

    def _run(
        self,
        bundle: _Bundle,
        which: Sequence[int],
        wholes: Sequence[Tensors],
        given: Sequence[Given],
        purpose: Purpose = "order",
    ) -> list[TrainingResult | UserError]:
        """Run local trainings of these clients of the bundle, from these weights."""
        shape = bundle.shape
        jobs, mine = bundle.of_lanes(which)
        layouts, seeds = self._drawing.orders(self._streams(jobs), mine, shape, purpose)
        if shape.ends_early:
            pairs = zip(jobs, mine, strict=True)
            layouts = truncate_layout(
                layouts, [(j.steps or 0) % self._batches(len(m)) for j, m in pairs]
            )
        bases = self._on_device(bundle.filled(wholes))
        trained, others, slots, metrics = self._compiled.training(shape)(
            bases,
            self._unsent(len(jobs), seeds),
            self._slots(jobs, purpose),
            self._drawing.rates([job.version for job in jobs], shape, layouts),
            {name: _stacked(bundle.filled([one[name] for one in given])) for name in given[0]},
            *self._examples.used_by(layouts, "dataset", trains=True),
        )
        stacks = dict(zip(self._spec, [*trained, *others[: self._values]], strict=True))
        rows = self._rows_of(jobs[: len(which)], purpose, stacks, bases, wholes)
        needed = {name: one for name, one in stacks.items() if not all(name in row for row in rows)}
        on_host, slots, metrics = jax.device_get((needed, slots, metrics))
        results: list[TrainingResult | UserError] = []
        for i, row in enumerate(rows):
            measured = floats({name: value[i] for name, value in metrics.items()})
            kept = named(optimizer_group(purpose), [np.asarray(a[i]) for a in slots])
            try:
                self._check_inputs("dataset", mine[i], measured)
            except UserError as error:
                results.append(error)
                continue
            tensors = {
                name: row[name] if name in row else np.asarray(on_host[name][i]) for name in stacks
            }
            results.append(TrainingResult(tensors, len(mine[i]), measured, state=kept))
        return results

    def _rows_of(
        self,
        jobs: Sequence[Job],
        purpose: Purpose,
        trained: Mapping[str, Any],
        bases: Sequence[Any],
        wholes: Sequence[Tensors],
    ) -> list[Tensors]:
        """Returns the result of ``RowMaker.arrays`` for each job, or else no tensors."""
        rows = self._row_maker(jobs, purpose)
        if rows is None:
            return [{} for _ in jobs]
        places = [*map([*self._spec].index, rows.names)]
        values, measures = rows_with_measures(
            [trained[name] for name in rows.names],
            [[base[place] for place in places] for base in bases],
            self._places,
            is_delta=jobs[0].row == "delta",
        )
        return [*map(rows.arrays, values, np.asarray(measures), wholes, jobs, strict=False)]

    @cached_property
    def _places(self) -> Any:
        assert self._rows is not None
        return jnp.asarray(self._rows.layout.places)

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
        of_lanes = (
            self._unsent(1, seeds),
            self._slots([job], "order"),
            self._drawing.rates([0], shape, layouts),
            {name: _stacked([arrays]) for name, arrays in given.items()},
            layouts,
        )
        whole = self._checked(self._whole_of(base))
        _, _, _, metrics = jax.eval_shape(
            self._compiled.program.training(shape),
            [whole[name] for name in self._spec],
            *jax.tree.map(itemgetter(0), of_lanes),
            self._examples.on_host("dataset"),
        )
        return {name: np.zeros(value.shape) for name, value in metrics.items()}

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
        wholes = self._start_weights(bundle, which, is_personal=False)
        gradients = self._compiled.gradient(shape)(
            self._on_device(bundle.filled(wholes)),
            self._unsent(len(jobs), seeds),
            *self._examples.used_by(layouts, "dataset", trains=True),
        )
        on_host = jax.device_get(gradients)
        return [[np.asarray(a[i]) for a in on_host] for i in range(len(which))]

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

    def _on_device(self, wholes: Sequence[Tensors]) -> list[list[Any]]:
        """Returns the weights of each lane. A base is copied to the device only once."""
        distinct = {id(whole): [whole[name] for name in self._spec] for whole in wholes}
        copies = {key: self._bases.make(arrays) for key, arrays in distinct.items()}
        return [copies[id(whole)] for whole in wholes]

    def _unsent(self, lanes: int, seeds: Sequence[Any]) -> list[Any]:
        """Returns the model's variables that are no weights, each with an axis of lanes."""
        return [*seeds, *(np.broadcast_to(zero, (lanes, *zero.shape)) for zero in self._carried)]

    # ---- evaluation

    def _measure(self, weights: Tensors, part: str, indices: Indices) -> dict[str, float]:
        size = self._whole or EVALUATION_BATCH
        count = len(indices) - (len(indices) % size if self._whole else 0)
        shape = shape_of(count, 1, size, self._padded)
        rows = StepLayout(*(a[0] for a in layout([indices[:count]], shape)))
        (arrays,) = self._on_device([weights])
        others = [*self._first_seeds, *self._carried]
        run = self._compiled.evaluation(shape, part)
        found = run(arrays, others, *self._examples.used_by(rows, part, trains=False))
        return floats(jax.device_get(found))

    def _predictor(self, weights: Tensors) -> Callable[[Nested], Predicted]:
        arrays = [weights[name] for name in self._spec]
        values = jax.device_put([*arrays, *self._first_seeds, *self._carried])

        def predict(x: Nested) -> Predicted:
            # Each batch size needs its own program, so examples are repeated to reach few sizes.
            count = count_examples(x)
            rows = np.arange(round_up(count) if self._padded else count) % count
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

    bases: Sequence[Tensors]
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
        """Returns a value for each lane. Idle lanes repeat the first value. A CPU has none."""
        if on_cpu():
            return [*values]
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
