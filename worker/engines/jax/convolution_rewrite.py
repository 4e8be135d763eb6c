"""Replaces convolutions and poolings in a traced function by those of ``cpu_convolutions``, which
are fast in XLA on CPUs.

The functions of ``cpu_convolutions`` need another order of axes than models have. Changing the
order takes longer than the convolutions themselves. So an array keeps this order until an operation
needs the model's order: activations, normalisations and other simple operations work in any order.

JAX can compute gradients of the replacements, and can run them for several lanes at once. Very
large windows, and loops other than ``scan``, are not changed.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import Jaxpr, Literal

from fluffle.worker.engines.jax import cpu_convolutions

#: The new program has one or more slices for each place in a window. With larger windows, JAX would
#: need very long to compile the program.
_MAX_PLACES = 64
#: Convolutions over all channels need only one slice for each column of a window.
_MAX_COLUMNS = 256

#: Operations that compute each value of the result from the values at the same place of the inputs.
# fmt: off
_BY_VALUE = frozenset((
    "abs", "add", "add_any", "and", "ceil", "clamp", "convert_element_type", "copy", "cos", "div",
    "eq", "erf", "erfc", "exp", "exp2", "expm1", "floor", "ge", "gt", "integer_pow", "is_finite",
    "le", "log", "log1p", "logistic", "lt", "max", "min", "mul", "ne", "neg", "not", "or", "pow",
    "round", "rsqrt", "select_n", "sign", "sin", "sqrt", "square", "stop_gradient", "sub", "tanh",
))
# fmt: on
_REDUCING = frozenset(("reduce_sum", "reduce_max", "reduce_min", "reduce_prod"))


class _Transposition(NamedTuple):
    """An array whose axes are in another order than in the model."""

    array: Any
    #: For each axis of ``array``, its number in the model.
    order: tuple[int, ...]


def with_fast_convolutions(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function with the same result as ``function``, but with faster convolutions and
    poolings.
    """

    def call(*inputs: Any) -> Any:
        traced, result = jax.make_jaxpr(function, return_shape=True)(*inputs)
        found = _run_program(traced.jaxpr, traced.consts, jax.tree.leaves(inputs))
        return jax.tree.unflatten(jax.tree.structure(result), map(_plain, found))

    return call


def _run_program(program: Jaxpr, constants: Sequence[Any], inputs: Sequence[Any]) -> list[Any]:
    """Run the program, operation by operation. Returns the program's results."""
    values = dict(zip([*program.constvars, *program.invars], [*constants, *inputs], strict=True))

    def read(variables: Sequence[Any]) -> list[Any]:
        return [v.val if isinstance(v, Literal) else values[v] for v in variables]

    for operation in program.eqns:
        found = _result(program, operation, read(operation.invars))
        values.update(zip(operation.outvars, found, strict=True))
    return read(program.outvars)


def _result(program: Any, operation: Any, inputs: list[Any]) -> Sequence[Any]:
    how = operation.params
    name = operation.primitive.name
    if name in ("jit", "pjit"):
        return _run_program(how["jaxpr"].jaxpr, how["jaxpr"].consts, inputs)
    if name == "conv_general_dilated" and _is_known(operation):
        return [_convolution(inputs[0], _plain(inputs[1]), how)]
    if name in ("reduce_window_max", "reduce_window_sum") and _is_pooling(operation):
        return [_pooling(inputs[0], how, greatest=name.endswith("max"))]
    order = next((x.order for x in inputs if isinstance(x, _Transposition)), None)
    if order is not None:
        found = _in_order(order, program, operation, inputs)
        if found is not None:
            return found
    if name == "scan":
        operation = operation.replace(params=how | {"jaxpr": _body(how["jaxpr"])})
    return _operation_function(program, operation)(*map(_plain, inputs))


def _operation_function(program: Any, operation: Any) -> Callable[..., Sequence[Any]]:
    """Returns a function that carries out only this operation."""

    def run(*inputs: Any) -> Sequence[Any]:
        pairs = zip(operation.invars, inputs, strict=True)
        taken = {v: a for v, a in pairs if not isinstance(v, Literal)}
        alone = program.replace(
            constvars=[], invars=[*taken], outvars=operation.outvars, eqns=[operation]
        )
        found: Sequence[Any] = jax.core.eval_jaxpr(alone, [], *taken.values())
        return found

    return run


