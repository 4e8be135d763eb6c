"""Spreads arithmetic on large arrays over the cores. While a version is made, no client of a
simulation trains, so the other cores would be idle.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

from fluffle.base.cores import cores

#: With fewer values in all, or in an average array, threads mostly wait for the interpreter lock.
_ALL_VALUES = 2**22
_VALUES_OF_ARRAY = 2**15
#: The memory is too slow for more threads.
_MOST_THREADS = 8


def map_in_threads[T, R](
    function: Callable[[T], R], items: Sequence[T], sizes: Sequence[int], times: int
) -> list[R]:
    """Returns the function's result for each item. The calls must not depend on each other.

    sizes, times: together, the calls read arrays of these sizes so many times.
    """
    is_large = sum(sizes) * times >= _ALL_VALUES and sum(sizes) >= _VALUES_OF_ARRAY * len(sizes)
    threads = min(cores(), _MOST_THREADS, len(items)) if is_large and len(items) > 1 else 1
    if threads < 2:
        return [*map(function, items)]
    with ThreadPoolExecutor(threads, "arithmetic") as pool:
        # NumPy has its ``errstate`` in the context.
        futures = [pool.submit(copy_context().run, function, item) for item in items]
    return [future.result() for future in futures]
