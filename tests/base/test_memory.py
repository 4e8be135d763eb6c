"""The memory limits of containers, services and jobs, in both versions of control groups, and
the memory that a process uses.
"""

import subprocess
import sys

import psutil
import pytest

from fluffle.base.memory import memory, memory_limits

MB = 10**6
V1 = ("memory.limit_in_bytes", "memory.usage_in_bytes")
V2 = ("memory.max", "memory.current")
NO_LIMIT_V1 = 9223372036854771712


def machine(root, groups, files, limits):
    (root / "proc/self").mkdir(parents=True)
    (root / "proc/self/cgroup").write_text(groups)
    for path, limit in limits.items():
        folder = root / "sys/fs/cgroup" / path
        folder.mkdir(parents=True, exist_ok=True)
        (folder / files[0]).write_text(f"{limit}\n")
        (folder / files[1]).write_text(f"{100 * MB}\n")
    return root


@pytest.mark.parametrize(
    ("groups", "files", "limits"),
    [
        ("0::/\n", V2, {".": 512 * MB}),
        ("0::/system.slice/a.service\n", V2, {"system.slice/a.service": 512 * MB}),
        ("0::/job/step\n", V2, {"job": 512 * MB, "job/step": "max"}),
        ("5:cpu:/docker/1\n4:memory:/docker/1\n0::/\n", V1, {"memory": 512 * MB}),
        ("4:memory:/slurm/job\n", V1, {"memory": NO_LIMIT_V1, "memory/slurm/job": 512 * MB}),
    ],
    ids=["container", "service", "job", "container of v1", "job of v1"],
)
def test_the_smallest_limit_counts(tmp_path, groups, files, limits):
    assert memory(machine(tmp_path, groups, files, limits)) == (512 * MB, 412 * MB)


@pytest.mark.parametrize(
    ("groups", "files", "folder", "stat"),
    [
        ("0::/\n", V2, ".", "file {all}\nshmem {shared}\nactive_file {a}\ninactive_file {b}\n"),
        (
            "4:memory:/\n",
            V1,
            "memory",
            "active_file 1\ntotal_cache {all}\ntotal_active_file {a}\ntotal_inactive_file {b}\n",
        ),
    ],
    ids=["v2", "v1"],
)
def test_the_page_cache_is_free_but_shared_memory_is_not(tmp_path, groups, files, folder, stat):
    root = machine(tmp_path, groups, files, {folder: 110 * MB})
    sizes = {"all": 90 * MB, "shared": 10 * MB, "a": 30 * MB, "b": 50 * MB}
    (root / "sys/fs/cgroup" / folder / "memory.stat").write_text(stat.format(**sizes))
    assert memory(root) == (110 * MB, 90 * MB)


def test_without_a_limit_the_machine_counts(tmp_path):
    assert memory(tmp_path)[0] == psutil.virtual_memory().total
    root = machine(tmp_path, "4:memory:/\n", V1, {"memory": NO_LIMIT_V1})
    assert memory(root)[0] == psutil.virtual_memory().total


def test_containers_that_see_the_hosts_groups_share_the_limit_around_them(tmp_path):
    limits = {"all": 512 * MB, "all/one": "max", "all/two": "max"}
    root = machine(tmp_path, "0::/all/one\n", V2, limits)
    _, shared = memory_limits(root)
    (root / "proc/self/cgroup").write_text("0::/all/two\n")
    assert memory_limits(root)[1:] == [shared]
    assert (shared.total, shared.free) == (512 * MB, 412 * MB)


FORKS = """
import mmap, os, sys
from fluffle.base.memory import MemoryMeter

before = MemoryMeter().read()
pages = mmap.mmap(-1, 10**8, getattr(mmap, sys.argv[1]))
for start in range(0, len(pages), mmap.PAGESIZE):
    pages[start] = 1
end, alive = os.pipe()
for _ in range(3):
    if os.fork() == 0:
        os.close(alive)
        os._exit(len(os.read(end, 1)))
print(MemoryMeter().read() - before)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize("kind", ["MAP_PRIVATE", "MAP_SHARED"])
def test_memory_that_a_process_shares_with_its_children_counts_once(kind):
    measured = int(subprocess.check_output([sys.executable, "-c", FORKS, kind]))
    assert measured == pytest.approx(100 * MB, rel=0.2)
