"""The transport of the real clock: messages are turns on a broker, and workers answer them.

The run publishes one model without content, because its plan tells workers which app to load. A
turn carries its message, and an update carries the reply. Workers keep the clients' states, and the
run only names them. If a worker is killed, the broker gives its turn to another one.
"""

import logging
import os
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace

import numpy as np

from fluffle.base import global_random
from fluffle.broker import Closed, Delivery, Envelope, LeadershipLost
from fluffle.flower.grid.run_folder import RunFolder
from fluffle.flower.grid.transports import ClientCall, ClientReply
from fluffle.flower.serialisation import message_among
from fluffle.flower.task_parameters import NO_MODEL
from fluffle.plugins.registry import FOLDER, preserve_env_var
from fluffle.results.run_folders import NODE
from fluffle.runner.placement import Placement
from fluffle.runner.workers import WorkerGroup, WorkerProcesses, WorkerThreads
from fluffle.schemas import (
    Assignment,
    ClientFailed,
    ClientUpdate,
    DecodeError,
    Event,
    GlobalModel,
    MayPass,
    Plan,
    Tensors,
)
from fluffle.schemas.messages import assignment_id, state_name
from fluffle.schemas.weights.client_states import STATES
from fluffle.worker.services.client_state_store import ClientStates

_log = logging.getLogger(__name__)

_PREFETCH = 8


class BrokerTransport:
    """A ``Transport`` that leads a federation, and starts the workers that the user asks for."""

    def __init__(self, folder: RunFolder, placement: Placement, stack: ExitStack) -> None:
        """stack: ends the workers and the connection."""
        run = folder.run
        self._folder = folder
        #: A turn is issued again if no worker has reported on it for so long.
        self._patience_s = run.experiment.longest_turn_s
        #: The turns without an answer by their ids, each with the time of its last heartbeat.
        self._open: dict[str, tuple[Assignment, float]] = {}
        self._restore_generators: Callable[[], None] = lambda: None
        stack.callback(self._remove_node)
        broker, url = placement.connect(run.experiment, run.folder / NODE, stack)
        self._port = broker.aggregator(run.folder)
        stack.callback(self._port.close)
        self._lead()
        self._stamp = folder.stamp_after(self._port.latest_model())
        self._port.purge_assignments()
        self._port.consume(_PREFETCH)
        self._publish(final=False)
        self._workers: WorkerGroup
        if placement.workers:
            self._workers = WorkerProcesses(replace(placement, url=url), False, run)
        else:
            stack.enter_context(preserve_env_var(FOLDER))
            os.environ[FOLDER] = str(run.code.resolve())
            states = ClientStates(run.folder / STATES, memory_bytes=0)
            self._workers = WorkerThreads(broker, placement.slots, False, states)
        stack.callback(self._workers.stop)
        stack.push(self._dismiss_workers)
        restore = global_random.save_rng_states()
        self._workers.start(self._stamp.run_id)
        restore()

    def begin(self, client_call: ClientCall) -> None:
        """See ``Transport``."""
        if not self._open:  # a worker's thread in this process will seed them
            self._restore_generators = global_random.save_rng_states()
        turn = Assignment(
            run=self._stamp,
            assignment_id=assignment_id(self._stamp.run_id, client_call.turn, client_call.client),
            client=client_call.client,
            turn=client_call.turn,
            version=0,
            after=client_call.state["name"].tobytes().decode() if client_call.state else "",
            tensors=client_call.message,
        )
        self._issue(turn)

    def collect(self, timeout_s: float) -> ClientReply | None:
        """See ``Transport``."""
        self._workers.check()
        try:
            self._issue_forgotten()
            while (delivery := self._port.receive(timeout_s)) is not None:
                answer = self._answer_in(delivery)
                if not delivery.is_event:
                    self._port.ack([delivery])  # after a stop, the next start issues new turns
                if answer is not None:
                    return answer
                timeout_s = 0.0
        except LeadershipLost as error:
            raise MayPass(f"Another aggregator now leads this federation ({error}).") from error
        return None

    def abandon(self, turn: int) -> None:
        """See ``Transport``."""
        for key in [key for key, (one, _) in self._open.items() if one.turn == turn]:
            self._forget(key)

    def _lead(self) -> None:
        has_logged = False
        while not self._port.lead(timeout_s=1.0):
            if self._port.outranked and not has_logged:
                has_logged = True
                _log.info("Another aggregator leads this federation. This run waits for its end.")

    def _publish(self, final: bool) -> None:
        run = self._folder.run
        plan = Plan.of(run.experiment, "weights", code=run.code.absolute())
        # The scheduler simulates the devices, so that it knows when a reply is lost.
        plan = plan.model_copy(update={"devices": None, "pause_s": (0.0, 0.0), "extras": True})
        tensors = {f"trainable/{name}": np.zeros(shape, dtype) for name, dtype, shape in NO_MODEL}
        model = GlobalModel(
            run=self._stamp, version=0, attempt=int(final), final=final, plan=plan, tensors=tensors
        )
        self._port.publish_model(Envelope.of(model))

    def _issue(self, turn: Assignment) -> None:
        self._open.pop(turn.assignment_id, None)  # the oldest turn stays the first
        self._open[turn.assignment_id] = turn, time.monotonic()
        self._port.assign([Envelope.of(turn)], self._patience_s)

    def _issue_forgotten(self) -> None:
        """A turn expires in its queue, or is lost with a connection."""
        while self._open:
            turn, seen_at = next(iter(self._open.values()))
            if time.monotonic() < seen_at + self._patience_s:
                return
            self._issue(turn)

    def _answer_in(self, delivery: Delivery) -> ClientReply | None:
        try:
            message = delivery.envelope.message()
        except DecodeError as error:
            _log.warning(f"ignored a message that cannot be read: {error}")
            return None
        if message.run != self._stamp:
            return None
        if isinstance(message, Event):
            self._handle_event(message)
        if not isinstance(message, ClientUpdate | ClientFailed):
            return None
        if message.update_id not in self._open:
            return None  # a second or a late answer
        turn = self._forget(message.update_id)
        if isinstance(message, ClientFailed):
            return ClientReply(turn.turn, message.worker, {}, failure=message.reason or "no reason")
        name = state_name(turn.after or "", turn.turn, 0)
        state: Tensors = {"name": np.frombuffer(name.encode(), np.uint8)}
        reply = message_among(message.tensors)
        return ClientReply(turn.turn, message.worker, reply, state, seconds=message.train_s)

    def _handle_event(self, event: Event) -> None:
        if event.kind == "unable":
            _log.warning(f"{event.worker} cannot work for this run: {event.reason!r}")
        if event.kind == "training":
            for key in [key for key, (one, _) in self._open.items() if one.client == event.client]:
                self._open[key] = self._open.pop(key)[0], time.monotonic()

    def _forget(self, key: str) -> Assignment:
        turn, _ = self._open.pop(key)
        if not self._open:
            self._restore_generators()
        return turn

    def _dismiss_workers(self, kind: type[BaseException] | None, *_: object) -> None:
        """After Ctrl-C, workers of other machines wait until the run continues."""
        if kind is not KeyboardInterrupt:
            with suppress(Closed, LeadershipLost):
                self._publish(final=True)

    def _remove_node(self) -> None:
        """The queues of ``--broker local`` contain nothing that a later start needs."""
        shutil.rmtree(self._folder.run.folder / NODE, ignore_errors=True)
