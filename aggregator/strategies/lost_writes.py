"""Finds the arrays that a user's ``step`` has written, but that the next state does not have.

A strategy may drop an array on purpose. So an array counts as lost only if ``next_version`` has
left it behind, or if the strategy has returned no other array of its group.
"""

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
        self._last: _Call | None = None
        self._has_warned = False

    def step(self, state: State, step: Callable[[], State]) -> State:
        """Returns the result of ``step``, which works on ``state``. Raises: UserError."""
        before = dict(state)
        token = ON_NEXT_VERSION.set(self._see_next_version)
        try:
            result = step()
            self._check(before, state, result)
        finally:
            ON_NEXT_VERSION.reset(token)
            self._last = None  # it would keep the buffer in memory
        return result

    def _see_next_version(self, state: State, following: State) -> None:
        self._last = _Call(state, dict(state), dict(following))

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


def _group(key: str) -> str:
    return key.partition("/")[0]
