"""Finds Linux's control groups, with which a container, a service or a job limits this process."""

from collections.abc import Iterator
from pathlib import Path, PurePosixPath


def control_groups(controller: str, root: Path) -> Iterator[tuple[Path, int]]:
    """Yields the folders of this process's groups and of all groups above them, each with its
    version, 1 or 2. A container may see its own group as the top folder.

    controller: such as "cpu". root: the folder that has ``proc`` and ``sys``.
    """
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="replace").splitlines()
    except OSError:  # another system
        return
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if controllers and controller not in controllers.split(","):
            continue
        top = root / "sys/fs/cgroup" / controllers
        if not top.exists():  # the folder may list the controllers in another order
            top = top.with_name(controller)
        own = PurePosixPath(path.lstrip("/"))
        for group in (own, *own.parents):
            yield top / group, 1 if controllers else 2
