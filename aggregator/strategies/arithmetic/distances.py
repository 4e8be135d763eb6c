"""Squared distances between the updates in a buffer, over ``trainable`` tensors.

Inner products give all distances quickly, but their rounding errors grow with the updates' lengths,
and differ between machines. So they give only bounds. Differences give the distances themselves.
"""

from collections.abc import Iterable, Iterator

import numpy as np

from fluffle.aggregator.strategies.arithmetic.buffered_updates import rows_of
from fluffle.aggregator.strategies.arithmetic.state_operations import is_non_trainable
from fluffle.aggregator.strategies.arithmetic.summation import Sum, blocks
from fluffle.aggregator.strategies.base import State, model_of
from fluffle.schemas import tensors_sha256

#: The number of values, over all updates, that are subtracted at once: 512 KiB of float64.
_SUBTRACTED = 2**16
#: The same for products, which are faster with long rows.
_MULTIPLIED = 2**18
_FLOAT = np.finfo(np.float64)


def distance_bounds(state: State, numbers: list[int]) -> tuple[Sum, Sum]:
    """Returns a lower and an upper bound of ``distances_from`` for each pair of updates. The bounds
    of a pair depend on no other update, however long it is.
    """
    products = np.zeros((len(numbers), len(numbers)))
    values = 0
    for rows in _blocks(state, numbers, _MULTIPLIED):
        products += rows @ rows.T
        values += rows.shape[1]
    squares = np.add.outer(products.diagonal(), products.diagonal())
    # In any order, a sum of k products is wrong by at most k eps / 2 times the sum of their sizes.
    # This is twice what both ways to a distance can be wrong together.
    error = 4 * (values + 2) * (_FLOAT.eps * squares + _FLOAT.tiny)
    return squares - 2 * products - error, squares - 2 * products + error


def distances_from(state: State, numbers: list[int], places: Iterable[int]) -> Sum:
    """Returns a row for each of these places in ``numbers``, with its distances to all updates.
    Equal updates, such as those of attackers who agree, are measured only once.
    """
    firsts: dict[str, int] = {}
    twins = [firsts.setdefault(_hash(state, numbers[place]), place) for place in places]
    distances = np.zeros((len(numbers), len(numbers)))
    for rows in _blocks(state, numbers, _SUBTRACTED) if firsts else ():
        for place in firsts.values():
            difference = rows - rows[place]
            distances[place] += np.einsum("jk,jk->j", difference, difference)
    return distances[twins]


def _blocks(state: State, numbers: list[int], values: int) -> Iterator[Sum]:
    """Yields the updates in blocks of about so many values, with a row for each update."""
    for key, model in model_of(state).items():
        if not is_non_trainable(key):
            for part in blocks(model.size, max(1, values // len(numbers))):
                yield np.array(rows_of(state, numbers, key, part), np.float64)


def _hash(state: State, number: int) -> str:
    trained = (key for key in model_of(state) if not is_non_trainable(key))
    return tensors_sha256({key: state[f"buffer/{number}/{key}"] for key in trained})
