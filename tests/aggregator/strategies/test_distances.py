"""Krum ranks updates as if it had subtracted each pair, whatever their lengths are."""

import numpy as np
import pytest

from fluffle.aggregator.strategies.arithmetic.distances import distance_bounds, distances_from
from fluffle.aggregator.strategies.arithmetic.server_optimizers import Sgd
from fluffle.aggregator.strategies.methods.krum import Krum

#: Each changes random updates, which are the rows.
KINDS = {
    "random": lambda rng, rows: rows,
    "one is very long": lambda rng, rows: np.vstack([rows[:1] * 1e28, rows[1:]]),
    "all lengths": lambda rng, rows: rows * 10 ** rng.uniform(-28, 28, (len(rows), 1)),
    "nearly all in common": lambda rng, rows: rows[0] + rows * 10 ** rng.uniform(-9, -5),
    "some agree": lambda rng, rows: rows[rng.integers(3, size=len(rows))],
    "equal distances": lambda rng, rows: np.sign(rows) + 2.0**23,
    "squares round to 0": lambda rng, rows: rows * 1e-162,
}


def buffer_of(rows):
    state = {}
    for prefix, row in [("model", rows[0]), *((f"buffer/{i}", one) for i, one in enumerate(rows))]:
        state |= {f"{prefix}/trainable/{i}": a for i, a in enumerate(np.array_split(row, 3))}
        state[f"{prefix}/non_trainable/0"] = np.array(1e9 * len(state))
    return state


def by_differences(rows):
    distances = np.zeros((len(rows), len(rows)))
    for tensor in np.array_split(rows.astype(np.float64), 3, axis=1):
        for i in range(len(rows) - 1):
            difference = tensor[i + 1 :] - tensor[i]
            distances[i, i + 1 :] += np.einsum("jk,jk->j", difference, difference)
    return distances + distances.T


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("kind", KINDS)
def test_the_ranking_is_that_of_the_differences(kind, dtype):
    rng = np.random.default_rng(0)
    for _ in range(20):
        n, size = int(rng.integers(3, 20)), int(rng.choice([1, 7, 3000]))
        rows = KINDS[kind](rng, rng.normal(size=(n, size))).astype(dtype)
        state, numbers, exact = buffer_of(rows), [*range(n)], by_differences(rows)
        krum = Krum(Sgd(1.0), int(rng.integers((n - 1) // 2)))
        lower, upper = distance_bounds(state, numbers)
        assert ((lower <= exact) & (exact <= upper)).all()
        assert np.array_equal(distances_from(state, numbers, numbers), exact)
        assert krum.ranking(state, numbers) == [*np.argsort(krum.scores(exact), kind="stable")]


def test_a_very_long_update_widens_only_its_own_bounds():
    rows = np.random.default_rng(0).normal(size=(9, 400_000)).astype(np.float32)
    rows[0] *= 1e28
    for bound in distance_bounds(buffer_of(rows), [*range(9)]):
        np.testing.assert_allclose(bound[1:, 1:], by_differences(rows[1:]), rtol=1e-8, atol=1e-3)
