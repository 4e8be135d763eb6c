"""What an executor in other processes offers besides ``concurrent.futures.Executor``."""

from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future, InvalidStateError
from contextlib import suppress
from typing import Any

#: Functions that each process calls before its first work. A process unpickles each function only
#: after it has called the previous one, so the first one can prepare imports.
SetUp = Sequence[Callable[[], object]]


class RemoteExecutor(Executor):
    """Calls functions in other processes, one at a time in each. If a process ends, its functions
    run again in another one. A future raises its function's error, or ``Broken``.

    ``shutdown(cancel_futures=True)`` does not wait for running functions.
    """

    #: The number of processes. A cluster's number changes, and may be 0.
    slots: int
    #: How many calls a process should have in reserve, so that it never waits for the next one.
    ahead: int
    #: How many seconds after the first call the processes on this machine start. A caller that
    #: works alone meanwhile may be done without them.
    delay_s = 0.0

    def stop_waiting(self) -> None:
        """From now on, let calls fail whenever there is no process for them. A signal handler may
        call this method.
        """


def resolve_future(future: Future[Any], result: Any, error: BaseException | None) -> None:
    """Give a future its result or its error, unless it has ended or was cancelled."""
    with suppress(InvalidStateError):
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)
