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

from fluffle.aggregator.coordinator.admission import UpdateAdmission
from fluffle.aggregator.coordinator.client_selector import Selector
from fluffle.aggregator.coordinator.effects import Effect, MakeVersion, Publish, Unmask
from fluffle.aggregator.coordinator.handlers.evaluations import EvaluationHandler
from fluffle.aggregator.coordinator.handlers.partial_checkpoints import PartialCheckpoints
from fluffle.aggregator.coordinator.handlers.publishing import ModelPublisher
from fluffle.aggregator.coordinator.handlers.run_end import RunEnd
from fluffle.aggregator.coordinator.liveness import LivenessTracker
from fluffle.aggregator.coordinator.rounds import Rounds
from fluffle.aggregator.coordinator.run_state import RunState
from fluffle.aggregator.strategies.extras import uses_time
from fluffle.schemas import Masks, UnmaskRequest
from fluffle.schemas.codec import one_line


class VersionMaker:
    """Makes each version after version 0, and tells the parts that count by versions."""

    def __init__(
        self,
        run: RunState,
        admission: UpdateAdmission,
        selector: Selector,
        liveness: LivenessTracker,
        rounds: Rounds,
        evaluations: EvaluationHandler,
        publisher: ModelPublisher,
        checkpoints: PartialCheckpoints,
        end: RunEnd,
    ) -> None:
        self._run = run
        self._admission = admission
        self._selector = selector
        self._liveness = liveness
        self._rounds = rounds
        self._evaluations = evaluations
        self._publisher = publisher
        self._checkpoints = checkpoints
        self._end = end
        #: Why the buffer that waits for its masks was closed. A restart forgets the reason.
        self._closed_by = "deadline"

    def resume(self, now: float) -> Iterator[Effect]:
        """Continue from the ledger's newest version."""
        run = self._run
        if run.version >= run.experiment.experiment.versions:
            yield from self._end.finish_at_limit(f"{run.version} versions made", now)
            return
        run.timers.restart_deadline(now)
        yield self._publisher.publish()
        if run.buffer.awaits_masks:
            yield self._request_masks()

    def due_at(self) -> float:
        """Returns the time at which the strategy wants the next version; inf if it names none."""
        run = self._run
        due_at = getattr(run.strategy, "due_at", None)
        if due_at is None or run.phase != "running" or run.rest.since is not None:
            return math.inf
        return run.timers.time_of(due_at(run.buffer.state))

    def close_buffer(self, closed_by: str, now: float) -> Iterator[Effect]:
        """Close the buffer. Make the next version, or first request the masks of the buffer's
        updates.
        """
        if self._run.is_masked:
            self._closed_by = closed_by
            self._run.buffer.close()
            yield from self._checkpoints.save()
            yield self._request_masks()
        else:
            yield from self.make(closed_by, now)

    def unmask(self, masks: Masks, now: float) -> Iterator[Effect]:
        """Make the version of the closed buffer, unless the helper has refused."""
        run = self._run
        if masks.refused is not None:
            why = f"the helper refused to unmask the buffer: {one_line(masks.refused)}"
            yield from self._end.finish("failed", why, now)
            return
        is_full = run.buffer.size >= run.experiment.quorum
        run.buffer.unmask(np.asarray(masks.tensors["masks/words"], np.uint32))
        yield from self.make("quorum" if is_full else self._closed_by, now)

    def make(self, closed_by: str, now: float) -> Iterator[Effect]:
        """Let the strategy make the next version. Then publish it, or end the run."""
        run = self._run
        at_s = run.timers.elapsed_s(now)
        evaluations = self._evaluations.take_for_strategy()
        records = run.buffer.step(evaluations, at_s)
        heard = [version for version, _ in evaluations]
        self._start_version(now)
        state = run.buffer.state
        turn = run.turns.resume_from
        is_last = run.version >= run.experiment.experiment.versions
        self._publisher.start_version()
        publish = None if is_last else self._start_round(now)
        model = None if publish is None else publish.model
        step_s = at_s if uses_time(run.strategy) else None
        yield MakeVersion(run.version, state, closed_by, records, turn, heard, model, step_s)
        if is_last:
            yield from self._end.finish_at_limit(f"{run.version} versions made", now)
            return
        if publish is not None:
            yield publish
        run.timers.restart_deadline(now)

    def _start_round(self, now: float) -> Publish:
        self._liveness.start_version(now)
        self._run.rest.begin_if_learnt(now)
        self._rounds.start(now)
        return self._publisher.publish()

    def _start_version(self, now: float) -> None:
        run = self._run
        run.version += 1
        run.updates += len(run.buffer.closed)
        self._admission.outliers.add(run.buffer.closed)
        self._selector.observe(run.version, run.buffer.closed)
        run.timers.release()
        self._liveness.find_hangs(now)
        run.turns.start_version()

    def _request_masks(self) -> Unmask:
        run = self._run
        members = run.buffer.members()
        words = run.buffer.words()
        return Unmask(UnmaskRequest.of(run.stamp, run.version + 1, words, members))
