"""An executor on the workers of a Dask cluster.

Dask moves the data, and repeats the work of a lost machine. A common value is a task of its own, so
it reaches a worker once, and from a neighbour if possible.

A worker that is short of memory *pauses*: it begins no task, but keeps those that it was given.
This executor takes them back, and gives them to other workers.
"""

import logging
import secrets
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent import futures
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from fluffle.base.errors import UserError, describe, requires_extra
from fluffle.base.sizes import human_bytes
from fluffle.executors.dask_worker import RELEASE, work
from fluffle.executors.errors import Broken, Lost
from fluffle.executors.interface import RemoteExecutor, resolve_future
from fluffle.executors.pickling import CallPickler, Parcel, unpack

_log = logging.getLogger(__name__)

#: How often to ask which workers there are, in seconds.
_LOOK_S = 1.0
_CONNECT_S = 10.0
#: Dask warns of large tasks. Here they are models, and the scheduler must keep them, because every
#: worker may be lost.
_SETTINGS = {"distributed.admin.large-graph-warning-threshold": "1TB"}
_RESUME = "The same command resumes the run."
_LOST = f"the connection to the cluster was lost. {_RESUME}"


@dataclass(eq=False)
class _Stored:
    """A parcel on the cluster. If its task is taken back, the parcel gets a new one."""

    parcel: Parcel
    task: Any


class Cluster(RemoteExecutor):
    """Each worker process of the cluster is one slot, unless it pauses. Workers may join and
    leave.
    """

    ahead = 1

    def __init__(self, cluster: Any, set_up: Sequence[Parcel], common: tuple[type, ...]) -> None:
        """The arguments are those of ``make_executor``."""
        with requires_extra("cluster", "A cluster needs {}"):
            import dask
            import distributed  # noqa: F401
        self._at_end = ExitStack()
        self._client = _connected(cluster, self._at_end)
        self._at_end.enter_context(dask.config.set(_SETTINGS))
        #: Dask's futures of all that this executor has on the cluster.
        self._tasks: weakref.WeakSet[Any] = weakref.WeakSet()
        # If the last worker is lost, Dask offers its calls to no later worker, in spite of
        # ``allow_other_workers``, unless they depend on a task. So the name is a task.
        self._name = self._store([secrets.token_bytes(8)])
        self._set_up = [self._store(parcel) for parcel in set_up]
        self._commons = CallPickler(common, self._store, lambda task: None)
        self._packing = threading.Lock()
        self._open: set[futures.Future[Any]] = set()
        self._workers: list[str] = []
        #: The number of workers that the log has named, and the workers whose pause it has named.
        self._told_count = -1
        self._told_paused: set[str] = set()
        #: How often tasks were taken back from paused workers.
        self._recalls = 0
        #: The workers that have done the set-up, and the number of calls that each worker has. Only
        #: the thread of Dask's event loop uses them.
        self._ready: set[str] = set()
        self._loads: Counter[str | None] = Counter()
        self._closed = threading.Event()
        self._is_patient = True
        self._poll_workers()
        self._watcher = threading.Thread(target=self._watch, name="cluster", daemon=True)
        self._watcher.start()

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> futures.Future[Any]:
        """As ``Executor.submit``. Raises: Broken."""
        future: futures.Future[Any] = futures.Future()
        try:
            with self._packing:
                parcel, commons = self._commons.pack(partial(fn, *args, **kwargs))
        except Exception as error:
            if self._client.status != "running":
                raise Lost(_LOST) from error
            raise Broken(f"cannot send work to the cluster: {describe(error)}") from error
        self._open.add(future)
        future.add_done_callback(self._open.discard)
        self._client.loop.add_callback(self._do, future, b"".join(parcel), commons)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Leave the cluster, which continues to run."""
        if not cancel_futures:
            futures.wait(self._open.copy())
        self._closed.set()
        self._watcher.join()
        self._fail("the run has left the cluster")
        if self._client.status == "running":
            self._client.sync(self._withdraw)
        self._at_end.close()

    def stop_waiting(self) -> None:
        """As ``RemoteExecutor.stop_waiting``."""
        self._is_patient = False

    def _store(self, parcel: Parcel) -> _Stored:
        return _Stored(parcel, self._submit(bytes, b"".join(parcel)))

    def _submit(self, function: Callable[..., Any], *args: Any, **where: Any) -> Any:
        task = self._client.submit(function, *args, key=f"fluffle-{secrets.token_hex(8)}", **where)
        self._tasks.add(task)
        return task

    def _fail(self, why: str, kind: type[Broken] = Broken) -> None:
        for future in self._open.copy():
            resolve_future(future, None, kind(why))

    # ---- in Dask's event loop

    async def _do(
        self, future: futures.Future[Any], call: bytes, commons: dict[str, _Stored]
    ) -> None:
        if future.done() or not future.set_running_or_notify_cancel():
            return
        while not future.done():
            recalls = self._recalls
            try:
                resolve_future(future, *await self._attempt(call, commons))
            except Exception as failure:
                is_recalled = (
                    isinstance(failure, futures.CancelledError) and recalls < self._recalls
                )
                if not is_recalled:
                    is_lost = self._client.status != "running"
                    resolve_future(future, None, Lost(_LOST) if is_lost else _broken(failure))

    async def _attempt(self, call: bytes, commons: dict[str, _Stored]) -> Any:
        """Returns the call's result and its error. Raises: the errors of Dask."""
        # Dask would prefer the worker that has the base, and leave the others idle.
        worker = min(self._workers, key=self._loads.__getitem__, default=None)
        where = {} if worker is None else {"workers": [worker], "allow_other_workers": True}

        def send(with_set_up: bool) -> Any:
            values = {key: self._task_of(stored) for key, stored in commons.items()}
            set_up = [self._task_of(step) for step in self._set_up] if with_set_up else None
            name = self._task_of(self._name)
            return self._submit(work, RELEASE, name, values, call, set_up, **where)

        self._loads[worker] += 1
        try:
            address, parcel = await send(with_set_up=worker not in self._ready)
            if parcel is None:  # a new worker has taken the call
                address, parcel = await send(with_set_up=True)
        finally:
            self._loads[worker] -= 1
        self._ready.add(address)
        return unpack(memoryview(parcel))

    def _task_of(self, stored: _Stored) -> Any:
        if stored.task.cancelled():
            stored.task = self._store(stored.parcel).task
        return stored.task

    async def _recall(self, paused: list[str]) -> None:
        """Take back the tasks that these workers have not begun."""
        given = await self._client.processing(paused)
        keys = {key for of_worker in given.values() for key in of_worker}
        if not keys:
            return
        begun = await self._client.call_stack(keys=list(keys))
        keys -= {key for of_worker in begun.values() for key in of_worker}
        if tasks := [task for task in list(self._tasks) if task.key in keys]:
            self._recalls += 1
            await self._client.cancel(tasks)

    async def _withdraw(self) -> None:
        await self._client.cancel(list(self._tasks))

    # ---- the watcher

    def _watch(self) -> None:
        while not self._closed.wait(_LOOK_S):
            with suppress(Exception):  # the client notices a lost scheduler by itself
                self._poll_workers()
            if self._client.status == "closed":
                self._fail(_LOST, Lost)
            elif not (self.slots or self._is_patient):
                self._fail(f"Stopped while no worker of the cluster could work. {_RESUME}")

    def _poll_workers(self) -> None:
        # In some releases of Dask, ``scheduler_info`` lists only five workers.
        workers = self._client.sync(self._client.scheduler.identity)["workers"]
        paused = [address for address, worker in workers.items() if worker["status"] == "paused"]
        self._workers = [address for address in workers if address not in paused]
        self.slots = len(self._workers)
        if len(workers) != self._told_count:
            self._told_count = len(workers)
            _log.info(_described([worker["nthreads"] for worker in workers.values()]))
        for address in sorted(set(paused) - self._told_paused):
            self._told_paused.add(address)
            _log.warning(_described_pause(address, workers[address]["memory_limit"]))
        if paused and self._open:
            self._client.sync(self._recall, paused)


