"""A slot is a thread or a process that does one job at a time, with a trainer of its own."""

import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any

from fluffle.base.logs import LineHandler, WarnOnce
from fluffle.executors.errors import AtBreakpoint
from fluffle.schemas import Plan
from fluffle.worker.engines.device_choice import device_in_use
from fluffle.worker.engines.plan_cache import PlanCache
from fluffle.worker.training.interface import LocalTrainer

_log = logging.getLogger(__name__)

MakeTrainer = Callable[[Plan], LocalTrainer]
Trainers = PlanCache[LocalTrainer]

_this_thread = threading.local()


@dataclass(slots=True)
class JobReport[T]:
    """What a slot reports about a job."""

    result: T | None = None
    error: BaseException | None = None
    seconds: float = 0.0
    #: Where the slot trains, as ``device_in_use`` says.
    device: str | None = None
    #: What another process would have logged. The run's process logs each text once.
    warnings: Sequence[str] = ()


class JobReports:
    """Takes what slots report besides their results. Thread-safe."""

    def __init__(self) -> None:
        #: The devices on which the slots have worked.
        self.devices: frozenset[str] = frozenset()
        self._warn = WarnOnce(_log)
        self._lock = threading.Lock()

    def take(self, done: JobReport[Any]) -> None:
        """Note the slot's device, and log each warning that no slot has given before."""
        with self._lock:
            if done.device is not None and done.device not in self.devices:
                self.devices |= {done.device}
            for warning in done.warnings:
                self._warn(warning)

    def forget_warnings(self) -> None:
        """Let the next run log its warnings again."""
        with self._lock:
            self._warn = WarnOnce(_log)


def open_slot(make_trainer: MakeTrainer, is_elsewhere: bool = False) -> None:
    """Make this thread a slot. is_elsewhere: whether it is outside the run's process."""
    _this_thread.trainers = PlanCache(make_trainer)
    _this_thread.is_elsewhere = is_elsewhere
    _this_thread.warnings = _kept_warnings() if is_elsewhere else []


def is_elsewhere() -> bool:
    """Returns whether this slot is outside the run's process."""
    return bool(_this_thread.is_elsewhere)


@cache
def _kept_warnings() -> list[str]:
    """Returns a list that gets this process's warnings from now on, instead of the screen."""
    kept: list[str] = []
    handler = LineHandler("text")
    handler.setFormatter(None)
    handler.setLevel(logging.WARNING)
    handler.write = kept.append
    logger = logging.getLogger("fluffle")
    logger.addHandler(handler)
    logger.propagate = False
    return kept


def run_job[T](job: Callable[[Trainers], T]) -> JobReport[T]:
    """Do a job in this thread's slot. The error is ``AtBreakpoint`` if the job must be repeated
    where a debugger can talk to the user.
    """
    done: JobReport[T] = JobReport()
    started = time.perf_counter()
    with ExitStack() as stack:
        reached = stack.enter_context(capture_breakpoints()) if _this_thread.is_elsewhere else []
        try:
            done.result = job(_this_thread.trainers)
        except BaseException as error:
            done.error = error
    if reached:
        return JobReport(error=AtBreakpoint())
    done.seconds = time.perf_counter() - started
    done.device = device_in_use()
    done.warnings = tuple(_this_thread.warnings)
    _this_thread.warnings.clear()
    return done


@contextmanager
def capture_breakpoints() -> Iterator[list[bool]]:
    """Inside this context, ``breakpoint()`` only adds an item to the list that is yielded."""
    reached: list[bool] = []
    before = sys.breakpointhook
    if os.environ.get("PYTHONBREAKPOINT") != "0":
        sys.breakpointhook = lambda *args, **kwargs: reached.append(True)
    try:
        yield reached
    finally:
        sys.breakpointhook = before
