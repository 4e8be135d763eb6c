"""Writes short summaries of a run's state (*snapshots*) for the live page, at most one a second.

Each summary replaces ``live.json`` in the run folder, and is also published on the broker for
displays. The run does not depend on the summaries: a failed write or a missing broker does not
delay the run.
"""

import os
import socket
import textwrap
import threading
import time
from contextlib import suppress
from heapq import nsmallest

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.ledger.client_rows import shown_name
from fluffle.aggregator.ledger.facts.result import earlier_result
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.observers.base import Observer
from fluffle.aggregator.observers.evaluator_watch import EvaluatorWatch
from fluffle.aggregator.observers.presence import Presence
from fluffle.aggregator.observers.stall_signals import StallSignals
from fluffle.aggregator.observers.wait_messages import WaitLog
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.triggers.base import Held
from fluffle.broker import AggregatorPort
from fluffle.schemas import Experiment
from fluffle.schemas.wire.run_status import (
    LIVE,
    MAX_HEALTH,
    MAX_NAMED,
    OpenTurn,
    Participant,
    QueueDepth,
    RunStatus,
)

#: The time between two snapshots, in real seconds.
EVERY_S = 1.0


class StatusObserver(Observer):
    """Writes short summaries of the run's state (*snapshots*), which status displays read."""

    def __init__(
        self,
        coordinator: Coordinator,
        presence: Presence,
        ledger: LedgerReader,
        port: AggregatorPort,
        run: RunContext,
    ) -> None:
        self._coordinator = coordinator
        self._presence = presence
        self._ledger = ledger
        self._port = port
        self._run = run
        self._file = run.folder / LIVE
        self._due = time.monotonic() + EVERY_S
        #: The snapshot in the file, and the lock for both.
        self._written: RunStatus | None = None
        self._writing = threading.RLock()
        #: Three observers that the leader must call, too.
        self.waits = WaitLog(coordinator, presence, run)
        self.evaluator = EvaluatorWatch(coordinator, presence, run.now)
        self.troubles = StallSignals(time.monotonic if run.clock == "virtual" else run.now)

    def tick(self) -> None:
        """Write a new summary of the run's state if the last summary is old enough."""
        if time.monotonic() < self._due:
            return
        self._due = time.monotonic() + EVERY_S
        takers = self._port.depths().get("assignments", (0, None))[1]
        has_pool = self._coordinator.experiment.task.clients > 0  # sites need no worker
        turns = len(self._coordinator.turns.open) if has_pool else 0
        self._presence.watch(takers, turns, can_hear=not self._port.waits())
        self._port.show(self._write(self.now()))

    def report_outages(self, done: threading.Event) -> None:
        """For a thread of its own, until ``done`` is set: keep the file fresh while the broker
        cannot be used. The leader then waits inside a call, and would seem to hang.
        """
        while not done.wait(EVERY_S):
            with self._writing:
                if self._written is not None and (trouble := self._port.waits()):
                    news = {"at": time.time(), "broker": trouble[:400], "depths": {}}
                    self._write(self._written.model_copy(update=news))

    def _write(self, status: RunStatus) -> bytes:
        body = status.body()
        part = self._file.with_suffix(".tmp")
        with self._writing, suppress(OSError):  # the ledger reports a full disk
            self._written = status
            part.write_bytes(body)
            os.replace(part, self._file)
        return body

    def end(self, how: str) -> None:
        """Publish the last summary, which says how the run ended, and delete ``live.json``."""
        news: dict[str, object] = {"ended": how}
        if how == "finished" and (result := earlier_result(self._ledger)):
            news["result_version"], news["result_metrics"] = result
        self._port.show(self.now().model_copy(update=news).body())
        with suppress(OSError):
            self._file.unlink()

    def now(self) -> RunStatus:
        """Returns the present state of the run."""
        coordinator = self._coordinator
        presence = self._presence
        now = self._run.now()
        experiment = coordinator.experiment
        held = coordinator.buffer.held
        turns = coordinator.turns.open
        pooled = experiment.task.clients > 0
        filled, goal = _buffer_progress(experiment, held)
        evaluated = coordinator.evaluations.newest
        trouble = self._port.waits()
        oldest = nsmallest(MAX_NAMED, turns.values(), key=lambda turn: turn.issued_at)
        trainers = presence.trainers({turn.client: turn.issued_at for turn in oldest})
        return RunStatus.model_construct(
            run_id=coordinator.run.run_id,
            epoch=coordinator.run.epoch,
            at=time.time(),
            name=experiment.experiment.name[:200],
            task=experiment.task.name[:200],
            strategy=experiment.aggregation.strategy[:200],
            mode=experiment.participation.mode,
            clients=experiment.task.clients,
            phase=coordinator.phase,
            version=coordinator.version,
            of_versions=experiment.experiment.versions,
            counted=coordinator.updates,
            elapsed_s=max(0.0, coordinator.elapsed_s(now)),
            virtual=self._run.clock == "virtual",
            host=socket.gethostname()[:200],
            trigger=_trigger_of(experiment)[:200],
            filled=filled,
            goal=goal,
            buffered=held.updates,
            in_flight=len(turns) if pooled else None,
            concurrency=experiment.concurrency if pooled else None,
            turns=[
                OpenTurn.model_construct(
                    client=turn.client,
                    version=max(0, turn.assignment.version),
                    for_s=max(0.0, now - turn.issued_at),
                    worker=trainers.get(turn.client),
                    name=self._name_of(turn.client),
                )
                for turn in oldest
            ],
            workers=presence.workers,
            pooled_workers=presence.pooled_workers,
            lost_workers=presence.lately_lost(MAX_NAMED),
            slots=presence.slots,
            present=[
                Participant.model_construct(
                    name=name,
                    slots=slots,
                    heard_at=heard,
                    trained_on=presence.trained_on.get(name, ""),
                    transfer=presence.transfer_of(name),
                )
                for name, slots, heard in presence.newest(MAX_NAMED)
            ],
            evaluated_version=evaluated.version if evaluated else None,
            metrics=dict(evaluated.metrics) if evaluated else {},
            diverged_at=evaluated.version if evaluated and evaluated.diverged else None,
            best_by=(experiment.experiment.best_by or "")[:400],
            depths={
                name: QueueDepth.model_construct(ready=ready, consumers=consumers)
                for name, (ready, consumers) in (() if trouble else self._port.depths().items())
            },
            broker=trouble[:400],
            failed_in_a_row=self.troubles.failed_in_a_row,
            failure=self.troubles.failure[:400],
            pause_s=self.troubles.pause_s,
            longest_pause_s=self.troubles.longest_pause_s,
            missing_sites=textwrap.shorten(self.waits.sentences(), 400, placeholder=" …"),
            missing_evaluator=self.evaluator.sentence() if self._run.clock == "real" else "",
            failed_evaluations=presence.failed_evaluations.sentence()[:400],
            rests=coordinator.rest.since is not None,
            is_held=coordinator.rest.is_held,
            health=presence.health.worst(MAX_HEALTH),
            busy=self.troubles.busy,
            slow_link=self._slow_link()[:400],
        )

    def _name_of(self, client: str) -> str:
        names = self._run.client_names
        is_named = client.isdecimal() and int(client) < len(names)
        return shown_name(names[int(client)]) if is_named else ""

    def _slow_link(self) -> str:
        experiment = self._coordinator.experiment
        if experiment.bits == "auto" or experiment.participation.lora_ranks:
            return ""
        return self._presence.slow_links.advice(self._run.now(), experiment.residents)


def _trigger_of(experiment: Experiment) -> str:
    """A round has no quorum of updates. It is complete when all its clients have answered."""
    return "clients" if experiment.has_grace else experiment.aggregation.trigger


def _buffer_progress(experiment: Experiment, held: Held) -> tuple[int, int]:
    """Returns how much the buffer has and how much it needs to close, in its trigger's unit."""
    table = experiment.aggregation
    if table.trigger == "examples":
        goal = (table.trigger_parameters or {})["examples"]
        assert isinstance(goal, int)  # the trigger has checked this value
        return held.examples, goal
    filled = len(held.clients) if _trigger_of(experiment) == "clients" else held.updates
    return filled, experiment.quorum
