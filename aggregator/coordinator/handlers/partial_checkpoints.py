"""Saves the open buffer before its version is made, so that the leader can ack its updates.

The broker limits how long a message may stay unacked, and how many may. A partial checkpoint keeps
the updates within both limits. It also records the second update of a client with a state, because
workers keep only one earlier state.
"""

from collections.abc import Iterator

from fluffle.aggregator.coordinator.effects import Effect, SaveBuffer
from fluffle.aggregator.coordinator.run_state import RunState
from fluffle.aggregator.strategies.extras import is_built_in


class PartialCheckpoints:
    """Makes each ``SaveBuffer``."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        #: How many updates may wait for the ledger, until the leader sets another limit.
        self.max_unrecorded = 32
        #: Whether only one update of each client may wait for the ledger. A restarted aggregator
        #: returns to the states that the ledger names, and workers keep only one state before that
        #: of a client's newest turn.
        self.one_per_client = run.plan.keeps_state

    def save_if_enough(self) -> Iterator[Effect]:
        """Save the buffer when it has as many unrecorded updates as the prefetch allows. Without
        this step, the broker would not deliver any more updates.
        """
        buffer = self._run.buffer
        if buffer.unrecorded >= self.max_unrecorded or (
            self.one_per_client and buffer.has_client_twice_unrecorded()
        ):
            yield from self.save()

    def save_if_due(self, now: float) -> Iterator[Effect]:
        """Save the buffer if an update has waited long enough for the ledger."""
        if self._run.phase == "running" and now >= self._run.timers.save_at():
            yield from self.save()

    def save(self) -> Iterator[Effect]:
        """Save the buffer now."""
        run = self._run
        run.timers.release()
        records = run.buffer.take_unrecorded()
        turn = run.turns.resume_from
        whole = not is_built_in(run.experiment)
        yield SaveBuffer(run.buffer.state, records, run.buffer.waiting, turn, whole)
