"""Convolutions and poolings for CPUs, as matrix products and slices.

In a local training, which is a loop, XLA's own convolutions and poolings take several times as long
as these functions. The functions are fast because the examples are the last axis of every array:
neighbouring values in memory then belong to the same place of a picture, so the CPU can compute
with several of them at once.

Arrays have the axes (rows, channels, columns, examples). There can be several axes of columns.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

#: Describes an array by its shape and dtype.
array_of: Callable[..., Any] = jax.ShapeDtypeStruct


def convolution(
    x: Any, kernel: Any, strides: Sequence[int], steps: Sequence[int], groups: int, precision: Any
) -> Any:
    """Returns the convolution of ``x``.

    kernel: has the axes (rows, columns, channels, filters).
    strides, steps: for rows and columns, the distance between two windows, and the distance between
    two places in a window.
    """
    if groups > 1 and groups == x.shape[1]:
        return _convolve_depthwise(x, kernel, strides, steps)
    if groups == 1:
        return _convolve_dense(x, kernel, strides, steps, precision)
    # One program for all groups: some models have 32, which would take long to compile singly.
    of_group = partial(_convolve_dense, strides=strides, steps=steps, precision=precision)
    x = x.reshape(x.shape[0], groups, -1, *x.shape[2:])
    kernel = kernel.reshape(*kernel.shape[:-1], groups, -1)
    found = jax.vmap(of_group, (1, -2), 1)(x, kernel)
    return found.reshape(found.shape[0], -1, *found.shape[3:])


def _convolve_dense(
    x: Any, kernel: Any, strides: Sequence[int], steps: Sequence[int], precision: Any
) -> Any:
    """Multiply all windows that begin in the same row by the kernel, row by row. The values of such
    windows fit into the CPU's cache.
    """
    height, *columns, _, filters = kernel.shape
    reach = (height - 1) * steps[0] + 1
    rows = np.arange(0, x.shape[0] - reach + 1, strides[0])
    product: Callable[..., Any] = partial(jnp.matmul, precision=precision)

    def beside(x: Any) -> Any:
        """Returns an array with all columns of each window, but only one of its rows."""
        window = (1, 1, *columns, 1)
        distances = (1, 1, *strides[1:], 1)
        return jnp.stack(window_slices(x, window, distances, (1, 1, *steps[1:], 1)), 1)

    size = jax.eval_shape(beside, x).shape[3:]
    places = math.prod(size)

    def windows(x: Any, row: Any) -> Any:
        """Returns the windows that begin in this row, with a column for each place. These values
        are neighbours in memory, which makes this function fast.
        """
        return lax.dynamic_slice_in_dim(x, row, reach)[:: steps[0]].reshape(-1, places)

    def forward(x: Any, kernel: Any) -> Any:
        taken = beside(x)
        weights = kernel.reshape(-1, filters).T

        def of_row(_: None, row: Any) -> tuple[None, Any]:
            return None, product(weights, windows(taken, row))

        found = lax.scan(of_row, None, rows, unroll=2)[1]
        return found.reshape(-1, filters, *size), (taken, kernel)

    def backward(known: Any, gradient: Any) -> Any:
        taken, kernel = known
        weights = kernel.reshape(-1, filters)
        like = array_of((height, *x.shape[1:]), x.dtype)
        back = jax.linear_transpose(beside, like)

        def of_row(sums: Any, inputs: Any) -> tuple[Any, None]:
            (of_x, of_weights) = sums
            (row, gradient) = inputs
            of_weights += product(windows(taken, row), gradient.T)
            more = product(weights, gradient)
            (more,) = back(more.reshape(height, *taken.shape[1:]))
            old = lax.dynamic_slice_in_dim(of_x, row, reach)
            new = old + more if steps[0] == 1 else old.at[:: steps[0]].add(more)
            return (lax.dynamic_update_slice_in_dim(of_x, new, row, 0), of_weights), None

        start = jnp.zeros(x.shape, x.dtype), jnp.zeros(weights.shape, x.dtype)
        gradient = gradient.reshape(len(rows), filters, places)
        (of_x, of_weights), _ = lax.scan(of_row, start, (rows, gradient), unroll=2)
        return of_x, of_weights.reshape(kernel.shape)

    @jax.custom_vjp
    def convolved(x: Any, kernel: Any) -> Any:
        return forward(x, kernel)[0]

    convolved.defvjp(forward, backward)
    return convolved(x, kernel)


def _convolve_depthwise(x: Any, kernel: Any, strides: Sequence[int], steps: Sequence[int]) -> Any:
    """Convolve each channel separately. If there are more filters than channels, convolve each
    channel several times.

    The gradient is written by hand, because JAX's own gradient takes several times as long.
    """
    filters = kernel.shape[-1]

    def along(sizes: Sequence[int], other: int = 1) -> tuple[int, ...]:
        return (sizes[0], other, *sizes[1:], other)

    window = along(kernel.shape[:-2])
    strides = along(strides)
    steps = along(steps)

    def weighted(x: Any, weights: Any, strides: Sequence[int]) -> Any:
        shape = (-1, *[1] * (x.ndim - 2))
        pairs = zip(window_slices(x, window, strides, steps), weights, strict=True)
        return sum(part * w.reshape(shape) for part, w in pairs)

    @jax.custom_vjp
    def convolved(x: Any, weights: Any) -> Any:
        return weighted(x, weights, strides)

    def backward(known: Any, gradient: Any) -> Any:
        x, weights = known
        of_weights = []
        for part in window_slices(x, window, strides, steps):
            product = part * gradient
            for _ in range(x.ndim - 2):  # separate sums for each axis are faster
                product = product.sum(-1)
            of_weights.append(product.sum(0))
        edges = []
        for axis, (size, stride, step) in enumerate(zip(window, strides, steps, strict=True)):
            taken = (gradient.shape[axis] - 1) * stride + 1
            edges.append(((size - 1) * step, x.shape[axis] - taken, stride - 1))
        gradient = lax.pad(gradient, jnp.zeros((), x.dtype), edges)
        return weighted(gradient, weights[::-1], [1] * len(window)), jnp.stack(of_weights)

    convolved.defvjp(lambda x, weights: (convolved(x, weights), (x, weights)), backward)
    return convolved(jnp.repeat(x, filters // x.shape[1], 1), kernel.reshape(-1, filters))


def max_pool(x: Any, window: Sequence[int], strides: Sequence[int]) -> Any:
    """Returns the greatest value of each window. If several values are equally large, the first one
    gets the gradient.

    The arguments have one number for each axis of ``x``. The function handles one row of the result
    after the other. Otherwise, XLA would compute all values again for the gradient.
    """
    height = window[0]
    stride = strides[0]
    rows = np.arange(0, x.shape[0] - height + 1, stride)

    def forward(x: Any) -> Any:
        def of_row(_: None, row: Any) -> tuple[None, Any]:
            taken = lax.dynamic_slice_in_dim(x, row, height)
            found, *others = window_slices(taken, window, strides)
            place = jnp.zeros(found.shape, jnp.int32)
            for i, part in enumerate(others, 1):
                place = jnp.where(part > found, i, place)
                found = jnp.maximum(part, found)
            return None, (found[0], place[0])

        found, place = lax.scan(of_row, None, rows)[1]
        return found, place

    def backward(known: Any, gradient: Any) -> Any:
        place = known
        shape = x.shape
        taken = (height, *shape[1:])

        def of_row(of_x: Any, inputs: Any) -> tuple[Any, None]:
            row, place, gradient = inputs
            more = _spread(place[None], gradient[None], window, strides, taken)
            if height > stride:
                more += lax.dynamic_slice_in_dim(of_x, row, height)
            return lax.dynamic_update_slice_in_dim(of_x, more, row, 0), None

        start = jnp.zeros(shape, gradient.dtype)
        return (lax.scan(of_row, start, (rows, place, gradient))[0],)

    @jax.custom_vjp
    def pooled(x: Any) -> Any:
        return forward(x)[0]

    pooled.defvjp(forward, backward)
    return pooled(x)


def _spread(
    place: Any, values: Any, window: Sequence[int], strides: Sequence[int], shape: Sequence[int]
) -> Any:
    """Put each value at its place in its window, and add up the values of the same place."""
    if tuple(window) == tuple(strides):
        return _into_tiles(place, values, window, shape)
    like = array_of(tuple(shape), values.dtype)
    back = jax.linear_transpose(lambda x: window_slices(x, window, strides), like)
    (found,) = back([jnp.where(place == i, values, 0) for i in range(math.prod(window))])
    return found


def _into_tiles(place: Any, values: Any, window: Sequence[int], shape: Sequence[int]) -> Any:
    """Put each value at its place in its window. The windows do not overlap."""
    inside = [2 * axis + 1 for axis in range(len(window))]
    numbers = np.arange(math.prod(window), dtype=np.int32)
    numbers = np.expand_dims(numbers.reshape(window), tuple(axis - 1 for axis in inside))
    place, values = (jnp.expand_dims(a, inside) for a in (place, values))
    found = jnp.where(numbers == place, values, 0)
    sizes = [n * size for n, size in zip(place.shape[::2], window, strict=True)]
    rest = [(0, whole - size, 0) for whole, size in zip(shape, sizes, strict=True)]
    return lax.pad(found.reshape(sizes), jnp.zeros((), found.dtype), rest)


def window_slices(
    x: Any, window: Sequence[int], strides: Sequence[int], steps: Sequence[int] | None = None
) -> list[Any]:
    """Returns one array for each place in the window, in the order of the kernel. The array has
    every window's value at this place.

    The other arguments have one number for each axis of ``x``.
    """
    steps = steps or [1] * len(window)
    reach = [(size - 1) * step for size, step in zip(window, steps, strict=True)]
    found = []
    for place in itertools.product(*map(range, window)):
        starts = [i * step for i, step in zip(place, steps, strict=True)]
        ends = [start + extent - r for start, extent, r in zip(starts, x.shape, reach, strict=True)]
        found.append(lax.slice(x, starts, ends, strides))
    return found
