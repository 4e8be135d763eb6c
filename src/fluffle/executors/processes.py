"""An executor with processes on this machine.

Unlike ``ProcessPoolExecutor``, it survives a killed process, leaves nothing behind when it is
killed itself, passes arrays through shared memory, and never imports the user's script again.
"""

import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent import futures
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from multiprocessing.connection import Pipe, wait
from typing import Any

from fluffle.base.errors import describe
from fluffle.executors.child import Ticket, outlive_sigterm
from fluffle.executors.errors import Broken, Crashed
from fluffle.executors.interface import RemoteExecutor, resolve_future
from fluffle.executors.pickling import CallPickler, Parcel, pack
from fluffle.executors.shared_memory import MemoryRegion, SharedMemory

_log = logging.getLogger(__name__)

_PROGRAM = "from fluffle.executors.child import main; main()"
#: Each process has one core, unless the user sets one of these variables.
_THREADS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "VECLIB_MAXIMUM_THREADS")
#: A process gets a call in reserve if calls take fewer seconds. A longer reserve would wait
#: while other processes are idle.
_RESERVE_S = 0.125
#: How often to look for a process that has ended although its connection is open, in seconds.
_LOOK_S = 1.0
#: How long a process may take to stop before it is killed, in seconds.
_LEAVE_S = 20.0
#: A call is given up after it was running in this many processes that ended.
_ATTEMPTS = 3
_REMEDY = (
    "If memory is short, use fewer workers. To find a crash, run with --slots 1 and no workers."
)


@dataclass(eq=False)
class _Call:
    place: MemoryRegion
    commons: dict[str, MemoryRegion] = field(default_factory=dict)
    #: The function with its arguments. It keeps the common values at their places.
    #: None for a step of the set-up.
    function: object = None
    future: futures.Future[Any] = field(default_factory=futures.Future)
    #: How many processes have ended during this call.
    deaths: int = 0

    @property
    def is_set_up(self) -> bool:
        return self.function is None


class _Child:
    """A process, and the calls that it has not answered yet."""

    def __init__(self, calls: SharedMemory, set_up: Sequence[MemoryRegion]) -> None:
        self.answers = SharedMemory()
        self.connection, theirs = Pipe()
        self.calls: deque[_Call] = deque()
        #: When the first of the calls began.
        self.since = 0.0
        inherited = (theirs.fileno(), calls.descriptor, self.answers.descriptor)
        with theirs:
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-c", _PROGRAM, "fluffle"]
                + [str(number) for number in (os.getpid(), *inherited)],
                env=_environment(),
                stdin=subprocess.DEVNULL,
                pass_fds=inherited,
                start_new_session=True,  # Ctrl-C is for the parent, which stops its children
            )
        for place in set_up:
            self.give(_Call(place))

    @property
    def is_ready(self) -> bool:
        return not (self.calls and self.calls[-1].is_set_up)

    def give(self, call: _Call) -> None:
        if not self.calls:
            self.since = time.perf_counter()
        ticket = Ticket(call.place, call.commons, call.is_set_up, len(self.calls))
        self.calls.append(call)
        with suppress(OSError):  # the watcher notices that the process has ended
            self.connection.send(ticket)

    def end(self, within_s: float) -> None:
        self.connection.close()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(within_s)
        with suppress(ProcessLookupError, PermissionError):  # macOS refuses if all have ended
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self.answers.close()


