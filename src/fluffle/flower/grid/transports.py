"""Transports take messages to the ClientApp, and bring its answers. They know nothing of time."""

import time
from collections import deque
from concurrent import futures
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

from fluffle.base import global_random
from fluffle.executors.factory import make_executor
from fluffle.flower.grid.virtual_time import VirtualTime, take_client_sleep
from fluffle.flower.nodes import Nodes
from fluffle.schemas import Tensors, UserError
from fluffle.simulation.jobs import WORKER
from fluffle.worker.datasets.cache import state_folder
from fluffle.worker.engines.device_choice import take_gpu


@dataclass(frozen=True)
class ClientCall:
    """A message for one client."""

    turn: int
    client: str
    message: Tensors
    #: The ``state`` of the client's newest answer. Empty before the first one.
    state: Tensors


@dataclass(frozen=True)
class ClientReply:
    """What a ClientApp has done with a message."""

    turn: int
    worker: str
    #: Empty if the ClientApp has failed.
    reply: Tensors
    #: What the transport needs to let the client continue. None: the same as before.
    state: Tensors | None = None
    #: Why the ClientApp has failed.
    failure: str = ""
    #: How long the ClientApp has worked.
    seconds: float = 0.0
    #: How long it has slept in virtual time.
    slept_s: float = 0.0


class Transport(Protocol):
    """Each client has at most one client call at a time."""

    def begin(self, client_call: ClientCall) -> None:
        """Take on a client call. Returns at once."""

    def collect(self, timeout_s: float) -> ClientReply | None:
        """Returns the next answer; None after ``timeout_s``."""

    def abandon(self, turn: int) -> None:
        """Bring no answer for this turn."""


def call_client_app(nodes: Nodes, client_call: ClientCall) -> ClientReply:
    """Let the ClientApp of this process answer."""
    started = time.perf_counter()
    try:
        reply, kept = nodes.answer(client_call.message, client_call.client, client_call.state)
    except UserError as error:
        return ClientReply(
            client_call.turn, WORKER, {}, failure=str(error), slept_s=take_client_sleep()
        )
    state = None if _as_bytes(kept) == _as_bytes(client_call.state) else kept
    seconds = time.perf_counter() - started
    return ClientReply(
        client_call.turn, WORKER, reply, state, seconds=seconds, slept_s=take_client_sleep()
    )


def _as_bytes(state: Tensors) -> list[bytes]:
    return [array.tobytes() for array in state.values()]


class InlineTransport:
    """Runs the ClientApp in the ServerApp's thread, where Ctrl-C and a debugger reach it."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._client_calls: deque[ClientCall] = deque()

    def begin(self, client_call: ClientCall) -> None:
        """See ``Transport``."""
        self._client_calls.append(client_call)

    def collect(self, timeout_s: float) -> ClientReply | None:
        """See ``Transport``. This call does the work, however long it takes."""
        restore = global_random.save_rng_states()
        try:
            return call_client_app(self._nodes, self._client_calls.popleft())
        finally:
            restore()

    def abandon(self, turn: int) -> None:
        """See ``Transport``."""
        self._client_calls = deque(
            client_call for client_call in self._client_calls if client_call.turn != turn
        )


class ProcessTransport:
    """Runs the ClientApp in other processes of this machine. The states stay in this process, so a
    killed process loses nothing.
    """

    def __init__(self, nodes: Nodes, processes: int) -> None:
        self._nodes = replace(nodes)  # without the loaded app
        self._executor = make_executor(processes, set_up=[partial(_prepare, self._nodes)])
        self._answers: dict[int, futures.Future[ClientReply]] = {}

    def begin(self, client_call: ClientCall) -> None:
        """See ``Transport``."""
        self._answers[client_call.turn] = self._executor.submit(
            call_client_app, self._nodes, client_call
        )

    def collect(self, timeout_s: float) -> ClientReply | None:
        """See ``Transport``. The answers come in the order of their client calls."""
        turn, answer = next(iter(self._answers.items()))
        if not futures.wait([answer], timeout_s).done:
            return None
        del self._answers[turn]
        return answer.result()

    def abandon(self, turn: int) -> None:
        """See ``Transport``."""
        self._answers.pop(turn).cancel()

    def close(self) -> None:
        """End the processes."""
        self._executor.shutdown(cancel_futures=True)


def _prepare(nodes: Nodes) -> None:
    take_gpu(state_folder())
    nodes.app  # noqa: B018 loads the app's modules
    VirtualTime().put_into([nodes.clientapp], ExitStack())  # until the process ends
