"""The compiled program of the JAX engine. It runs all steps of one client's training, and ``lanes``
runs it for several clients.

Keras models are called without state. Weights, statistics, seeds of dropout, the optimizer's
slots and the metrics are passed from step to step as values. The device has only one copy of the
examples, and each step selects its examples. Weights are float32 on the device, which is JAX's
default.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import keras
import numpy as np

from fluffle.schemas.tables.training import TrainingTable
from fluffle.worker.data.nested_arrays import map_structure, targets_or_none
from fluffle.worker.engines.jax.convolution_rewrite import with_fast_convolutions
from fluffle.worker.engines.jax.step_layout import Shape, StepLayout
from fluffle.worker.keras_internals import clear_losses, learning_rate_of
from fluffle.worker.tasks.keras.sample_weights import broadcast_weights
from fluffle.worker.training.algorithms.base import Algorithm, Batch, Context
from fluffle.worker.training.algorithms.registry import algorithms_code, algorithms_loss
from fluffle.worker.training.keras.micro_batches import divisor_of
from fluffle.worker.training.keras.optimizers import build, make_keras_optimizer
from fluffle.worker.training.phases import Stage

Values = list[Any]


class StepExamples(NamedTuple):
    """The examples that one step takes."""

    #: All examples: (x, y, their weights or None).
    data: Any
    indices: Any
    #: Which of the indices count, or None if all do.
    mask: Any
    #: The number of indices that count.
    count: Any


class Carry(NamedTuple):
    """The values that each step passes to the next step."""

    weights: Values
    others: Values
    metrics: Values
    #: The sum of the examples' losses.
    loss: Any
    #: The optimizer's state.
    slots: Sequence[Any]


class Program:
    """The training, gradient and evaluation of one Keras model as functions for JAX, which
    compiles them. In these functions, ``layout`` is a ``StepLayout``, and ``data`` are the examples
    (x, y, their weights or None).
    """

    def __init__(
        self,
        model: keras.Model,
        parameters: Sequence[Any],
        others: Sequence[Any],
        preprocess: Callable[[Any], Any],
        table: TrainingTable,
        algorithm: Algorithm,
        stages: Sequence[Stage],
    ) -> None:
        """parameters: the trained variables.
        others: all other variables that the model reads or changes.
        stages: the stages of a turn, in order.
        """
        self._model = model
        self.parameters = list(parameters)
        self._others = list(others)
        self._preprocess = preprocess
        self._algorithm = algorithm
        self._stages = stages
        self._micro = table.micro_batch_size
        self._optimizer = optimizer = make_keras_optimizer(table)
        #: For each of the optimizer's variables that starts as a copy of a parameter, the position
        #: of this parameter.
        self._copies = build(optimizer, self.parameters)
        self._metrics = list(model.metrics_variables)
        model.reset_metrics()
        self._zero = [jnp.asarray(v.value) for v in self._metrics]
        #: The optimizer's initial state, for clients without a kept state.
        self.slots = [np.asarray(v.value) for v in optimizer.variables]
        rate = learning_rate_of(optimizer)
        self._rate = next((i for i, v in enumerate(optimizer.variables) if v is rate), None)

    def training(self, shape: Shape) -> Callable[..., Any]:
        """Returns a function of (weights, others, slots, rates, given, layout, data).

        The returned function gives (weights, others, slots, metrics) after the training.
        weights: the whole model. others: the model's variables that are no weights.
        slots: the optimizer's kept state, or nothing.
        given: what the algorithm's method ``before`` returned.
        """

        def one(
            whole: Values,
            others: Values,
            slots: Values,
            rates: Any,
            given: Mapping[str, Values],
            layout: StepLayout,
            data: Any,
        ) -> Any:
            base, others = self._parted(whole, others)
            last = jnp.arange(shape.epochs) == shape.epochs - 1
            began = list(slots or map(jnp.asarray, self.slots))
            for place, weight in self._copies.items():
                began[place] = base[weight]
            carry = Carry(list(base), others, list(self._zero), jnp.zeros(()), began)

            def epoch(carry: Carry, xs: Any, stage: Stage) -> Carry:
                layout, rates, measured = xs
                step = partial(self._step, stage, (base, given), measured)

                def row(carry: Carry, xs: Any) -> Carry:
                    indices, count, rate = xs
                    return step(carry, _row(shape, data, indices, count), rate)

                if shape.rows:
                    rows = layout.indices, layout.counts, rates[: shape.rows]
                    carry = _scan_rows(row, carry, rows, (layout.counts > 0).sum())
                if shape.rest:
                    rest = StepExamples(data, layout.rest, None, shape.rest)
                    after = step(carry, rest, rates[-1])
                    if shape.ends_early:  # only the last epoch is measured
                        after = jax.tree.map(partial(jnp.where, measured), carry, after)
                    carry = after
                return carry

            start = 0
            xs = (layout, rates, last)
            for stage in self._stages:
                end = shape.epochs if stage is self._stages[-1] else start + stage.epochs
                part = slice(start, end)
                mine = xs if end - start == shape.epochs else jax.tree.map(itemgetter(part), xs)
                before = carry
                start = end
                carry = _scan_rows(partial(epoch, stage=stage), carry, mine)
                carry = self._restore_frozen(stage, before, carry)
            weights = self._final_weights(carry.weights, carry.slots)
            found = self._results(carry.metrics, carry.loss / _examples(shape, layout))
            return weights, carry.others, carry.slots if slots else [], found

        return one

    def gradient(self, shape: Shape) -> Callable[..., Any]:
        """Returns a function of (weights, others, layout, data).

        The returned function gives the gradient of the mean loss over all examples. It computes
        this gradient in batches, with the layers in training mode.
        """

        def one(whole: Values, others: Values, layout: StepLayout, data: Any) -> Any:
            weights, others = self._parted(whole, others)

            def step(carry: Any, taken: StepExamples) -> Any:
                others, sums = carry
                (_, (others, _)), gradients = self._gradients(weights, others, self._zero, taken)
                sums = [total + g * taken.count for total, g in zip(sums, gradients, strict=True)]
                return others, sums

            start = (others, [jnp.zeros_like(w) for w in weights])
            _, sums = _over_rows(shape, step, start, layout, data)
            total = _examples(shape, layout)
            return [gradient / total for gradient in sums]

        return one

    def evaluation(self, shape: Shape) -> Callable[..., Any]:
        """Returns a function of (weights, others, layout, data) that returns the metrics."""

        def measure(whole: Values, others: Values, layout: StepLayout, data: Any) -> Any:
            weights, others = self._parted(whole, others)

            def step(carry: Any, taken: StepExamples) -> Any:
                metrics, total = carry
                loss, (_, metrics) = self._forward(weights, others, metrics, taken, training=False)
                return metrics, total + loss * taken.count

            start = (list(self._zero), jnp.zeros(()))
            metrics, loss = _over_rows(shape, step, start, layout, data)
            return self._results(metrics, loss / _examples(shape, layout))

        return measure

    def of_batch(self, weights: Values, others: Values, taken: StepExamples, training: bool) -> Any:
        """Returns the task's loss of one batch, and what the metrics have counted."""
        loss, (_, metrics, *_) = self._loss(training, None, weights, others, self._zero, taken)
        return loss, metrics

    def _parted(self, whole: Values, others: Values) -> tuple[Values, Values]:
        """Returns the trained weights, and all other variables."""
        cut = len(self.parameters)
        return whole[:cut], [*whole[cut:], *others]

    def _restore_frozen(self, stage: Stage, before: Carry, after: Carry) -> Carry:
        """Returns the values in ``after``. But if this stage does not train a weight, the weight
        keeps its value from ``before``. Statistics always change.
        """
        if not stage.still:
            return after
        cut = len(self.parameters)
        pairs = enumerate(zip(before.weights, after.weights, strict=True))
        weights = [old if i in stage.still else new for i, (old, new) in pairs]
        pairs = enumerate(zip(before.others, after.others, strict=True), cut)
        others = [old if i in stage.still else new for i, (old, new) in pairs]
        return after._replace(weights=weights, others=others)

    def _final_weights(self, weights: Values, slots: Sequence[Any]) -> Values:
        """Returns the weights at the end of a training. If the optimizer uses EMA, returns the
        averaged weights.
        """
        if not self._optimizer.use_ema:
            return weights
        held = [*zip(self.parameters, weights, strict=True)]
        held += zip(self._optimizer.variables, slots, strict=True)
        with keras.StatelessScope(state_mapping=held) as scope:
            self._optimizer.finalize_variable_values(self.parameters)
        return [scope.get_current_value(v) for v in self.parameters]

    def _step(
        self, stage: Stage, asked: Any, measured: Any, carry: Carry, taken: StepExamples, rate: Any
    ) -> Carry:
        """Run one step of the optimizer. Only the metrics of the last epoch are used.

        asked: as in ``_loss``.
        """
        (loss, (others, new)), found = self._gradients(
            carry.weights, carry.others, carry.metrics, taken, asked
        )
        gradients: Sequence[Any] = [None if i in stage.still else g for i, g in enumerate(found)]
        context = self._context(taken.mask, *asked)
        held = [*zip(self.parameters, carry.weights, strict=True)]
        with keras.StatelessScope(state_mapping=held), algorithms_code(self._algorithm):
            gradients = self._algorithm.gradients(gradients, context)
        slots = [*carry.slots]
        if self._rate is not None:
            slots[self._rate] = rate
        with stage.untrained_have_no_gradient():
            weights, slots = self._optimizer.stateless_apply(slots, gradients, carry.weights)
        metrics = [jnp.where(measured, a, b) for a, b in zip(new, carry.metrics, strict=True)]
        total = carry.loss + jnp.where(measured, loss * taken.count, 0.0)
        return Carry(list(weights), others, metrics, total, list(slots))

    def _gradients(
        self,
        weights: Values,
        others: Values,
        metrics: Values,
        taken: StepExamples,
        asked: Any = None,
    ) -> Any:
        """Returns the result of ``_loss`` for a whole batch, and its gradients."""
        forward = partial(self._forward, training=True, asked=asked)
        differentiate = jax.value_and_grad(forward, has_aux=True)
        if self._micro is None:
            return differentiate(weights, others, metrics, taken)

        def add(carry: Any, indices: Any) -> Any:
            state, sums = carry
            part = StepExamples(taken.data, indices, None, len(indices))
            (loss, (*state, divisor)), gradients = differentiate(weights, *state, part)
            weight = len(indices) if divisor is None else divisor
            terms = zip(sums, (1.0, loss, *gradients), strict=True)
            return (state, [total + (weight * term) for total, term in terms]), None

        zeros = [jnp.zeros(()), jnp.zeros(()), *(jnp.zeros(w.shape) for w in weights)]
        carry = [others, metrics], zeros
        rest = len(taken.indices) % self._micro
        if rest:
            carry, _ = add(carry, taken.indices[:rest])
        if rest < len(taken.indices):
            carry, _ = jax.lax.scan(add, carry, taken.indices[rest:].reshape(-1, self._micro))
        state, (total, *sums) = carry
        loss, *gradients = (one / jnp.where(total == 0, 1, total) for one in sums)
        pairs = zip(gradients, weights, strict=True)
        return (loss, state), [gradient.astype(weight.dtype) for gradient, weight in pairs]

    def _forward(self, *inputs: Any, training: bool, asked: Any = None) -> Any:
        """Returns the result of ``_loss``, in the form that is fastest on this device."""
        loss: Callable[..., Any] = partial(self._loss, training)
        if jax.default_backend() == "cpu":
            loss = with_fast_convolutions(loss)
        return loss(asked, *inputs)

    def _loss(
        self,
        training: bool,
        asked: Any,
        weights: Values,
        others: Values,
        metrics: Values,
        taken: StepExamples,
    ) -> Any:
        """Returns the loss of a batch, and the new values of (others, metrics). In a training with
        micro batches, the result of ``divisor_of`` follows these two.

        asked: the initial weights and ``given``, for the algorithm's loss. If it is None, the
        task's loss is used.
        """
        (x, y, weight), indices, mask, count = taken
        x, y = (map_structure(lambda array: array[indices], part) for part in (x, y))
        of_loss = weight[indices] if training and weight is not None else None
        if mask is not None:
            # Keras divides the loss by the number of all examples, including masked examples. So
            # masked examples get weight 0, and all other examples get a weight above 1.
            scale = mask * (mask.shape[0] / jnp.maximum(count, 1)).astype(jnp.float32)
            of_loss = scale if of_loss is None else of_loss * scale
        held = [*zip(self.parameters, weights, strict=True)]
        held += zip(self._others, others, strict=True)
        held += zip(self._metrics, metrics, strict=True)
        clear_losses(self._model)  # remove losses of an earlier trace
        # Without collect_losses, Keras would drop the losses that layers add, such as losses from
        # add_loss() and from activity regularizers.
        with keras.StatelessScope(state_mapping=held, collect_losses=True) as scope:
            base, given = asked or ([], {})
            divisors = [None] if training and self._micro else []
            context = self._context(mask, base, given, training, divisors)
            batch = Batch(x, y, of_loss)
            loss = context.task_loss(batch) if asked is None else self._own_loss(batch, context)
        after = [scope.get_current_value(v) for v in self._others]
        counted = [scope.get_current_value(v) for v in self._metrics]
        return jnp.asarray(loss, jnp.float32), (after, counted, *divisors)

    def _own_loss(self, batch: Batch, context: Context) -> Any:
        """Returns the algorithm's loss. Measures the batch, unless the algorithm has done so."""
        loss, has_task_loss = algorithms_loss(self._algorithm, self._model, batch, context)
        if not has_task_loss:
            context.loss_of(batch, self._model(self._preprocess(batch.x), training=False))
        return loss

    def _context(
        self,
        mask: Any,
        base: Values,
        given: Mapping[str, Values],
        training: bool = True,
        divisors: Values | None = None,
    ) -> Context:
        """Returns the context for computing with a batch. The caller uses it inside a scope that
        has the lane's values.

        divisors: if it has an entry, the task's loss puts its divisor there.
        """
        counts = None if mask is None else mask.astype(jnp.float32)

        def loss_of(batch: Batch, predicted: Any) -> Any:
            x, y, weight = batch
            y = targets_or_none(y)
            of_steps = broadcast_weights(weight, predicted)
            loss = self._model.compute_loss(x, y, predicted, of_steps, training=training)
            if divisors:
                divisors[0] = divisor_of(self._model, y, predicted, of_steps)
            self._model.compute_metrics(x, y, predicted, broadcast_weights(counts, predicted))
            return loss

        return Context(
            self.parameters,
            loss_of,
            predict=lambda batch: self._model(self._preprocess(batch.x), training=training),
            preprocess=self._preprocess,
            base_of=lambda: base,
            given=lambda name: given[name],
        )

    def _results(self, metrics: Values, loss: Any) -> dict[str, Any]:
        held = list(zip(self._metrics, metrics, strict=True))
        with keras.StatelessScope(state_mapping=held):
            found = {**self._model.get_metrics_result(), "loss": loss}
        return found


