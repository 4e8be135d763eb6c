"""Measures ``docker compose up --scale worker=N`` with no setting but PROJECT; prints a table.

sudo python benchmarks/compose/measure.py [--tasks in_keras.py:ResNet …] [--workers 2 10]
    [--caps 8 0] [--versions 10] [--wheels FOLDER]

All containers are in one control group, which limits and counts their memory. This needs version 1
of Linux's control groups, because in version 2 a container cannot see a limit around it.
"""

import argparse
import os
import shutil
import sqlite3
import subprocess
import tempfile
import time
from contextlib import closing
from itertools import product
from pathlib import Path

import yaml

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
NAME = "fluffle-benchmark"
GROUP = Path("/sys/fs/cgroup/memory") / NAME
LONGEST_S = 1200


def write_project(folder: Path, task: str, versions: int, wheels: Path | None) -> None:
    for name in ("pictures.py", task.partition(":")[0]):
        shutil.copyfile(HERE / name, folder / name)
    keys = f'experiment.versions = {versions}\ntask.name = "{task}"\ntask.clients = 10\n'
    keys += "aggregation.quorum = 3\n"
    (folder / "experiment.toml").write_text(keys)
    if "torch" in task:
        (folder / "requirements.txt").write_text("torch==2.14.1\nsafetensors\n")
        if wheels:
            shutil.copytree(wheels, folder / "wheels")
    services = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
    grouped = {name: {"cgroup_parent": f"/{NAME}"} for name in services}
    (folder / "group.yaml").write_text(yaml.safe_dump({"services": grouped}))


def used_bytes() -> int:
    """Returns the memory of the group's processes, without files such as libraries."""
    counters = dict(map(str.split, (GROUP / "memory.stat").read_text().splitlines()))
    return int(counters["total_rss"]) + int(counters["total_shmem"])


def measure(project: Path, workers: int, log: Path) -> list[object]:
    """Returns the cells of a row. The time is that of ``up``, without building and stopping."""
    compose = ["docker", "compose", "-p", NAME, "-f", "compose.yaml", "-f", project / "group.yaml"]
    run = ROOT / "runs" / project.name / "experiment.toml"
    with log.open("w") as out:
        environment = os.environ | {"PROJECT": project.name}
        how = {"cwd": ROOT, "env": environment, "stdout": out, "stderr": out}
        subprocess.run([*compose, "build"], check=True, **how)
        began, peak = time.time(), 0
        up = ["up", "--no-build", "--scale", f"worker={workers}", "--exit-code-from", "aggregator"]
        process = subprocess.Popen([*compose, *up], **how)
        try:
            while process.poll() is None and time.time() < began + LONGEST_S:
                peak = max(peak, used_bytes())
                time.sleep(0.2)
            subprocess.run([*compose, "logs", "rabbitmq"], **how)
        finally:
            subprocess.run([*compose, "down", "--volumes"], **how)
    assert process.wait() == 0, f"read {log}"
    (model,) = [file for file in run.glob("model.*") if file.suffix != ".json"]
    with closing(sqlite3.connect(run / "ledger.sqlite")) as ledger:
        made = [at for (at,) in ledger.execute("SELECT made_at FROM versions ORDER BY version")]
        (trained,) = ledger.execute("SELECT COUNT(DISTINCT worker) FROM updates").fetchone()
    times = [f"{at - began:.0f} s" for at in (made[1], made[-1], model.stat().st_mtime)]
    troubles = map(log.read_text().count, ("ran out of memory", "resource limit alarm set"))
    shutil.rmtree(run.parent)
    return [trained, *times, f"{peak / 1e9:.1f} GB", *troubles]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", nargs="+", default=["in_keras.py:ResNet"])
    parser.add_argument("--workers", nargs="+", type=int, default=[2, 10])
    parser.add_argument("--caps", nargs="+", type=int, default=[8, 0], help="in GB; 0: none")
    parser.add_argument("--versions", type=int, default=10)
    parser.add_argument("--wheels", type=Path, help="a folder with PyTorch's build for CPUs")
    given = parser.parse_args()
    logs = Path(tempfile.mkdtemp(prefix=NAME))
    print(f"The logs are in {logs}.")
    heads = "task, cap, workers, have trained, version 1, last version, file, memory, kills, alarms"
    print(f"| {heads.replace(',', ' |')} |\n{'| --- ' * 10}|")
    GROUP.mkdir(exist_ok=True)
    for task, cap, workers in product(given.tasks, given.caps, given.workers):
        (GROUP / "memory.limit_in_bytes").write_text(str(cap * 10**9 or -1))
        with tempfile.TemporaryDirectory(prefix="project-", dir=ROOT) as name:
            Path(name).chmod(0o755)
            write_project(Path(name), task, given.versions, given.wheels)
            cells = measure(Path(name), workers, logs / f"{task}-{cap}-{workers}.log")
        row = [task, f"{cap} GB" if cap else "none", workers, *cells]
        print("|", " | ".join(map(str, row)), "|", flush=True)
    GROUP.rmdir()


if __name__ == "__main__":
    main()