def _body(of_loop: Jaxpr) -> Jaxpr:
    def body(*inputs: Any) -> list[Any]:
        return [*map(_plain, _run_program(of_loop.jaxpr, of_loop.consts, inputs))]

    return jax.make_jaxpr(body)(*of_loop.in_avals)


# ---- the order of axes


def _plain(x: Any) -> Any:
    """Returns the array with the model's order of axes."""
    if not isinstance(x, _Transposition):
        return x
    return jnp.transpose(x.array, [x.order.index(axis) for axis in range(len(x.order))])


def _transpose_to(x: Any, order: Sequence[int]) -> Any:
    """Returns the array with this order of axes."""
    if isinstance(x, _Transposition) and x.order == tuple(order):
        return x.array
    return jnp.transpose(_plain(x), order)


def _in_order(
    order: tuple[int, ...], program: Any, operation: Any, inputs: Sequence[Any]
) -> Sequence[Any] | None:
    """Carry out an operation without changing the order of axes. Returns None if the operation
    needs the model's order.
    """
    how = operation.params
    name = operation.primitive.name
    if name == "reshape":
        found = _reshaped(inputs[0], how["new_sizes"])
        return None if found is None else [found]
    if any(v.aval.ndim not in (0, len(order)) for v in operation.invars):
        return None
    arrays = [
        _transpose_to(x, order) if v.aval.ndim else x
        for v, x in zip(operation.invars, inputs, strict=True)
    ]
    if name in _BY_VALUE:
        return [_Transposition(operation.primitive.bind(*arrays, **how), order)]
    if name == "custom_jvp_call" and _is_activation(operation):
        found = _activation(_operation_function(program, operation), operation, order)(*arrays)
        return [_Transposition(found, order)]
    if name in _REDUCING:
        axes = tuple(sorted(order.index(axis) for axis in how["axes"]))
        found = operation.primitive.bind(*arrays, **how | {"axes": axes})
        left = [axis for axis in order if axis not in how["axes"]]
        return [jnp.transpose(found, [left.index(axis) for axis in sorted(left)])]
    if name == "concatenate":
        return [_Transposition(lax.concatenate(arrays, order.index(how["dimension"])), order)]
    if name == "pad":
        edges = [how["padding_config"][axis] for axis in order]
        return [_Transposition(lax.pad(arrays[0], arrays[1], edges), order)]
    return None


def _reshaped(x: _Transposition, sizes: Sequence[int]) -> _Transposition | None:
    """Divide an axis into several, or join axes that are neighbours in both orders, as group
    normalisations do. Returns None for other changes of the shape.
    """
    old = [x.array.shape[x.order.index(axis)] for axis in range(len(x.order))]
    #: For each axis in the model, the new axes that it becomes. Joined axes stand at the first one.
    becomes: dict[int, list[int]] = {}
    i = j = 0
    while i < len(old) and j < len(sizes):
        first = i
        begins = j
        left = old[i]
        right = sizes[j]
        while left != right:
            if left < right:
                i += 1
                if i == len(old):
                    return None
                left *= old[i]
            else:
                j += 1
                if j == len(sizes):
                    return None
                right *= sizes[j]
        at = x.order.index(first)
        if x.order[at : at + i - first + 1] != tuple(range(first, i + 1)):
            return None
        becomes[first] = [*range(begins, j + 1)]
        i = i + 1
        j = j + 1
    if i != len(old) or j != len(sizes):
        return None
    order = tuple(new for axis in x.order for new in becomes.get(axis, ()))
    return _Transposition(x.array.reshape([sizes[axis] for axis in order]), order)


def _is_activation(operation: Any) -> bool:
    """Returns whether this function with its own derivative, such as ReLU, computes each value
    from one value.
    """

    def is_by_value(program: Jaxpr) -> bool:
        return all(
            is_by_value(step.params["jaxpr"].jaxpr)
            if step.primitive.name in ("jit", "pjit")
            else step.primitive.name in _BY_VALUE
            for step in program.eqns
        )

    floating = all(jnp.issubdtype(v.aval.dtype, jnp.floating) for v in operation.invars)
    variables = not any(isinstance(v, Literal) for v in operation.invars)
    one = [v.aval.ndim for v in operation.outvars] == [max(v.aval.ndim for v in operation.invars)]
    return floating and variables and one and is_by_value(operation.params["call_jaxpr"].jaxpr)


