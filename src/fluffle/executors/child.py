"""The program of a process that ``ProcessExecutor`` has started."""

import multiprocessing
import os
import signal
import sys
from collections import deque
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import NamedTuple

from fluffle.base.signals import stop_with_parent
from fluffle.executors.pickling import call_and_pack, receive
from fluffle.executors.shared_memory import MemoryRegion, SharedMemory


class Ticket(NamedTuple):
    """Tells a process where its next call is. The process replies with the place of the answer.

    Both messages are so small that sending them never blocks.
    """

    call: MemoryRegion
    commons: dict[str, MemoryRegion]
    #: Whether the call stays at its place, so that the process need not copy its arrays.
    stays: bool
    #: How many earlier answers the parent has not read yet.
    unread: int


def main() -> None:
    """Answer tickets until the parent closes the connection or ends."""
    parent, *descriptors = map(int, sys.argv[2:])
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    # The process has its own group, so this also ends the processes that a user's code started.
    stop_with_parent(parent, lambda: os.killpg(0, signal.SIGKILL))
    if sys.platform == "linux":  # only a fork has the classes of a script that was not run here
        multiprocessing.set_start_method("fork")
    connection = Connection(descriptors[0])
    calls = SharedMemory(descriptors[1])
    answers = SharedMemory(descriptors[2])
    given: deque[MemoryRegion] = deque()
    with suppress(EOFError, ConnectionError):
        while True:
            ticket: Ticket = connection.recv()
            while len(given) > ticket.unread:
                answers.free(given.popleft())
            given.append(answers.put(call_and_pack(partial(_call, ticket, calls))))
            if sys.stdout is not None:
                sys.stdout.flush()
            connection.send(given[-1])
    if os.getppid() != parent:
        os.killpg(0, signal.SIGKILL)


def outlive_sigterm() -> None:
    """A step of the set-up, after which SIGTERM does not end this process.

    Slurm and systemd send SIGTERM to all processes of a job. The parent then needs the answer to
    the present call for its checkpoint, and ends this process afterwards.
    """
    # Unlike SIG_IGN, a handler does not pass to the programs that a user's code starts.
    signal.signal(signal.SIGTERM, lambda number, frame: None)
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))


def _call(ticket: Ticket, calls: SharedMemory) -> object:
    receive(ticket.commons, calls.view_of)
    read = calls.view_of if ticket.stays else calls.copy_of
    return read(ticket.call)()
