"""A process counts only the cores whose time its control groups allow."""

import os
from pathlib import Path

import pytest

from fluffle.base.cores import cores


def v1(folder: str, quota: int) -> dict[str, str]:
    return {f"{folder}/cpu.cfs_quota_us": f"{quota}\n", f"{folder}/cpu.cfs_period_us": "1000\n"}


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/", {"cpu.max": "4600000 100000\n"}, 46),
        ("0::/", {"cpu.max": "max 100000\n"}, 384),
        ("0::/", {"cpu.max": "99900000 100000\n"}, 384),
        ("0::/", {"cpu.max": "10000 100000\n"}, 1),
        ("0::/a/b", {"a/cpu.max": "2500 1000", "a/b/cpu.max": "8000 1000"}, 3),
        ("0::/a/b", {"a/cpu.max": "max 1000", "a/b/cpu.max": "8000 1000"}, 8),
        ("0::/a", {"b/cpu.max": "1000 1000"}, 384),
        ("3:cpu,cpuacct:/a/b\n0::/", v1("cpu,cpuacct/a", 4000) | v1("cpu,cpuacct/a/b", -1), 4),
        ("3:cpuacct,cpu:/docker/hidden", v1("cpu", 6000), 6),
        ("3:cpuset:/a\n2:cpu:/", v1("cpu/a", 1000) | v1("cpu", -1), 384),
        ("", {}, 384),
    ],
)
def test_the_smallest_quota_counts(
    groups: str,
    files: dict[str, str],
    expected: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(384), raising=False)
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (texts | {"proc/self/cgroup": groups}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert cores(tmp_path) == expected