class ProcessExecutor(RemoteExecutor):
    """Starts its processes at the first call. A thread, the *watcher*, takes their answers."""

    def __init__(
        self,
        count: int,
        set_up: Sequence[Parcel],
        common: tuple[type, ...],
        reserves: bool,
        calls_stop: bool,
    ) -> None:
        """The arguments are those of ``make_executor``."""
        self.slots = count
        self.ahead = 0
        self._reserves = reserves
        #: The signal for a process whose work is cancelled.
        self._cancel = signal.SIGTERM if calls_stop else signal.SIGKILL
        self._memory = SharedMemory()
        steps = set_up if calls_stop else [pack(outlive_sigterm), *set_up]
        self._set_up = [self._memory.put(parcel) for parcel in steps]
        self._commons = CallPickler(common, self._memory.put, self._memory.free)
        self._watcher = threading.Thread(target=self._watch, name="processes", daemon=True)
        self._woken, self._waker = Pipe(duplex=False)
        #: Guards the memory, and all that follows.
        self._lock = threading.Lock()
        self._children: list[_Child] = []
        self._waiting: deque[_Call] = deque()
        #: The average duration of recent calls, in seconds.
        self._usual_s = _RESERVE_S
        #: How many processes in a row have ended during their set-up.
        self._failed_starts = 0
        #: Why no more calls are accepted.
        self._refusal: Exception | None = None

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> futures.Future[Any]:
        """As ``Executor.submit``. Raises: Broken."""
        function = partial(fn, *args, **kwargs)
        future: futures.Future[Any] = futures.Future()
        with self._lock:
            if self._refusal is not None:
                raise self._refusal
            try:
                parcel, commons = self._commons.pack(function)
                self._waiting.append(_Call(self._memory.put(parcel), commons, function, future))
            except Exception as error:
                raise Broken(f"cannot send work to a worker process: {describe(error)}") from error
            if self._watcher.ident is None:
                self._watcher.start()
            self._dispatch_calls()
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End the processes. With ``cancel_futures``, those that work get a signal."""
        if not cancel_futures:
            futures.wait(self._open_futures())
        with self._lock:
            if self._waker.closed:
                return
            self._refusal = RuntimeError("the executor was shut down")
            self._waker.close()
        if self._watcher.ident is not None:
            self._watcher.join()
        self._fail(Broken("the worker processes were stopped"))
        for child in self._children:
            if child.calls:
                child.process.send_signal(self._cancel)
            child.connection.close()  # an idle process ends by itself, so that it closes its files
        for child in self._children:
            child.end(_LEAVE_S)
        self._commons.clear()
        self._woken.close()
        self._memory.close()

    def _dispatch_calls(self) -> None:
        """Give the waiting calls to the processes that have the fewest. The caller has the lock."""
        ready = [child for child in self._children if child.is_ready]
        # A reserve cannot be taken back, so a process that is still starting would find no work.
        ahead = self.ahead if len(ready) == self.slots else 0
        while self._waiting and ready:
            child = min(ready, key=lambda one: len(one.calls))
            if len(child.calls) > ahead:
                return
            call = self._waiting.popleft()
            if call.future.running() or call.future.set_running_or_notify_cancel():
                child.give(call)
            else:
                self._memory.free(call.place)

    # ---- the watcher

    def _watch(self) -> None:
        try:
            wait([self._woken], self.delay_s)
            while not self._waker.closed:
                while len(self._children) < self.slots:
                    self._start()
                self._take_answers()
        except Exception as error:
            broken = Broken(f"cannot use worker processes: {describe(error)}")
            broken.__cause__ = error
            self._fail(error if isinstance(error, Broken) else broken)

    def _start(self) -> None:
        child = _Child(self._memory, self._set_up)
        with self._lock:
            self._children.append(child)
            self._dispatch_calls()

    def _take_answers(self) -> None:
        connections = [child.connection for child in self._children]
        readable = wait([self._woken, *connections], _LOOK_S)
        for child in list(self._children):
            if child.connection in readable:
                self._take_answer(child)
            elif not readable and child.process.poll() is not None:
                self._handle_child_exit(child)

    def _take_answer(self, child: _Child) -> None:
        try:
            place = child.connection.recv()
        except EOFError, OSError:
            self._handle_child_exit(child)
            return
        result, error = child.answers.copy_of(place)
        if child.calls[0].is_set_up and error is not None:
            raise Broken(f"a worker process cannot start: {describe(error)}") from error
        now = time.perf_counter()
        with self._lock:
            call = child.calls.popleft()
            if not call.is_set_up:
                self._memory.free(call.place)
                self._usual_s += (now - child.since - self._usual_s) / 4
                self.ahead = int(self._reserves and self._usual_s < _RESERVE_S)
                self._failed_starts = 0
            child.since = now
            self._dispatch_calls()
        resolve_future(call.future, result, error)

    def _handle_child_exit(self, child: _Child) -> None:
        """Give the calls of a process that has ended to the others. Raises: Broken."""
        with self._lock:
            self._children.remove(child)
        child.end(_LOOK_S)
        how = _how_it_ended(child.process.returncode)
        if not child.is_ready:
            self._failed_starts += 1
            if self._failed_starts >= _ATTEMPTS * self.slots:
                raise Broken(f"the worker processes end while they start ({how}). {_REMEDY}")
        calls = [call for call in child.calls if not call.is_set_up]
        if calls:
            calls[0].deaths += 1
        if calls and calls[0].deaths >= _ATTEMPTS:
            said = f"{_ATTEMPTS} worker processes have ended during the same work ({how})"
            resolve_future(calls.pop(0).future, None, Crashed(said, _REMEDY))
        else:
            _log.warning(f"A worker process has ended ({how}). Another one repeats its work.")
        with self._lock:
            self._waiting.extendleft(reversed(calls))
            self._dispatch_calls()

    def _open_futures(self) -> list[futures.Future[Any]]:
        with self._lock:
            calls = [*self._waiting, *(call for child in self._children for call in child.calls)]
        return [call.future for call in calls]

    def _fail(self, error: Broken) -> None:
        with self._lock:
            self._refusal = self._refusal or error
        for future in self._open_futures():
            resolve_future(future, None, error)


def _how_it_ended(code: int) -> str:
    return f"signal {-code}: {signal.strsignal(-code)}" if code < 0 else f"exit code {code}"


def _environment() -> dict[str, str]:
    """Returns the environment of a process, which finds the same modules as this process."""
    path = os.pathsep.join(os.path.abspath(folder) for folder in sys.path)
    return {**os.environ, **thread_variables(), "PYTHONPATH": path, "PYTHONFAULTHANDLER": "1"}


def thread_variables() -> dict[str, str]:
    """Returns the variables that give another process one core, or else the user's choice."""
    chosen = {name: os.environ[name] for name in _THREADS if name in os.environ}
    return chosen or dict.fromkeys(_THREADS, "1")
