"""Flower's older ``Server`` asks each client in a thread of a pool. Fluffle replaces this pool.

The pool would start only a few threads, and return their results in a random order. Here all
messages of a round leave at the same time, and the results keep their order. For this, only one
thread runs at a time: each runs until it has sent its message, and continues when its reply is
there.
"""

import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Executor, Future
from itertools import count
from types import SimpleNamespace
from typing import Any

_numbers = count()


class _Call(Future[Any]):
    """A function in a thread of its own."""

    def __init__(self, function: Callable[[], Any]) -> None:
        super().__init__()
        self.number = next(_numbers)
        self._function = function
        self._wait: Callable[[], None] | None = None
        self._rests = threading.Semaphore(0)
        self._may_go_on = threading.Semaphore(0)
        threading.Thread(target=self._run, daemon=True).start()
        self._rests.acquire()

    def rest(self, wait: Callable[[], None]) -> None:
        """In the call's thread: rest until the other thread has called ``wait``."""
        self._wait = wait
        self._rests.release()
        self._may_go_on.acquire()

    def finish(self) -> None:
        """Let the call run to its end."""
        while not self.done():
            assert self._wait is not None
            self._wait()
            self._may_go_on.release()
            self._rests.acquire()
        error = self.exception()
        if error is not None and not isinstance(error, Exception):
            raise error  # Flower would count it as a client's failure

    def _run(self) -> None:
        _here.call = self
        try:
            self.set_result(self._function())
        except BaseException as error:
            self.set_exception(error)
        self._rests.release()


_here = threading.local()


def wait_with_others(wait: Callable[[], None]) -> None:
    """Call ``wait``. In a thread of Flower's ``Server``, first let the other threads send."""
    call: _Call | None = getattr(_here, "call", None)
    if call is None:
        wait()
    else:
        call.rest(wait)


class _Pool(Executor):
    def __init__(self, max_workers: int | None = None) -> None:
        pass

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> _Call:
        return _Call(lambda: fn(*args, **kwargs))


def _wait(fs: Iterable[_Call], timeout: None = None) -> tuple[list[_Call], list[_Call]]:
    calls = sorted(fs, key=lambda call: call.number)
    for call in calls:
        call.finish()
    return calls, []


#: What Flower's ``Server`` uses of the package ``concurrent``.
CONCURRENT = SimpleNamespace(futures=SimpleNamespace(ThreadPoolExecutor=_Pool, wait=_wait))