def _activation(
    original: Callable[..., Any], operation: Any, order: tuple[int, ...]
) -> Callable[..., Any]:
    """Returns an activation, with its derivative, for arrays in this order of axes."""
    kinds = [cpu_convolutions.array_of(v.aval.shape, v.aval.dtype) for v in operation.invars]

    def computed(program: Jaxpr, arrays: Sequence[Any]) -> list[Any]:
        values = [_Transposition(a, order) if a.ndim else a for a in arrays]
        found = _run_program(program.jaxpr, program.consts, values)
        return [_transpose_to(value, order) for value in found]

    @jax.custom_jvp
    def activation(*arrays: Any) -> Any:
        return computed(operation.params["call_jaxpr"], arrays)[0]

    @activation.defjvp
    def derivative(arrays: Any, tangents: Any) -> Any:
        traced = jax.make_jaxpr(partial(jax.jvp, original))(kinds, kinds)
        return tuple(computed(traced, [*arrays, *tangents]))

    return activation


# ---- convolutions and poolings


def _is_usual(operation: Any) -> bool:
    """Returns whether all inputs and results have the same floating dtype, and none is empty."""
    arrays = [v.aval for v in (*operation.invars, *operation.outvars)]
    dtype = arrays[0].dtype
    return jnp.issubdtype(dtype, jnp.floating) and all(a.dtype == dtype and a.size for a in arrays)


def _is_known(operation: Any) -> bool:
    how = operation.params
    kernel = operation.invars[1].aval
    places = [kernel.shape[i] for i in how["dimension_numbers"].rhs_spec[2:]]
    if how["feature_group_count"] > 1:
        few = math.prod(places) <= _MAX_PLACES
    else:
        few = math.prod(places[1:] or places) <= _MAX_COLUMNS
    return few and how["batch_group_count"] == 1 and _is_usual(operation)


def _convolution(x: Any, kernel: Any, how: dict[str, Any]) -> _Transposition:
    numbers = how["dimension_numbers"]
    strides = how["window_strides"]
    steps = how["rhs_dilation"]

    def order(spec: Sequence[int]) -> tuple[int, ...]:
        """Returns (rows, channels, columns, examples). In one dimension, there are no rows."""
        examples, channels, *places = spec
        rows = places[:-1][:1]
        return (*rows, channels, *places[len(rows) :], examples)

    x = _transpose_to(x, order(numbers.lhs_spec))
    kernel = jnp.transpose(kernel, (*numbers.rhs_spec[2:], *numbers.rhs_spec[1::-1]))
    edges = [
        (low, high, step - 1)
        for (low, high), step in zip(how["padding"], how["lhs_dilation"], strict=True)
    ]
    flat = len(edges) == 1
    if flat:
        x = x[None]
        kernel = kernel[None]
        edges = [(0, 0, 0), *edges]
        strides = (1, *strides)
        steps = (1, *steps)
    x = lax.pad(x, jnp.zeros((), x.dtype), [edges[0], (0, 0, 0), *edges[1:], (0, 0, 0)])
    groups = how["feature_group_count"]
    precision = how["precision"]
    found = cpu_convolutions.convolution(x, kernel, strides, steps, groups, precision)
    return _Transposition(found[0] if flat else found, order(numbers.out_spec))


def _is_pooling(operation: Any) -> bool:
    how = operation.params
    whole = {*how["base_dilation"], *how["window_dilation"]} == {1}
    few = math.prod(how["window_dimensions"]) <= _MAX_PLACES
    return whole and few and _is_usual(operation)


def _pooling(x: Any, how: dict[str, Any], greatest: bool) -> _Transposition:
    order = x.order if isinstance(x, _Transposition) else tuple(range(x.ndim))
    names = ("window_dimensions", "window_strides", "padding")
    window, strides, edges = ([how[name][axis] for axis in order] for name in names)
    x = _transpose_to(x, order)
    over = jnp.asarray(-jnp.inf if greatest else 0, x.dtype)
    x = lax.pad(x, over, [(low, high, 0) for low, high in edges])
    if greatest:
        return _Transposition(cpu_convolutions.max_pool(x, window, strides), order)
    return _Transposition(
        reduce(jnp.add, cpu_convolutions.window_slices(x, window, strides)), order
    )
