"""Records one trace for each turn, from its issue to its outcome.

    issued ──> turn ─┬─ publish assignment
                     ├─ (the worker's: wait in queue, work)
                     ├─ wait in queue, fold      its answer has arrived
                     └─ wait in buffer           until the ledger has it

When the span ``turn`` ends, its ``disposition`` says what became of the turn:

- counted (with ``version``), rejected (with ``reason``), failed, dropout, duplicate or asked again;
- superseded: the cohort's version was made without this turn, or the run had ended;
- unused: the run ended before the turn's buffer closed;
- stopped: this leader has stopped.

A later answer to the same turn joins the same trace.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from fluffle.aggregator.coordinator.effects import (
    Duplicate,
    Effect,
    Finish,
    Hold,
    MakeVersion,
    RecordDropouts,
    RecordFailure,
    Reject,
    SkipFailure,
)
from fluffle.aggregator.observers.base import Observer
from fluffle.broker import Envelope
from fluffle.broker.tracing import NOTHING, Span, Tracing
from fluffle.schemas import Assignment, Evaluation
from fluffle.schemas.messages import FromWorker

_OUTCOMES = {Hold: "folded", Duplicate: "duplicate", RecordFailure: "failed", SkipFailure: "failed"}


@dataclass(slots=True)
class _Turn:
    """A traced turn. ``span``: the span ``turn`` if this leader must end it, else ``NOTHING``.
    ``parent``: the parent of the turn's other spans.
    """

    span: Span
    parent: Span
    #: The span for the time that the turn's update waits in the open buffer.
    buffered: Span | None = None


class TurnTraces(Observer):
    """Records a trace for each turn of one leader. The trace ends when the update is stored."""

    def __init__(self, tracing: Tracing, is_open: Callable[[str], bool]) -> None:
        """is_open: whether the coordinator still waits for an answer to a turn."""
        self._tracing = tracing
        self._is_open = is_open
        self._turns: dict[str, _Turn] = {}

    @contextmanager
    def issuing(self, assignments: Sequence[Assignment]) -> Iterator[list[Envelope]]:
        """Start a trace for each of these turns. Yields their messages with headers, so that
        workers continue the trace. Publish the messages inside this context.
        """
        envelopes = []
        publishing = []
        for one in assignments:
            self._end(one.assignment_id, disposition="asked again")
            span = self._tracing.start(
                "turn",
                run_id=one.run.run_id,
                epoch=one.run.epoch,
                client=one.client,
                turn=one.turn,
                kind=one.kind,
                issued_at_version=one.version,
            )
            self._turns[one.assignment_id] = _Turn(span, span)
            publishing.append(span.start("publish assignment"))
            envelopes.append(Envelope.of(one, span.headers()))
        yield envelopes
        for span in publishing:
            span.end()

    def trace_handling(
        self,
        message: FromWorker,
        headers: Mapping[str, Any],
        since_ns: int,
        effects: Sequence[Effect],
    ) -> None:
        """Trace the coordinator's work on a message. It began at ``since_ns`` and ends now."""
        if isinstance(message, Evaluation):
            return
        turn = self._turns.get(message.update_id)
        if turn is None:
            turn = _Turn(NOTHING, self._tracing.sender_of(headers))
            if any(isinstance(effect, Hold) for effect in effects):
                self._turns[message.update_id] = turn
        turn.parent.waited(headers, "updates", since_ns)
        span = turn.parent.start(
            "fold", since_ns, base_version=message.base_version, worker=message.worker
        )
        span.end(**_outcome_attributes(effects))

    def after(self, effect: Effect) -> None:
        """Record in the traces that this decision has been carried out."""
        match effect:
            case Hold(update_id):
                turn = self._turns.get(update_id)
                if turn is not None and turn.buffered is None:
                    turn.buffered = turn.parent.start("wait in buffer")
            case Reject(update_id, reason):
                self._answered(update_id, disposition="rejected", reason=reason)
            case Duplicate(update_id):
                self._answered(update_id, disposition="duplicate")
            case RecordFailure(failure, _):
                self._end(failure.update_id, disposition="failed")
            case RecordDropouts(assignments):
                for assignment in assignments:
                    self._end(assignment.assignment_id, disposition="dropout")
            case MakeVersion():
                self._end_all(True, disposition="counted", version=effect.version)
                self._end_all(False, disposition="superseded")
            case Finish():
                self._end_all(True, disposition="unused")
                self._end_all(False, disposition="superseded")

    def end(self, how: str) -> None:
        """End all traces, because this leader stops."""
        for update_id in list(self._turns):
            self._end(update_id, disposition="stopped")

    def _answered(self, update_id: str, **what: str) -> None:
        """End the turn's trace. But if the buffer has the turn's update, or if another answer to
        the turn may come, the trace continues.
        """
        turn = self._turns.get(update_id)
        if turn is not None and turn.buffered is None and not self._is_open(update_id):
            self._end(update_id, **what)

    def _end_all(self, in_buffer: bool, **what: str | int) -> None:
        """End the traces of all turns in the buffer (``in_buffer``), or of all turns whose answer
        no longer matters.
        """
        for update_id, turn in list(self._turns.items()):
            held = turn.buffered is not None
            if held == in_buffer and (held or not self._is_open(update_id)):
                self._end(update_id, **what)

    def _end(self, update_id: str, **what: str | int) -> None:
        turn = self._turns.pop(update_id, None)
        if turn is not None:
            if turn.buffered is not None:
                turn.buffered.end(**what)
            turn.span.end(**what)


def _outcome_attributes(effects: Sequence[Effect]) -> dict[str, str]:
    """Returns what the coordinator did with an answer, for the trace."""
    for effect in effects:
        if isinstance(effect, Reject):
            return {"outcome": "rejected", "reason": effect.reason}
        if outcome := _OUTCOMES.get(type(effect)):
            return {"outcome": outcome}
    return {}
