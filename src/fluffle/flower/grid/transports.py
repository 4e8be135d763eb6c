"""Couriers take messages to the ClientApp, and bring its answers. They know nothing of time."""

from __future__ import annotations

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
class Errand:
    """A message for one client."""

    turn: int
    client: str
    message: Tensors
    #: The ``state`` of the client's newest answer. Empty before the first one.
    state: Tensors


@dataclass(frozen=True)
class Answer:
    """What a ClientApp has done with a message."""

    turn: int
    worker: str
    #: Empty if the ClientApp has failed.
    reply: Tensors
    #: What the courier needs to let the client continue. None: the same as before.
    state: Tensors | None = None
    #: Why the ClientApp has failed.
    failure: str = ""
    #: How long the ClientApp has worked.
    seconds: float = 0.0
    #: How long it has slept in virtual time.
    slept_s: float = 0.0


class Courier(Protocol):
    """Each client has at most one errand at a time."""

    def begin(self, errand: Errand) -> None:
        """Take on an errand. Returns at once."""

    def collect(self, timeout_s: float) -> Answer | None:
        """Returns the next answer; None after ``timeout_s``."""

    def abandon(self, turn: int) -> None:
        """Bring no answer for this turn."""


def carry_out(nodes: Nodes, errand: Errand) -> Answer:
    """Let the ClientApp of this process answer."""
    started = time.perf_counter()
    try:
        reply, kept = nodes.answer(errand.message, errand.client, errand.state)
    except UserError as error:
        return Answer(errand.turn, WORKER, {}, failure=str(error), slept_s=take_client_sleep())
    state = None if _as_bytes(kept) == _as_bytes(errand.state) else kept
    seconds = time.perf_counter() - started
    return Answer(errand.turn, WORKER, reply, state, seconds=seconds, slept_s=take_client_sleep())


def _as_bytes(state: Tensors) -> list[bytes]:
    return [array.tobytes() for array in state.values()]


class InThisThread:
    """Runs the ClientApp in the ServerApp's thread, where Ctrl-C and a debugger reach it."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._errands: deque[Errand] = deque()

    def begin(self, errand: Errand) -> None:
        """See ``Courier``."""
        self._errands.append(errand)

    def collect(self, timeout_s: float) -> Answer | None:
        """See ``Courier``. This call does the work, however long it takes."""
        restore = global_random.saved()
        try:
            return carry_out(self._nodes, self._errands.popleft())
        finally:
            restore()

    def abandon(self, turn: int) -> None:
        """See ``Courier``."""
        self._errands = deque(errand for errand in self._errands if errand.turn != turn)


class InProcesses:
    """Runs the ClientApp in other processes of this machine. The states stay in this process, so a
    killed process loses nothing.
    """

    def __init__(self, nodes: Nodes, processes: int) -> None:
        self._nodes = replace(nodes)  # without the loaded app
        self._executor = make_executor(processes, set_up=[partial(_prepare, self._nodes)])
        self._answers: dict[int, futures.Future[Answer]] = {}

    def begin(self, errand: Errand) -> None:
        """See ``Courier``."""
        self._answers[errand.turn] = self._executor.submit(carry_out, self._nodes, errand)

    def collect(self, timeout_s: float) -> Answer | None:
        """See ``Courier``. The answers come in the order of their errands."""
        turn, answer = next(iter(self._answers.items()))
        if not futures.wait([answer], timeout_s).done:
            return None
        del self._answers[turn]
        return answer.result()

    def abandon(self, turn: int) -> None:
        """See ``Courier``."""
        self._answers.pop(turn).cancel()

    def close(self) -> None:
        """End the processes."""
        self._executor.shutdown(cancel_futures=True)


def _prepare(nodes: Nodes) -> None:
    take_gpu(state_folder())
    nodes.app  # noqa: B018 loads the app's modules
    VirtualTime().put_into([nodes.clientapp], ExitStack())  # until the process ends
