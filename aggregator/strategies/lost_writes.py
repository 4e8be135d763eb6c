"""Finds the arrays that a user's ``step`` has written, but that the next state does not have.

A strategy may drop an array on purpose. So an array counts as lost only if ``next_version`` has
left it behind, or if the strategy has returned no other array of its group.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import numpy as np

from fluffle.aggregator.strategies.arithmetic.state_operations import LASTING, ON_NEXT_VERSION
from fluffle.aggregator.strategies.base import State
from fluffle.base.logs import warn
from fluffle.schemas import UserError

_log = logging.getLogger(__name__)

_KNOWN = ("model/", "buffer/", *LASTING)


@dataclass(frozen=True, slots=True)
class _Call:
    """A call of ``next_version``."""

    #: The dict that it got, which the strategy may change afterwards.
    state: State
    #: The entries of this dict at the end of the call.
    entries: State
    #: The entries of the result.
    following: State


class StepWatch:
    """Calls a user's ``step``, and refuses a result that has lost an array."""

    def __init__(self, step_name: str) -> None:
        self._step_name = step_name
        #: Whether a step has copied arrays of ``cache/`` that ``next_version`` had kept anyway.
        self._copies_cache = False
        self._last: _Call | None = None
        self._has_warned = False

    def step(self, state: State, step: Callable[[], State]) -> State:
        """Returns the result of ``step``, which works on ``state``. Raises: UserError."""
        before = dict(state)
        token = ON_NEXT_VERSION.set(self._see_next_version)
        try:
            result = step()
            self._check(before, state, result)
            if self._last is not None:
                result = self._without_views(self._last, result)
        finally:
            ON_NEXT_VERSION.reset(token)
            self._last = None  # it would keep the buffer in memory
        return result

    def _see_next_version(self, state: State, following: State) -> State:
        # Only a view shows whether the strategy has put an array back into the result.
        made = following | {
            key: array.view() for key, array in following.items() if _is_cached(key, array)
        }
        self._last = _Call(state, dict(state), dict(made))
        return made

    def _without_views(self, call: _Call, result: State) -> State:
        """Returns the result with the original arrays, which the ledger need not write again. Warns
        if the strategy seems to forget arrays by copying only the others.
        """
        kept = {key: a for key, a in call.following.items() if _is_cached(key, a)}
        untouched = [key for key, array in kept.items() if result.get(key) is array]
        self._copies_cache |= any(
            key in result and result[key] is not array and np.array_equal(result[key], array)
            for key, array in kept.items()
            if not self._copies_cache and array.ndim
        )
        if self._copies_cache and untouched:
            self._warn(
                f"copies some arrays under cache/ into the next state, but not {untouched[0]}. "
                "next_version keeps all of them. To forget the others, call "
                "next_version(state, formula, keep_cache=False). Otherwise, remove the copying."
            )
        return result | {key: call.entries[key] for key in untouched}

    def _check(self, before: State, state: State, result: State) -> None:
        groups = {_group(key) for key in result}
        call = self._last
        if call is not None:
            self._check_call(call, result, groups)
        for key, array in state.items():
            is_written = key.startswith(LASTING) and array is not before.get(key)
            # With keep_cache=False, a step may forget the whole cache.
            is_dropped = call is not None and key in call.entries and key not in call.following
            if is_written and _group(key) not in groups and not is_dropped:
                self._refuse(
                    f"writes {key} into the state that it gets, but returns another state without "
                    "it. Put it into the state that step returns."
                )

    def _check_call(self, call: _Call, result: State, groups: set[str]) -> None:
        late = [key for key, array in call.state.items() if array is not call.entries.get(key)]
        for key in _missed(call, late, result):
            if key.startswith(("model/", *LASTING)):
                self._refuse(
                    f"writes {key} into the old state after next_version has made the next one. "
                    "Write it before this call, or into the state that the call returns."
                )
        for key in call.state:
            if not key.startswith(_KNOWN) and _group(key) not in groups:
                self._warn(  # the array may be the strategy's own buffer
                    f"loses {key}, because next_version does not keep such names. Begin the name "
                    "with server/ if the array must last, and otherwise with buffer/."
                )

    def _refuse(self, text: str) -> None:
        raise UserError(f"{self._step_name} {text}")

    def _warn(self, text: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            warn(_log, "%s", f"{self._step_name} {text}")


def _missed(call: _Call, keys: list[str], result: State) -> Iterator[str]:
    """Yields the keys for which the result still has what ``next_version`` gave it, although the
    old state has other values.
    """
    for key in keys:
        kept = result.get(key)
        if key not in call.state or kept is not call.following.get(key):
            continue
        written = call.state[key]
        if kept is None or not (kept is written or np.array_equal(kept, written)):
            yield key


def _is_cached(key: str, array: object) -> bool:
    return key.startswith("cache/") and isinstance(array, np.ndarray)


def _group(key: str) -> str:
    return key.partition("/")[0]
