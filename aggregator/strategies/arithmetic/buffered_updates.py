"""Operations for strategies that need each update separately. An update's tensors are stored as
``buffer/<n>/<tensor>``.

Each update in the buffer needs as much memory as a model, so ``aggregation.quorum`` limits the
memory. Each partial checkpoint writes all updates that are in the buffer. A step reads the updates
in the order of their turns, so the order of arrival does not change the result.
"""

import hashlib
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.aggregator.strategies.arithmetic.state_operations import (
    buffered,
    count,
    is_non_trainable,
)
from fluffle.aggregator.strategies.arithmetic.summation import Sum
from fluffle.aggregator.strategies.base import State, model_of
from fluffle.schemas import ClientUpdate, UserError
from fluffle.schemas.codec import MAX_DATA_BYTES, MAX_STORED_TENSORS
from fluffle.schemas.tensors import without_received


def keep_update(state: State, update: ClientUpdate, weight: float) -> State:
    """Multiply an update's deltas by ``weight``, and store the update in the buffer without
    changing its dtype.
    """
    count(state, "updates", 1)
    number = int(buffered(state, "updates")) - 1
    tensors = len(update.tensors) + 1
    size = sum(a.nbytes + 8 for a in update.tensors.values())
    if (number + 2) * tensors > MAX_STORED_TENSORS or (number + 2) * size > MAX_DATA_BYTES:
        raise UserError(
            "This strategy stores every update of the buffer, but a checkpoint can contain only "
            f"{number} updates of this model. Reduce aggregation.quorum, or choose the strategy "
            "norm-bounding, which stores only the sum of the updates."
        )
    digest = hashlib.sha256(update.update_id.encode()).digest()[:8]
    state[f"buffer/{number}/order"] = np.array([update.turn, int.from_bytes(digest)], np.uint64)
    for key in without_received(model_of(state)):
        values: NDArray[Any] = update.tensors[key]
        if weight != 1 and not is_non_trainable(key):
            values = np.multiply(values, weight, dtype=np.float64).astype(values.dtype)
        state[f"buffer/{number}/{key}"] = values
    return state


def positions_by_turn(state: State) -> list[int]:
    """Returns the positions of the updates in the buffer, ordered by turn and update id, so that
    the order of arrival does not matter.
    """
    numbers = range(int(buffered(state, "updates")))
    return sorted(numbers, key=lambda number: state[f"buffer/{number}/order"].tolist())


def rows_of(state: State, numbers: list[int], key: str, part: slice) -> list[NDArray[Any]]:
    """Returns the same slice of one tensor from each of these updates, flat."""
    return [state[f"buffer/{number}/{key}"].reshape(-1)[part] for number in numbers]


def mean_of_rows(rows: list[NDArray[Any]]) -> Sum:
    """Returns the mean of these arrays. The function adds in float64, in the order of the rows."""
    total: Sum = rows[0].astype(np.float64)
    for row in rows[1:]:
        total += row
    total /= len(rows)
    return total
