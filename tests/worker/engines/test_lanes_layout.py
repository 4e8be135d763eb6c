"""How the JAX engine lays trainings out as rows of examples."""

import numpy as np
import pytest

from fluffle.worker.engines.jax.step_layout import (
    Shape,
    epoch_orders,
    layout,
    round_up,
    shape_of,
)


@pytest.mark.parametrize(
    ("examples", "padded", "expected"),
    [
        (60, True, Shape(2, 64, 10, 0, masked=True)),
        (5, True, Shape(2, 64, 10, 0, masked=True)),
        (641, True, Shape(2, 512, 10, 0, masked=True)),
        (64, False, Shape(2, 64, 10, 4, masked=False)),
        (5, False, Shape(2, 0, 1, 5, masked=False)),
    ],
)
def test_shapes(examples: int, padded: bool, expected: Shape) -> None:
    assert shape_of(examples, 2, 10, padded) == expected


def test_sizes_are_rounded_up_by_a_half_at_most() -> None:
    steps = range(1, 2000)
    assert all(n <= round_up(n) <= max(n, 1.5 * n) for n in steps)
    assert len({round_up(n) for n in steps}) < 24


def test_a_client_is_not_filled_up_to_a_far_larger_batch() -> None:
    sizes = [shape_of(examples, 1, 2**30, padded=True).batch_size for examples in (1, 32, 90)]
    assert sizes == [32, 32, 96]


@pytest.mark.parametrize("examples", [1, 5, 10, 60, 64, 73])
@pytest.mark.parametrize("padded", [True, False])
def test_each_epoch_has_every_example_once(examples: int, padded: bool) -> None:
    shape = shape_of(examples, 3, 10, padded)
    # Others of the same shape are laid out with them.
    sizes = [n for n in range(1, 100) if shape_of(n, 3, 10, padded) == shape]
    mine = [np.arange(100, 100 + n, dtype=np.int32) for n in sizes]
    seeds = np.arange(len(sizes), dtype=np.uint64)
    found = layout(mine, shape, seeds)
    for i, indices in enumerate(mine):
        orders = []
        for rows, counts, rest in zip(
            found.indices[i], found.counts[i], found.rest[i], strict=True
        ):
            taken = [*(e for row, n in zip(rows, counts, strict=True) for e in row[:n]), *rest]
            assert sorted(taken) == indices.tolist()
            orders.append(tuple(taken))
        # What fills up is its own as well
        assert np.isin(found.indices[i], indices).all()
        # In an order of its own, whoever the others are
        assert len(indices) == 1 or len(set(orders)) > 1
        alone = layout([indices], shape, seeds[i : i + 1])
        assert np.array_equal(alone.indices[0], found.indices[i])
        assert np.array_equal(alone.rest[0], found.rest[i])


def test_orders_are_as_likely_as_each_other() -> None:
    found = epoch_orders(np.arange(60_000, dtype=np.uint64), np.full(60_000, 4), 1)[:, 0]
    _, counts = np.unique(found, axis=0, return_counts=True)
    assert len(counts) == 24
    expected = len(found) / 24
    assert ((counts - expected) ** 2 / expected).sum() < 49.7  # chi-squared, 23 degrees, p = 0.001


@pytest.mark.parametrize("sizes", [(3,), (8,), (15, 7, 31), (16, 40)])
def test_padding_changes_no_batch(sizes):
    examples = [np.arange(100 * i, 100 * i + size, dtype=np.int32) for i, size in enumerate(sizes)]
    seeds = np.arange(len(sizes), dtype=np.uint64)

    def batches(padded):
        found = layout(examples, shape_of(max(sizes), 2, 8, padded), seeds)
        for training in zip(*found, strict=True):
            for rows, counts, rest in zip(*training, strict=True):
                yield from (row[:n].tolist() for row, n in zip(rows, counts, strict=True) if n)
                yield from [rest.tolist()] if len(rest) else []

    assert [*batches(padded=True)] == [*batches(padded=False)]
