"""Updates a first layer's kernel once for a block of SGD steps, instead of in each step.

If a dense layer takes the examples themselves, training does not change its inputs A. After steps 1
… k - 1 with learning rates r and gradients G of the loss by the layer's outputs, SGD's kernel is W
- Σ r_i A_iᵀ G_i. Therefore the outputs at step k are::

    A_k W - Σ r_i (A_k A_iᵀ) G_i

The products A W and A Aᵀ and the kernel's change are computed once for a block of steps. These
three large matrix products replace several passes over all weights in each step. Up to float32
rounding, blocks of steps give the same results as single steps.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, Literal

from fluffle.worker.engines.jax.convolution_rewrite import with_fast_convolutions
from fluffle.worker.engines.jax.step_layout import Shape

C = TypeVar("C")
Values = list[Any]
#: A function (weights, (others, metrics), batch) that returns the loss of the batch, and (others,
#: metrics) after the batch.
Loss = Callable[[Values, tuple[Values, Values], Any], Any]

#: The dimensions of examples times a kernel: (examples, in) x (in, out).
_PRODUCT = (((1,), (0,)), ((), ()))

#: The smallest number of kernel weights for each example of a step. With fewer weights, blocks of
#: steps are not faster than single steps on a CPU.
_LARGE = 10_000
#: The largest number of examples in a block. Every example is multiplied by every other example, so
#: the cost grows with the square of this number.
_MAX_EXAMPLES = 64


class StepBlock(NamedTuple):
    """The inputs of several training steps. The first axis of each array counts the steps."""

    indices: Any
    counts: Any
    rates: Any


class Carry(NamedTuple):
    """The values that each step passes to the next step."""

    weights: Values
    others: Values
    metrics: Values
    #: The sum of the examples' losses.
    loss: Any
    #: The optimizer's state. Plain SGD does not change it.
    slots: Sequence[Any] = ()


@dataclass(frozen=True)
class FirstLayer:
    """Describes a model whose first layer multiplies the examples by a kernel, and does nothing
    else with the kernel.
    """

    #: The kernel's position among the weights.
    kernel: int
    #: A function that returns the layer's inputs for a batch, shape (examples, in).
    inputs: Callable[[Any], Any]
    #: The model's loss as a function of the layer's outputs without bias, shape (examples, out),
    #: instead of the kernel.
    loss: Loss

    def train(
        self,
        carry: Carry,
        rows: StepBlock,
        shape: Shape,
        batch_of: Callable[..., Any],
        measured: Any,
    ) -> Carry:
        """Run plain SGD in blocks of steps.

        batch_of: a function that returns a step's batch. Its arguments are the indices of examples,
        and the number of these indices without padding.
        measured: whether the metrics and the loss include these steps.
        """
        steps = steps_of_block(shape)
        blocks = StepBlock(*(a.reshape(-1, steps, *a.shape[1:]) for a in rows))

        def block(carry: Carry, rows: StepBlock) -> Carry:
            kernel, others = _without(carry.weights, self.kernel)
            inputs = jax.vmap(lambda *row: self.inputs(batch_of(*row)))(rows.indices, rows.counts)
            _, examples, _ = inputs.shape
            inputs = inputs.reshape(steps * examples, -1)
            # Without the barrier, each product transposes the inputs itself, and more slowly.
            turned = jax.lax.optimization_barrier(inputs.T)  # type: ignore[no-untyped-call]
            by_step = [a.reshape(steps, examples, -1) for a in (inputs @ kernel, inputs @ turned)]

            def step(held: Any, row: Any) -> Any:
                carry, moved = held
                (indices, count, rate), at_first, products, start = row
                outputs = at_first + products @ moved
                (loss, (others, metrics)), gradients = jax.value_and_grad(self.loss, has_aux=True)(
                    _with(carry.weights, self.kernel, outputs),
                    (carry.others, carry.metrics),
                    batch_of(indices, count),
                )
                gradient, gradients = _without(gradients, self.kernel)
                moved = jax.lax.dynamic_update_slice(moved, -rate * gradient, (start, 0))
                counted = zip(metrics, carry.metrics, strict=True)
                new = carry._replace(
                    weights=[w - rate * g for w, g in zip(carry.weights, gradients, strict=True)],
                    others=others,
                    metrics=[jnp.where(measured, a, b) for a, b in counted],
                    loss=carry.loss + jnp.where(measured, loss * count, 0.0),
                )
                if shape.skips:
                    new = jax.tree.map(lambda a, b: jnp.where(count > 0, a, b), new, carry)
                return new, moved

            starts = jnp.arange(0, steps * examples, examples)
            held = carry._replace(weights=others), jnp.zeros((len(inputs), kernel.shape[1]))
            carry, moved = scan_rows(step, held, (rows, *by_step, starts))
            kernel = kernel + turned @ moved
            return carry._replace(weights=_with(carry.weights, self.kernel, kernel))

        return scan_rows(block, carry, blocks)


def steps_of_block(shape: Shape) -> int:
    """Returns the number of steps in a block. The number of rows is a multiple of this number."""
    most = _MAX_EXAMPLES // shape.batch_size
    return max((n for n in range(1, most + 1) if shape.rows % n == 0), default=1)


def _without(values: Values, position: int) -> tuple[Any, Values]:
    return values[position], [*values[:position], *values[position + 1 :]]


def _with(values: Values, position: int, value: Any) -> Values:
    return [*values[:position], value, *values[position:]]


def first_layer(
    loss: Loss, weights: Values, state: tuple[Values, Values], batch: Any, shape: Shape
) -> FirstLayer | None:
    """Traces the model's loss with these inputs to find the model's first layer. Returns a
    description of this layer.

    Returns None if the first layer does more than multiply the examples by its kernel, or if single
    steps are as fast as blocks.
    """
    large = [w.size >= _LARGE * shape.batch_size for w in weights]
    if not any(large) or steps_of_block(shape) == 1:
        return None
    traced, result = jax.make_jaxpr(with_fast_convolutions(loss), return_shape=True)(
        weights, state, batch
    )
    program = traced.jaxpr
    cut = len(traced.jaxpr.invars) - len(jax.tree.leaves(batch))
    changing = {*program.invars[:cut]}
    found = (
        (position, product, *_dependencies(program, product.invars[0]))
        for position, kernel in enumerate(program.invars[: len(weights)])
        if large[position] and (product := _only_product(program, kernel)) is not None
    )
    chosen = next((one for one in found if not one[-1] & changing), None)
    if chosen is None:
        return None
    position, product, before, _ = chosen
    inputs = program.replace(invars=program.invars[cut:], outvars=product.invars[:1], eqns=before)
    after = program.replace(
        invars=[product.outvars[0] if v is product.invars[1] else v for v in program.invars],
        eqns=[operation for operation in program.eqns if operation is not product],
    )

    def of_outputs(*taken: Any) -> Any:
        made = _run_program(after, traced.consts, taken)
        return jax.tree.unflatten(jax.tree.structure(result), made)

    return FirstLayer(
        position, lambda batch: _run_program(inputs, traced.consts, batch)[0], of_outputs
    )


def _run_program(program: Jaxpr, constants: list[Any], inputs: Any) -> list[Any]:
    found: list[Any] = jax.core.eval_jaxpr(program, constants, *jax.tree.leaves(inputs))
    return found


def _only_product(program: Jaxpr, kernel: Any) -> Any:
    """Returns the operation that multiplies examples by this kernel, if no other operation uses the
    kernel.
    """
    users: list[Any] = [operation for operation in program.eqns if kernel in operation.invars]
    if len(users) != 1 or kernel in program.outvars:
        return None
    (user,) = users
    is_product = (
        user.primitive.name == "dot_general"
        and user.params["dimension_numbers"] == _PRODUCT
        and user.invars[1] is kernel
        and {str(v.aval.dtype) for v in (*user.invars, *user.outvars)} == {"float32"}
    )
    return user if is_product else None


def _dependencies(program: Jaxpr, value: Any) -> tuple[list[Any], set[Any]]:
    """Returns the operations that a value needs, directly or indirectly."""
    needed = {value}
    operations = []
    for operation in reversed(program.eqns):
        if needed.intersection(operation.outvars):
            operations.append(operation)
            needed.update(v for v in operation.invars if not isinstance(v, Literal))
    return operations[::-1], needed


def scan_rows(step: Callable[[C, Any], C], carry: C, rows: Any, taken: Any = None) -> C:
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
