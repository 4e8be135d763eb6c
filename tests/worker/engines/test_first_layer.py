"""A first layer whose kernel is moved once for many steps: as if it had been in each of them."""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
import pytest

pytest.importorskip("jax", reason="the extra jax is not installed")

import jax
import jax.numpy as jnp
from hypothesis import given, settings
from hypothesis import strategies as st

from fluffle.worker.engines.jax.first_layer import Carry, StepBlock, first_layer
from fluffle.worker.engines.jax.step_layout import Shape
from tests.worker.xla import quick_options

RNG = np.random.default_rng(0)
IN, OUT = 100, 1000
DATA = jnp.asarray(RNG.normal(size=(50, IN)).astype("float32") / 10)
LABELS = jnp.asarray(RNG.normal(size=(50, 3)).astype("float32"))
SHAPES = (OUT,), (IN, OUT), (OUT, 3)
WEIGHTS = [jnp.asarray(RNG.normal(size=shape).astype("float32")) for shape in SHAPES]

SHAPE = Shape(1, 4, 3, 0, masked=False, skips=False)


def loss(weights: Any, state: Any, batch: Any, inputs: Any = lambda x, _: x) -> Any:
    """Squares, of those of a batch that count; it counts its calls, and what it has seen."""
    (bias, first, second), ((calls,), (seen,)), (indices, mask) = weights, state, batch
    outputs = jnp.tanh(inputs(DATA[indices], calls) @ first + bias) @ second / OUT**0.5
    errors = ((outputs - LABELS[indices]) ** 2).mean(-1) * mask
    return errors.sum() / jnp.maximum(mask.sum(), 1), ([calls + 1], [seen + mask.sum()])


def batch_of(indices: Any, count: Any) -> Any:
    return indices, (np.arange(len(indices)) < count).astype("float32")


@cache
def gradients_of(size: int) -> Any:
    """Returns the loss and its gradients, compiled for batches of this size."""
    state = [jnp.zeros(())], [jnp.zeros(())]
    function = jax.jit(jax.value_and_grad(loss, has_aux=True))
    lowered = function.lower(WEIGHTS, state, batch_of(np.zeros(size, "int32"), size))
    return lowered.compile(compiler_options=quick_options())


def one_by_one(carry: Carry, rows: StepBlock) -> Carry:
    for indices, count, rate in zip(*rows, strict=True):
        if count:
            (found, (others, metrics)), gradients = gradients_of(len(indices))(
                carry.weights, (carry.others, carry.metrics), batch_of(indices, count)
            )
            moved = [w - rate * g for w, g in zip(carry.weights, gradients, strict=True)]
            carry = Carry(moved, others, metrics, carry.loss + found * count)
    return carry


@pytest.mark.nightly
@settings(max_examples=15, deadline=None, derandomize=True)
@given(size=st.integers(1, 9), steps=st.integers(2, 9), data=st.data())
def test_many_steps_are_what_they_are_one_by_one(size: int, steps: int, data: Any) -> None:
    last = data.draw(st.integers(0, size))
    counts = np.full(steps, size, "int32")
    counts[-1] = last
    indices = data.draw(st.lists(st.integers(0, 49), min_size=size * steps, max_size=size * steps))
    rates = np.linspace(0.2, 1.0, steps, dtype="float32")
    rows = StepBlock(np.array(indices, "int32").reshape(steps, size), counts, rates)
    begin = Carry(WEIGHTS, [jnp.zeros(())], [jnp.zeros(())], jnp.zeros(()))
    shape = Shape(1, steps, size, 0, masked=last < size, skips=last == 0)
    state = begin.others, begin.metrics
    layer = first_layer(loss, WEIGHTS, state, batch_of(rows.indices[0], 1), shape)
    assert layer is not None
    assert layer.kernel == 1
    train = jax.jit(lambda carry, rows: layer.train(carry, rows, shape, batch_of, True))
    found = train.lower(begin, rows).compile(compiler_options=quick_options())(begin, rows)
    expected = one_by_one(begin, rows)
    assert abs(expected.weights[1] - WEIGHTS[1]).max() > 1e-4
    for ours, theirs in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=2e-4, atol=2e-5)


def noisy(x: Any, calls: Any) -> Any:
    """Other inputs in each step."""
    return x + calls


def decaying(weights: Any, state: Any, batch: Any) -> Any:
    """Kernels in the loss."""
    found, after = loss(weights, state, batch)
    return found + (weights[1] ** 2).sum(), after


@pytest.mark.parametrize(
    "other", [decaying, lambda *inputs: loss(*inputs, inputs=noisy)], ids=["decay", "noise"]
)
def test_a_kernel_that_does_more_is_left_alone(other: Any) -> None:
    state = [jnp.zeros(())], [jnp.zeros(())]
    batch = batch_of(np.arange(3), 3)
    assert first_layer(other, WEIGHTS, state, batch, SHAPE) is None
    assert first_layer(loss, WEIGHTS, state, batch, SHAPE) is not None


def test_of_few_weights_each_step_moves_them() -> None:
    state = [jnp.zeros(())], [jnp.zeros(())]
    large = SHAPE._replace(batch_size=20)
    assert first_layer(loss, WEIGHTS, state, batch_of(np.arange(20), 20), large) is None
