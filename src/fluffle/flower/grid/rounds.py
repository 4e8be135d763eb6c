"""Records the rounds of a ServerApp as the versions of a run.

A round ends when the app's strategy has aggregated. Its updates are the replies to "train"
messages, one for each client. Other replies count as traffic. If the app has no strategy, a round
ends when the app sends again after it has received replies, and Fluffle does not know its model.
"""

import logging
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from fluffle.aggregator.coordinator.effects import MakeVersion, UpdateRecord
from fluffle.aggregator.ledger.facts.totals import Traffic
from fluffle.base.errors import printable
from fluffle.flower.grid.message_scheduler import OBSERVING, MessageScheduler, PendingMessage
from fluffle.flower.grid.run_folder import RunFolder
from fluffle.flower.metrics import flatten_metrics, merge_metrics
from fluffle.monitor.terminal_display import metric_rows
from fluffle.schemas import Assignment, ClientFailed, Evaluation, RunStamp, Tensors, tensors_sha256
from fluffle.schemas.messages import assignment_id
from fluffle.worker.services.turn_answers import defined_metrics, sanitise_metrics

_log = logging.getLogger(__name__)

_LINE_EVERY_S = 2.0
#: The names of a reply's number of examples, in Flower's two interfaces.
_EXAMPLES = ("num-examples", "num_examples")
_MAX_EXAMPLES = 2**40


@dataclass
class _Update:
    """A client's part in the open round. Secure aggregation takes several turns."""

    turn: int
    kind: str
    base_version: int
    worker: str = ""
    examples: int = 1
    metrics: Mapping[str, float] | None = None
    train_s: float = 0.0
    slot_s: float = 0.0
    bytes_up: int = 0
    bytes_down: int = 0


