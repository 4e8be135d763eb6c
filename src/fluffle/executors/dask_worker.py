"""What a worker of a Dask cluster does for ``Cluster``."""

import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.metadata import version

from fluffle.base.errors import describe
from fluffle.executors.errors import Broken
from fluffle.executors.pickling import call_and_pack, receive, unpack

#: What all machines must have in common, because pickles depend on it.
RELEASE = f"Fluffle {version('fluffle')} on Python {sys.version_info[0]}.{sys.version_info[1]}"
#: All calls run in this thread, as in a process of ``ProcessExecutor``, however many threads Dask
#: has.
_THREAD = ThreadPoolExecutor(1, "fluffle")
#: The name of the executor for which this process is set up.
_serves: bytes | None = None


def work(
    release: str,
    name: bytes,
    commons: Mapping[str, bytes],
    call: bytes,
    set_up: Sequence[bytes] | None,
) -> tuple[str, bytes | None]:
    """Returns this worker's address, and the answer to a call. The answer is None if the worker
    needs the set-up first.

    release, name: the ``RELEASE`` and the name of the executor that sends the call.
    """
    from distributed import get_worker

    address = get_worker().address
    if release != RELEASE:
        raise RuntimeError(f"{address} has {RELEASE}, not {release}")
    return address, _THREAD.submit(_answer, address, name, set_up, commons, call).result()


def _answer(
    address: str,
    name: bytes,
    set_up: Sequence[bytes] | None,
    commons: Mapping[str, bytes],
    call: bytes,
) -> bytes | None:
    if _serves != name and set_up is None:
        return None
    return b"".join(call_and_pack(partial(_call, address, name, set_up or (), commons, call)))


def _call(
    address: str, name: bytes, set_up: Sequence[bytes], commons: Mapping[str, bytes], call: bytes
) -> object:
    global _serves
    if _serves != name:
        _serves = None
        try:
            for step in set_up:
                unpack(memoryview(step))()
        except BaseException as error:
            raise Broken(f"the worker {address} cannot start: {describe(error)}") from error
        _serves = name
    receive(commons, lambda parcel: unpack(memoryview(parcel)))
    return unpack(memoryview(call))()
