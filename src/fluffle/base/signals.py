"""Ends a command and its child processes cleanly after Ctrl-C or SIGTERM."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn

Process = subprocess.Popen[bytes]

_stops = 0


def count_stops() -> int:
    """Returns how often a signal has called the function of ``stop_on_signal``. The work may have
    finished all the same, so its caller compares this number before it begins the next work.
    """
    return _stops


@contextmanager
def stop_on_signal(stop: Any) -> Iterator[None]:
    """Inside this context, Ctrl-C and SIGTERM call ``stop``. A second Ctrl-C interrupts as usual.

    Only the main thread receives signals. In other threads, this context changes nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def on_signal(number: int, frame: object) -> None:
        global _stops
        _stops += 1
        signal.signal(signal.SIGINT, signal.default_int_handler)
        stop()

    before = {n: signal.signal(n, on_signal) for n in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextmanager
def stop_from_thread(stop: Callable[[], None]) -> Iterator[None]:
    """Inside this context and ``stop_on_signal``, another thread calls ``stop`` after Ctrl-C or
    SIGTERM.

    Python runs a handler only when the main thread returns from compiled code, which may be never.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    reading, writing = os.pipe()
    os.set_blocking(writing, False)

    def listen() -> None:
        with open(reading, "rb", buffering=0) as numbers:
            while number := numbers.read(1):
                if ord(number) in (signal.SIGINT, signal.SIGTERM):
                    stop()

    threading.Thread(target=listen, name="signals", daemon=True).start()
    # A task may fork processes, and end them with a signal that is not meant for this one.
    os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))
    before = signal.set_wakeup_fd(writing)
    try:
        yield
    finally:
        signal.set_wakeup_fd(before)
        os.close(writing)


def start_process(
    module: str, words: Sequence[str], log: Path, environment: Mapping[str, str]
) -> Process:
    """Start a module of Fluffle as a process, whose output is appended to this log."""
    with log.open("ab") as file:
        return subprocess.Popen(
            # With Python's option -P, a ``worker.py`` in the current folder is ignored.
            [sys.executable, "-P", "-m", module, *words],
            env={**os.environ, **environment},
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # Ctrl-C is for this process, which stops the others in order
        )


def restart_command() -> NoReturn:
    """Replace this process by a new one with the same command of Fluffle."""
    os.execv(sys.executable, [sys.executable, "-P", "-m", "fluffle", *sys.argv[1:]])


def tell_to_stop(processes: Collection[Process]) -> None:
    """Send SIGTERM to these processes, if they still run."""
    for process in processes:
        if process.poll() is None:
            process.send_signal(signal.SIGTERM)


def stop_processes(processes: Collection[Process], within_s: float) -> None:
    """Stop these processes. Kill each one that still runs after ``within_s`` seconds."""
    tell_to_stop(processes)
    for process in processes:
        try:
            process.wait(within_s)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def stop_with_parent(parent: int, stop: Callable[[], None]) -> None:
    """Call ``stop`` in another thread when the process ``parent`` has ended. 0: never."""

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(1.0)
        stop()

    if parent:
        threading.Thread(target=watch, daemon=True).start()