class Rounds:
    """Writes the ledger of a ServerApp's run. Methods may raise a UserError."""

    def __init__(self, folder: RunFolder, scheduler: MessageScheduler, progress: bool) -> None:
        self._folder = folder
        self._scheduler = scheduler
        #: The newest version.
        self.version = 0
        self.model: Tensors = {}
        #: Whether the app has a strategy, which tells when rounds end.
        self._has_strategy = False
        #: The ledger gets version 0 with the first round, so that an early error leaves no run.
        self._has_first = False
        self._updates: dict[str, _Update] = {}
        #: The version at which each open turn was sent.
        self._bases: dict[int, int] = {}
        self._last_turn = 0
        #: What the "server" and the "clients" have measured for the newest version.
        self._measured: dict[str, Mapping[str, Any] | None] = {}
        self._metrics: dict[str, float] = {}
        self._next_line_at = 0.0 if progress else math.inf
        self._has_result = False
        self._failure = ""

    @property
    def why_no_result(self) -> str:
        """If clients were asked for work and none has done it, the reason. Otherwise empty."""
        if self._has_result or not self._failure:
            return ""
        return f"no client could do its work; {self._failure}"

    # ---- what the strategy does

    @property
    def lacks_model(self) -> bool:
        """Whether the model with which a strategy begins a round is news."""
        return bool(self._updates) or not self._has_strategy

    def begin(self, model: Tensors) -> None:
        """A strategy begins with this model."""
        if self._has_strategy or self._has_first:
            if self._updates:
                self.end(model)
        else:
            for update in self._updates.values():
                self._add_traffic(update.kind, update.bytes_up, update.bytes_down)
            self._updates.clear()
        self.model = model
        self._has_strategy = True

    def end(self, model: Tensors | None) -> None:
        """End the open round with this model. None: the model stays as it is."""
        self._store_first()
        self.store_evaluation()
        self.version += 1
        self.model = self.model if model is None else model
        self._store("strategy")
        self._updates = {}

    def measured(self, where: str, metrics: Mapping[str, Any] | None) -> None:
        """The "server" or the "clients" have evaluated the newest version."""
        if metrics:
            self._measured[where] = dict(metrics)

    def store_evaluation(self) -> None:
        """Store the newest version's metrics, because no further ones are expected."""
        if not self._has_first:
            return
        found = merge_metrics(self._measured.get("server"), self._measured.get("clients"))
        self._measured = {}
        if not found:
            return
        self._metrics = defined_metrics(sanitise_metrics(found))
        if self._metrics and self._folder.is_open(self.version):
            evaluation = Evaluation(
                run=self._stamp(),
                version=self.version,
                worker="serverapp",
                metrics=self._metrics,
                examples=0,
            )
            self._folder.ledger.record_evaluation(evaluation, self._scheduler.now())

    # ---- what the grid does

    def sending(self) -> None:
        """The ServerApp is about to send messages."""
        if not self._has_strategy and self._updates:
            self.end(None)

    def sent(self, turn: PendingMessage) -> None:
        """The ServerApp has sent a message."""
        self._bases[turn.number] = self.version
        self._last_turn = turn.number
        if self._has_strategy and turn.kind == "train":
            self._store_first()
            self.store_evaluation()

    def closed(self, turn: PendingMessage, reply: Any) -> None:
        """A turn has ended. reply: what the ServerApp receives, or None."""
        base_version = self._bases.pop(turn.number)
        counts = self._counts(turn)
        has_result = reply is not None and reply.has_content()
        self._has_result |= has_result and turn.kind not in OBSERVING
        if has_result and counts:
            self._add_update(turn, reply.content, base_version)
            return
        if counts and self._has_strategy and turn.client in self._updates:
            begun = self._updates.pop(turn.client)  # the earlier stages of a secure aggregation
            self._add_traffic(begun.kind, begun.bytes_up, begun.bytes_down)
        has_failed = not (has_result or turn.missed)
        if has_failed:
            self._failure = f"client {turn.client}: {printable(reply.error.reason, 500)}"
        elif turn.missed and not self._failure:
            self._failure = "no reply has arrived in time"
        if turn.is_repeated:
            return
        if has_failed:
            self._add_failure(turn, printable(reply.error.reason, 2000))
        elif turn.missed:
            self._add_dropout(turn)
        outcome = "failed" if has_failed else turn.missed or turn.kind
        self._add_traffic(outcome, turn.bytes_up, turn.bytes_down)

    def closed_late(self, turn: PendingMessage, reply: Any, base_version: int) -> None:
        """The ServerApp receives the reply of a turn that has already ended as a dropout."""
        if turn.answer is not None and reply.has_content() and self._counts(turn):
            self._has_result = True
            # The dropout has counted the bytes.
            weightless = replace(turn, bytes_down=0, answer=replace(turn.answer, reply={}))
            self._add_update(weightless, reply.content, base_version)

    def _counts(self, turn: PendingMessage) -> bool:
        return turn.kind == "train" or not (self._has_strategy or turn.kind in OBSERVING)

    def finish(self, status: str, detail: str) -> None:
        """Record the end of the ServerApp."""
        self._store_first()
        if self._updates and status == "finished":
            self.end(None)
        ledger = self._folder.ledger
        self.store_evaluation()
        if status == "finished":
            self._folder.expect(ledger.latest_version())
        ledger.finish(status, detail, [], {}, self._scheduler.now())

    # ---- the ledger

    def _store_first(self) -> None:
        if not self._has_first:
            self._has_first = True
            self._store("initial")

    def _store(self, closed_by: str) -> None:
        """Store the newest version, or compare it with that of an earlier start."""
        folder = self._folder
        if self.version < len(folder.earlier_versions):
            if folder.earlier_versions[self.version] != tensors_sha256(self.model):
                raise folder.cannot_continue(f"round {self.version} ends with another model")
            return
        updates = self._updates if self.version else {}
        records = [self._record_of(client, update) for client, update in updates.items()]
        sizes = {one.update_id: updates[one.client].bytes_up for one in records}
        state = {f"model/{name}": array for name, array in self.model.items()}
        if not folder.is_virtual:
            folder.journal.save()
        made = MakeVersion(self.version, state, closed_by, records, turn=self._last_turn)
        keep = folder.run.experiment.aggregation.keep_versions
        folder.ledger.make_version(
            made, sizes, self._scheduler.now() if self.version else 0.0, keep
        )
        if self.version and time.monotonic() >= self._next_line_at:
            self._next_line_at = time.monotonic() + _LINE_EVERY_S
            before = "".join(
                f"  last {name} {value}" for name, value in metric_rows(self._metrics)[:1]
            )
            _log.info(f"round {self.version}  replies {len(records)}{before}")

    def _add_update(self, turn: PendingMessage, content: Any, base_version: int) -> None:
        assert turn.answer is not None
        update = self._updates.setdefault(
            turn.client, _Update(turn.number, turn.kind, base_version)
        )
        update.worker = turn.answer.worker
        update.bytes_up += turn.bytes_up
        update.bytes_down += turn.bytes_down
        is_virtual = self._folder.is_virtual
        update.train_s += turn.work_s if is_virtual else turn.answer.seconds
        update.slot_s += turn.ends_at - turn.starts_at if is_virtual else turn.answer.seconds
        metrics = dict(content.config_records.get("fitres.metrics", {}))
        for record in content.metric_records.values():
            metrics |= record
        for name in _EXAMPLES:
            examples = metrics.pop(name, None)
            if isinstance(examples, int | float) and 1 <= examples <= _MAX_EXAMPLES:
                update.examples = round(examples)
        update.metrics = (
            defined_metrics(sanitise_metrics(flatten_metrics(metrics))) or update.metrics
        )

    def _record_of(self, client: str, update: _Update) -> UpdateRecord:
        return UpdateRecord(
            update_id=assignment_id(self._folder.run_id, update.turn, client),
            client=client,
            turn=update.turn,
            base_version=update.base_version,
            staleness=self.version - 1 - update.base_version,
            worker=update.worker,
            examples=update.examples,
            metrics=dict(update.metrics or {}),
            train_s=update.train_s,
            slot_s=update.slot_s,
            received_bytes=update.bytes_down,
        )

    def _add_failure(self, turn: PendingMessage, reason: str) -> None:
        assert turn.answer is not None
        _log.warning(f"client {turn.client} failed: {reason}", extra={"kind": "failed"})
        failure = ClientFailed(
            run=self._stamp(),
            update_id=assignment_id(self._folder.run_id, turn.number, turn.client),
            client=turn.client,
            turn=turn.number,
            base_version=self.version,
            worker=turn.answer.worker,
            reason=reason,
        )
        self._folder.ledger.record_failure(failure)

    def _add_dropout(self, turn: PendingMessage) -> None:
        dropout = Assignment(
            run=self._stamp(),
            assignment_id=assignment_id(self._folder.run_id, turn.number, turn.client),
            client=turn.client,
            turn=turn.number,
            version=self.version,
        )
        self._folder.ledger.record_dropouts([dropout])

    def _add_traffic(self, outcome: str, bytes_up: int, bytes_down: int) -> None:
        if self._folder.is_open(self.version):
            self._folder.ledger.record_lost(outcome, Traffic(1, bytes_up, bytes_down))

    def _stamp(self) -> RunStamp:
        return self._folder.stamp_after(None)
