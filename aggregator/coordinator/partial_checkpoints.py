"""Saves the open buffer before its version is made, so that the leader can ack its updates.

The broker limits how long a message may stay unacked, and how many may. A partial checkpoint keeps
the updates within both limits. It also records the second update of a client with a state, because
workers keep only one earlier state.
"""

from collections.abc import Iterator

from fluffle.aggregator.coordinator.effects import Effect, SaveBuffer
from fluffle.aggregator.coordinator.state import Run
from fluffle.aggregator.strategies.extras import is_built_in


def save_if_enough(run: Run) -> Iterator[Effect]:
    """Save the buffer when it has as many unrecorded updates as the prefetch allows. Without this
    step, the broker would not deliver any more updates.
    """
    if run.buffer.unrecorded >= run.max_unrecorded or (
        run.one_per_client and run.buffer.has_client_twice_unrecorded()
    ):
        yield save_buffer(run)


def save_if_due(run: Run, now: float) -> Iterator[Effect]:
    """Save the buffer if an update has waited long enough for the ledger."""
    if run.phase == "running" and now >= run.timers.save_at():
        yield save_buffer(run)


def save_buffer(run: Run) -> SaveBuffer:
    """Returns the effect that saves the buffer now."""
    run.timers.release()
    records = run.buffer.take_unrecorded()
    turn = run.turns.resume_from
    whole = not is_built_in(run.experiment)
    return SaveBuffer(run.buffer.state, records, run.buffer.waiting, turn, whole)
