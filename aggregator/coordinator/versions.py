"""Closes the buffer, and makes the next version from it.

With ``[secure_aggregation]``, a buffer is closed before its version is made. The ledger stores the
list of the buffer's updates. Then the leader asks the helper for the sum of the masks, and repeats
the request until the helper answers. Until the helper has answered, the caller passes no other
messages to the coordinator (see ``Unmask``). So the list never changes. A client has at most one
update in a buffer.
"""

import math
from collections.abc import Iterator

import numpy as np

from fluffle.aggregator.coordinator import run_end
from fluffle.aggregator.coordinator.effects import Effect, MakeVersion, Publish, Unmask
from fluffle.aggregator.coordinator.partial_checkpoints import save_buffer
from fluffle.aggregator.coordinator.publishing import publish
from fluffle.aggregator.coordinator.state import Run
from fluffle.aggregator.strategies.extras import uses_time
from fluffle.schemas import Masks, UnmaskRequest
from fluffle.schemas.codec import one_line


def resume(run: Run, now: float) -> Iterator[Effect]:
    """Continue from the ledger's newest version."""
    if run.version >= run.experiment.experiment.versions:
        yield from run_end.finish_at_limit(run, f"{run.version} versions made", now)
        return
    run.timers.restart_deadline(now)
    yield publish(run)
    if run.buffer.awaits_masks:
        yield _request_masks(run)


def due_at(run: Run) -> float:
    """Returns the time at which the strategy wants the next version; inf if it names none."""
    due_at = getattr(run.strategy, "due_at", None)
    if due_at is None or run.phase != "running" or run.rest.since is not None:
        return math.inf
    return run.timers.time_of(due_at(run.buffer.state))


def close_buffer(run: Run, closed_by: str, now: float) -> Iterator[Effect]:
    """Close the buffer. Make the next version, or first request the masks of the buffer's
    updates.
    """
    if run.rules.is_masked:
        run.closed_by = closed_by
        run.buffer.close()
        yield save_buffer(run)
        yield _request_masks(run)
    else:
        yield from make(run, closed_by, now)


def unmask(run: Run, masks: Masks, now: float) -> Iterator[Effect]:
    """Make the version of the closed buffer, unless the helper has refused."""
    if masks.refused is not None:
        why = f"the helper refused to unmask the buffer: {one_line(masks.refused)}"
        yield from run_end.finish(run, "failed", why, now)
        return
    is_full = run.buffer.size >= run.experiment.quorum
    run.buffer.unmask(np.asarray(masks.tensors["masks/words"], np.uint32))
    yield from make(run, "quorum" if is_full else run.closed_by, now)


def make(run: Run, closed_by: str, now: float) -> Iterator[Effect]:
    """Let the strategy make the next version. Then publish it, or end the run."""
    at_s = run.timers.elapsed_s(now)
    evaluations, run.evaluations.for_strategy = run.evaluations.for_strategy, []
    records = run.buffer.step(evaluations, at_s)
    heard = [version for version, _ in evaluations]
    _start_version(run, now)
    state = run.buffer.state
    turn = run.turns.resume_from
    is_last = run.version >= run.experiment.experiment.versions
    run.round = run.round.following(now)
    published = None if is_last else _start_round(run, now)
    model = None if published is None else published.model
    step_s = at_s if uses_time(run.strategy) else None
    yield MakeVersion(run.version, state, closed_by, records, turn, heard, model, step_s)
    if is_last:
        yield from run_end.finish_at_limit(run, f"{run.version} versions made", now)
        return
    if published is not None:
        yield published
    run.timers.restart_deadline(now)


def _start_round(run: Run, now: float) -> Publish:
    run.liveness.start_version(run.version, now)
    run.rest.begin_if_learnt(run.buffer.model, now)
    # Without a memory, fast clients would fill one small quorum after the other.
    if run.experiment.aggregation.quorum is None or run.buffer.remembers or not run.turns.open:
        run.turns.between_rounds.clear()
    return publish(run)


def _start_version(run: Run, now: float) -> None:
    run.version += 1
    run.updates += len(run.buffer.closed)
    run.admission.outliers.add(run.buffer.closed)
    run.selector.observe(run.version, run.buffer.closed)
    run.timers.release()
    run.liveness.find_hangs(now)
    run.turns.start_version()


def _request_masks(run: Run) -> Unmask:
    members = run.buffer.members()
    words = run.buffer.words()
    return Unmask(UnmaskRequest.of(run.stamp, run.version + 1, words, members))
