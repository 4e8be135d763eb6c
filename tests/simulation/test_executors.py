"""Processes as an executor: arrays, common values, errors and memory."""

import os
import signal
import subprocess
import sys
import time

import ml_dtypes
import numpy as np
import pytest

from fluffle.executors.errors import Broken
from fluffle.executors.factory import make_executor
from fluffle.executors.pickling import CallPickler, pack
from fluffle.executors.shared_memory import SharedMemory


class Base:
    def __init__(self, value):
        self.array = np.full(100_000, value)


@pytest.fixture(scope="module")
def processes():
    with make_executor(1, common=(Base,)) as executor:
        yield executor


@pytest.mark.parametrize("has_memfd", [True, False])
def test_arrays_come_out_of_shared_memory_as_they_went_in(has_memfd, monkeypatch):
    if not has_memfd:  # as on macOS
        monkeypatch.setattr("fluffle.executors.shared_memory._memfd_create", None)
    grid = np.arange(35.0).reshape(5, 7)
    arrays = [np.ones(3, bool), grid, grid.T, grid[::2], np.zeros(0), np.array(1)]
    arrays.append(grid.astype(ml_dtypes.bfloat16))
    memory = SharedMemory()
    memory.put(pack("another parcel"))
    place = memory.put(pack(arrays))
    for read in (memory.view_of, memory.copy_of):
        for found, wanted in zip(read(place), arrays, strict=True):
            np.testing.assert_array_equal(found, wanted, strict=True)
            found[...] = 0  # nobody else sees this
    memory.close()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has files in memory")
def test_shared_memory_is_on_no_disk_with_any_build_of_python(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    memory = SharedMemory()
    assert os.readlink(f"/proc/self/fd/{memory.descriptor}").startswith("/memfd:")
    assert not os.get_inheritable(memory.descriptor)
    memory.close()


def test_a_common_value_is_stored_once_and_dropped_with_its_last_use():
    stored, dropped = [], []
    commons = CallPickler(
        (Base,), lambda parcel: stored.append(parcel) or len(stored), dropped.append
    )
    base = Base(1.0)
    parcels = [commons.pack((base, turn))[0] for turn in range(3)]
    assert len(stored) == 1
    assert all(sum(map(len, parcel)) < 500 for parcel in parcels)
    assert dropped == []
    del base
    assert dropped == [1]


@pytest.mark.slow
def test_memory_does_not_grow_with_the_number_of_calls(processes):
    for version in range(100):
        base = Base(float(version))
        calls = [processes.submit(lambda one, i: one.array + i, base, i) for i in range(6)]
        for i, call in enumerate(calls):
            assert (call.result() == version + i).all()
    for memory in (processes._memory, processes._children[0].answers):
        assert os.fstat(memory.descriptor).st_size < 12 * base.array.nbytes


def test_an_error_arrives_with_its_name_its_text_and_its_traceback(processes):
    class Odd(Exception):
        def __init__(self, first, second):
            super().__init__(f"{first} and {second}")

    def odd():
        raise Odd(1, 2)

    error = processes.submit(odd).exception()
    assert (type(error).__name__, str(error)) == ("Odd", "1 and 2")
    assert "raise Odd(1, 2)" in str(error.__cause__)
    assert isinstance(processes.submit(int, "x").exception(), ValueError)


def test_a_process_outlives_sigterm_but_those_of_its_calls_do_not(processes):
    def terminated():
        os.kill(os.getpid(), signal.SIGTERM)
        program = subprocess.Popen(["sleep", "100"])
        program.terminate()
        if not (forked := os.fork()):
            os.kill(os.getpid(), signal.SIGTERM)
            os._exit(0)
        return program.wait(), os.waitstatus_to_exitcode(os.waitpid(forked, 0)[1])

    assert processes.submit(terminated).result() == (-signal.SIGTERM, -signal.SIGTERM)


def test_a_set_up_that_fails_fails_all_calls():
    with make_executor(1, set_up=[lambda: 1 / 0]) as executor:
        with pytest.raises(Broken, match="cannot start: ZeroDivisionError"):
            executor.submit(int).result()
        with pytest.raises(Broken):
            executor.submit(int)


@pytest.mark.slow
def test_a_process_that_starts_late_gets_the_call_that_waits(tmp_path):
    def wait_for(name):
        while not (tmp_path / name).exists():
            time.sleep(0.05)

    def set_up():
        try:
            (tmp_path / "first").mkdir()
        except FileExistsError:
            wait_for("start")

    executor = make_executor(2, set_up=[set_up], reserves=True)
    try:
        while not executor.ahead:  # short calls allow a reserve
            first = executor.submit(os.getpid).result()
        executor.submit(wait_for, "never")
        waiting = executor.submit(os.getpid)
        assert not waiting.running()
        (tmp_path / "start").touch()
        assert waiting.result(120) != first
    finally:
        executor.shutdown(cancel_futures=True)
