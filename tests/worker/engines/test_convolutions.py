"""Convolutions and poolings computed otherwise: the same values and gradients, at any setting."""

from typing import Any

import numpy as np
import pytest

pytest.importorskip("jax", reason="the extra jax is not installed")

import jax
from hypothesis import given, settings
from hypothesis import strategies as st
from jax import lax

from fluffle.worker.engines.jax.convolution_rewrite import with_fast_convolutions
from tests.worker.xla import UNOPTIMISED, quick_options

pytestmark = pytest.mark.slow

ORDERS = ("NHWC", "HWIO", "NHWC"), ("NCHW", "OIHW", "NCHW"), ("NHWC", "OIHW", "NCHW")
pair = st.tuples(st.integers(1, 3), st.integers(1, 3))
padding = st.sampled_from([((0, 0), (0, 0)), ((2, 0), (1, 3)), ((-1, 0), (0, 1))])
few = settings(max_examples=40, deadline=None, derandomize=True)


def compare(function: Any, *inputs: Any, left: str, options: dict[str, int] | None = None) -> None:
    """A function's sum of squares, and its gradient, as they are and rewritten, in two lanes."""

    def squares(*inputs: Any) -> Any:
        return (function(*inputs) ** 2).sum()

    every = tuple(range(len(inputs)))
    stacked = [np.stack([a, -a]) for a in inputs]

    def both(*stacked: Any) -> Any:
        return [
            jax.vmap(jax.value_and_grad(one, every))(*stacked)
            for one in (squares, with_fast_convolutions(squares))
        ]

    compiled = jax.jit(both).lower(*stacked).compile(compiler_options=options or quick_options())
    plain, ours = compiled(*stacked)
    for a, b in zip(jax.tree.leaves(plain), jax.tree.leaves(ours), strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-3)
    assert left not in str(jax.make_jaxpr(with_fast_convolutions(squares))(*inputs))


