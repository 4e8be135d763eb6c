"""``task.window``: chooses the recent rows, from which alone a site learns."""

import numpy as np

from fluffle.base.durations import seconds_of
from fluffle.schemas import UserError
from fluffle.schemas.tensors import Array
from fluffle.worker.data.splits import Mask

#: A row counts as the newest only if its window has so many rows.
_ENOUGH = 10


def in_window(window: int | str, count: int, times: Array | None) -> Mask:
    """Returns which of so many rows are recent. Without times, the last rows are the newest.

    A duration is counted back from the newest row, so a pause of the data empties no window. Nor
    does a mistyped year, because a row counts as the newest only if its window has enough rows.
    """
    if isinstance(window, int):
        order = np.arange(count) if times is None else np.argsort(times, kind="stable")
        return np.isin(np.arange(count), order[-window:])
    if times is None:
        raise UserError(
            f"task.window = {window!r} needs the time of each row. Give the reader time=, or "
            "split() times=. Or set the key to a number of rows."
        )
    ages = times.max() - times
    seconds = ages / np.timedelta64(1, "s") if ages.dtype.kind == "m" else ages
    oldest_last, length = np.sort(seconds), seconds_of(window)
    sizes = np.searchsorted(oldest_last, oldest_last + length) - np.arange(count)
    return np.asarray(seconds < oldest_last[np.argmax(sizes >= _ENOUGH)] + length)