def _connected(cluster: Any, at_end: ExitStack) -> Any:
    """Returns a client for an address, a cluster or a client."""
    from distributed import Client

    if isinstance(cluster, Client) and cluster.status == "running":
        return cluster
    if isinstance(cluster, Client):
        raise UserError("the cluster's client is closed. Make a new one.")
    if not isinstance(cluster, str) and not hasattr(cluster, "scheduler_address"):
        raise UserError(
            f"cluster must be an address, or a client or cluster of Dask, not {cluster!r:.80}"
        )
    try:
        client = Client(cluster, timeout=_CONNECT_S, set_as_default=False)  # type: ignore[no-untyped-call]
        return at_end.enter_context(client)
    except (OSError, ValueError) as error:
        raise UserError(
            f"cannot reach a Dask scheduler at {cluster} ({describe(error, 200)}). Start one with "
            "dask scheduler, and give its address, such as tcp://10.0.0.1:8786."
        ) from error


def _described(threads: list[int]) -> str:
    if not threads:
        return "The cluster has no workers. The run waits for them."
    said = f"The cluster has {len(threads)} worker{'' if len(threads) == 1 else 's'}."
    if max(threads) == 1:
        return said
    return f"{said} Each uses only one thread: start them with --nworkers CORES --nthreads 1."


def _described_pause(address: str, memory_limit: int | None) -> str:
    limit = f" of {human_bytes(memory_limit)}" if memory_limit else ""
    return (
        f"Dask has paused the worker {address}, because it is near its memory limit{limit}. The "
        "run goes on with the other workers, or waits if there are none. Start the workers with a "
        "higher --memory-limit, or start fewer."
    )


def _broken(error: BaseException) -> Broken:
    from distributed import KilledWorker

    if isinstance(error, KilledWorker):
        said = (
            "several workers of the cluster have ended during the same work. They may lack Fluffle "
            "or memory: read their logs."
        )
    elif isinstance(error, futures.CancelledError):
        return Lost(_LOST)
    else:
        said = (
            f"a worker of the cluster cannot work ({describe(error, 500)}). Install the same "
            "packages on all machines."
        )
    broken = Broken(said)
    broken.__cause__ = error
    return broken