def convolve(
    window: Any,
    strides: Any,
    holes: Any,
    between: Any,
    edges: Any,
    groups: int,
    channels: int,
    order: Any,
) -> None:
    """A convolution is what it was. between: zeros among the inputs; holes: within the window."""
    rng = np.random.default_rng(0)
    sizes = {"N": 2, "H": 9, "W": 8, "C": channels}
    x = rng.normal(size=[sizes[axis] for axis in order[0]]).astype("float32")
    sizes = {"H": window[0], "W": window[1], "I": channels // groups, "O": 8}
    kernel = rng.normal(size=[sizes[axis] for axis in order[1]]).astype("float32")

    def convolved(x: Any, kernel: Any) -> Any:
        return lax.conv_general_dilated(
            *(x, kernel / channels, strides, edges, between, holes, order),
            feature_group_count=groups,
        )

    compare(convolved, x, kernel, left="conv_general_dilated")


def pool(window: Any, strides: Any, edges: str, greatest: bool) -> None:
    """A pooling is what it was."""
    # Given whole numbers, many of them alike: the first of these has the gradient
    x = np.random.default_rng(0).integers(-3, 3, (2, 9, 8, 3)).astype("float32")
    kind, start = (lax.max, -np.inf) if greatest else (lax.add, 0.0)

    def pooled(x: Any) -> Any:
        return lax.reduce_window(x, start, kind, (1, *window, 1), (1, *strides, 1), edges)

    compare(pooled, x, left="reduce_window")


@pytest.mark.parametrize(
    "how",
    [
        ((3, 3), (1, 1), (1, 1), (1, 1), ((1, 1), (1, 1)), 1, 4, ORDERS[0]),
        ((3, 2), (2, 1), (1, 2), (1, 1), ((2, 0), (1, 3)), 1, 128, ORDERS[1]),
        ((2, 3), (1, 3), (2, 1), (3, 1), ((-1, 0), (0, 1)), 2, 4, ORDERS[2]),
        ((3, 2), (2, 3), (1, 2), (1, 2), ((2, 0), (1, 3)), 4, 4, ORDERS[0]),
    ],
    ids=["as most are", "many channels", "groups", "each channel by itself"],
)
def test_a_convolution_is_what_it_was(how: Any) -> None:
    convolve(*how)


@pytest.mark.parametrize("greatest", [True, False])
@pytest.mark.parametrize(
    ("window", "strides", "edges"), [((2, 2), (2, 2), "VALID"), ((3, 2), (2, 1), "SAME")]
)
def test_a_pooling_is_what_it_was(window: Any, strides: Any, edges: str, greatest: bool) -> None:
    pool(window, strides, edges, greatest)


@pytest.mark.parametrize(
    "unusual",
    [
        lambda x, kernel: lax.conv(x[:0], kernel, (1, 1), "SAME"),
        lambda x, kernel: lax.conv(x, kernel, (1, 1), "VALID"),
        lambda x, _: lax.reduce_window(x, -np.inf, lax.max, (1, 1, 3, 3), (1, 1, 1, 1), "VALID"),
        lambda x, kernel: lax.conv_general_dilated(
            *(x.astype("bfloat16"), kernel[:, :1].astype("bfloat16"), (1, 1), "SAME"),
            feature_group_count=2,
            preferred_element_type="float32",
        ),
    ],
    ids=["no examples", "too large a kernel", "too large a window", "a result of another dtype"],
)
def test_unusual_convolutions_and_poolings_are_not_changed(unusual: Any) -> None:
    compare(
        unusual, np.ones((2, 2, 2, 4), "float32"), np.ones((4, 2, 3, 3), "float32"), left="scan"
    )


@pytest.mark.nightly
@few
@given(
    window=pair,
    strides=pair,
    holes=pair,
    between=pair,
    edges=padding,
    groups=st.sampled_from([1, 2, 4]),
    channels=st.sampled_from([4, 128]),
    order=st.sampled_from(ORDERS),
)
def test_any_convolution_is_what_it_was(**how: Any) -> None:
    convolve(**how)


@pytest.mark.nightly
@few
@given(window=pair, strides=pair, edges=st.sampled_from(["SAME", "VALID"]), greatest=st.booleans())
def test_any_pooling_is_what_it_was(**how: Any) -> None:
    pool(**how)


@jax.custom_jvp
def doubled(_: Any, scale: Any) -> Any:
    return 2 * scale


doubled.defjvp(lambda inputs, tangents: (2 * inputs[1], 2 * tangents[1]))


def normalised(x: Any) -> Any:
    """Group normalisation, with two groups of channels."""
    groups = x.reshape(*x.shape[:-1], 2, -1)
    mean = groups.mean((1, 2, 4), keepdims=True)
    return ((groups - mean) / (1 + groups.std((1, 2, 4), keepdims=True))).reshape(x.shape)


@pytest.mark.parametrize(
    "following",
    [
        jax.nn.relu,
        jax.nn.softplus,
        normalised,
        lambda x: jax.nn.silu(x) + x.transpose(0, 2, 1, 3),
        lambda x: x * x.mean((1, 2), keepdims=True) + x.max((0, 3), keepdims=True),
        lambda x: np.arange(4) * jax.numpy.concatenate([x, 2 * x], 1),
        lambda x: jax.numpy.pad(x, ((0, 0), (1, 0), (0, 2), (0, 0))).clip(-1, 1),
        lambda x: x * doubled(x, x.mean()),
        lambda x: x.reshape(3, -1) @ np.ones((64, 2)),
        lambda x: x.reshape(3, 2, 8, 4).sum(1),
        lambda x: jax.nn.softmax(x) + jax.numpy.cumsum(x, 1),
    ],
)  # fmt: skip
def test_what_follows_a_convolution_is_what_it_was(following: Any) -> None:
    rng = np.random.default_rng(0)
    x, kernel = (rng.normal(size=size).astype("float32") for size in ((3, 6, 6, 2), (3, 3, 2, 4)))

    def network(x: Any, kernel: Any) -> Any:
        order = ("NHWC", "HWIO", "NHWC")
        return following(
            lax.conv_general_dilated(x, kernel, (1, 1), "VALID", dimension_numbers=order)
        )

    compare(network, x, kernel, left="conv_general_dilated")


def test_loops_are_rewritten_too() -> None:
    x, kernel = np.ones((3, 2, 8, 8, 1), "float32"), np.ones((3, 3, 1, 2), "float32")

    def looped(x: Any, kernel: Any) -> Any:
        def step(total: Any, one: Any) -> Any:
            order = ("NHWC", "HWIO", "NHWC")
            found = lax.conv_general_dilated(one, kernel, (1, 1), "SAME", dimension_numbers=order)
            return total + found.sum(), found

        return lax.scan(step, 0.0, x)[1]

    compare(looped, x, kernel, left="conv_general_dilated")


def test_one_place_has_the_gradient_of_a_pooling_whose_inputs_are_computed_twice() -> None:
    # Given a convolution that XLA computes again for the gradient, with other rounding
    rng = np.random.default_rng(0)
    x, kernel = (rng.normal(size=size).astype("float32") for size in ((5, 6, 6, 2), (2, 2, 1, 2)))

    def pooled(x: Any, kernel: Any) -> Any:
        order = ("NHWC", "HWIO", "NHWC")
        found = lax.conv_general_dilated(
            *(x, kernel, (1, 1), "SAME"), dimension_numbers=order, feature_group_count=2
        )
        found = jax.nn.relu(found + 0.1)
        return lax.reduce_window(found, -np.inf, lax.max, (1, 2, 2, 1), (1, 2, 2, 1), "VALID")

    compare(pooled, x, kernel, left="reduce_window", options=UNOPTIMISED)
