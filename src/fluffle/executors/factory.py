"""Makes the executor that a user has asked for."""

from typing import Any

from fluffle.executors.dask_cluster import Cluster
from fluffle.executors.interface import RemoteExecutor, SetUp
from fluffle.executors.pickling import Reducer, default_reducer, pack
from fluffle.executors.processes import ProcessExecutor


def make_executor(
    processes: int,
    cluster: Any = None,
    set_up: SetUp = (),
    common: tuple[type, ...] = (),
    reducer: Reducer = default_reducer,
    reserves: bool = False,
    calls_stop: bool = False,
) -> RemoteExecutor:
    """Returns an executor with this number of processes on this machine, or else on a cluster.

    cluster: the address of a Dask scheduler, or a client or cluster of Dask.
    common: classes whose objects are large, never change, and are arguments of many calls. A
        process receives such an object once.
    reducer: says how to pickle special objects in ``set_up``.
    reserves: whether a process on this machine may get short calls before it is free. It then never
        waits for the next call, but a call may wait behind a long one.
    calls_stop: whether the calls handle SIGTERM, for example to save their work. Otherwise, a
        process on this machine outlives this signal, and is killed when its work is cancelled.
    Raises: UserError; pickle's errors if ``set_up`` cannot be sent.
    """
    parcels = [pack(step, reducer) for step in set_up]
    if cluster is None:
        return ProcessExecutor(processes, parcels, common, reserves, calls_stop)
    return Cluster(cluster, parcels, common)