def _row(shape: Shape, data: Any, indices: Any, count: Any) -> StepExamples:
    """Returns the examples of a row."""
    mask = jnp.arange(shape.batch_size) < count if shape.masked else None
    return StepExamples(data, indices, mask, count)


def _examples(shape: Shape, layout: StepLayout) -> Any:
    """Returns the number of examples in the last epoch."""
    return layout.counts[-1].sum() + (0 if shape.ends_early else shape.rest)


def _over_rows[C](
    shape: Shape, step: Callable[[C, StepExamples], C], carry: C, layout: StepLayout, data: Any
) -> C:
    """Run ``step`` for the batches of one epoch; returns the last carry."""

    def row(carry: C, xs: Any) -> C:
        return step(carry, _row(shape, data, *xs))

    counts = layout.counts[0]
    if shape.rows:
        carry = _scan_rows(row, carry, (layout.indices[0], counts), (counts > 0).sum())
    if shape.rest:
        carry = step(carry, StepExamples(data, layout.rest[0], None, shape.rest))
    return carry


def _scan_rows[C](step: Callable[[C, Any], C], carry: C, rows: Any, taken: Any = None) -> C:
    """Run ``step(carry, row)`` for each row; returns the last ``carry``.

    In a loop, each lane needs its own copy of the initial values. So a single row is run without a
    loop.
    taken: the number of rows to run, if it is not fixed when the program is compiled.
    """
    if taken is not None:
        found: C = jax.lax.fori_loop(
            0, taken, lambda i, carry: step(carry, jax.tree.map(lambda a: a[i], rows)), carry
        )
        return found
    if len(jax.tree.leaves(rows)[0]) == 1:
        return step(carry, jax.tree.map(lambda a: a[0], rows))
    found = jax.lax.scan(lambda carry, row: (step(carry, row), None), carry, rows)[0]
    return found
