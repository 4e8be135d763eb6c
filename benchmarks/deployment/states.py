"""Measures what large states of clients cost, by the folder in which workers keep them.

python benchmarks/deployment/states.py [--clients 100] [--megabytes 45] [--earlier COMMIT]
"""

import argparse
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path

from processes import Failed, Processes

import fluffle as fl
from fluffle.aggregator.ledger.view import open_ledger

HERE = Path(__file__).resolve().parent
WORKERS = 4
#: In the first round, no client has a state yet. The second one is timed.
ROUNDS = 2
#: The folder --state of each worker.
FOLDERS = {
    "run": "run/clients",
    "said": "workers/all",
    "shared": "workers/all",
    "own": "workers/{}",
}
TITLES = {
    "run": "the run's folder",
    "said": "one other folder, with `--shared-state`",
    "shared": "one other folder",
    "own": "a folder each",
}
EXPERIMENT = """
experiment = {{versions = {rounds}}}
task = {{name = "state_task.py:Counts", clients = {clients}}}
training = {{keep_state = true}}
participation = {{mode = "cohort", assignment_deadline_s = 3600.0}}
aggregation = {{strategy = "fedavg", deadline_s = 3600.0}}
evaluation = {{every_updates = 0}}
"""
BROKER = """
import pathlib, time
from fluffle.broker.admin.private_server import Node
with Node(pathlib.Path("broker").resolve()) as node:
    pathlib.Path("url.tmp").write_text(node.url)
    pathlib.Path("url.tmp").rename("url")
    time.sleep(1e6)
"""
#: The time between two measurements of the disk, in seconds.
DISK_S = 2.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=100)
    parser.add_argument("--megabytes", type=float, default=45)
    parser.add_argument("--only", nargs="*", choices=FOLDERS, default=[*FOLDERS])
    parser.add_argument("--earlier", metavar="COMMIT", help="also measure this commit")
    told = parser.parse_args()
    memory = "memory in MB: aggregator, a worker, broker"
    disk = "disk in GB: run, all workers, broker"
    print(f"| the workers use | seconds for a training | {memory} | {disk} |")
    print("| --- | --- | --- | --- |")
    if told.earlier:
        row = measured("shared", told.clients, told.megabytes, told.earlier)
        print(f"| {TITLES['shared']}, at {told.earlier} | {row} |", flush=True)
    for name in told.only:
        print(f"| {TITLES[name]} | {measured(name, told.clients, told.megabytes)} |", flush=True)


def measured(kind: str, clients: int, megabytes: float, commit: str | None = None) -> str:
    """Returns the cells of one run. Ends the script if a client has lost its state."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        folder = Path(name).resolve()
        (folder / "state_task.py").write_bytes((HERE / "state_task.py").read_bytes())
        (folder / "states.toml").write_text(EXPERIMENT.format(rounds=ROUNDS, clients=clients))
        variables = {"FLUFFLE_TASK": name, "STATE_MB": str(megabytes), "OMP_NUM_THREADS": "1"}
        if kind == "said":
            variables["FLUFFLE_SHARED_STATE"] = "1"
        if commit:
            variables["PYTHONPATH"] = str(checked_out(commit, folder))
        with closing(Processes(folder, variables)) as processes:
            try:
                disk = run(processes, FOLDERS[kind])
            except Failed as error:
                sys.exit(f"{(folder / 'log').read_text()[-4000:]}\n{error}")
        (weights,) = fl.load(folder / "run").weights().values()
        if abs(weights[0] - sum(range(1, ROUNDS + 1))) > 1e-4:
            sys.exit("a client has lost its state")
        with open_ledger(folder / "run") as ledger:
            *_, (began,), (ended,) = ledger.query("SELECT made_at FROM versions ORDER BY version")
    memory = (f"{processes.peaks[role] / 1e6:.0f}" for role in ("aggregator", "worker", "broker"))
    stored = (f"{disk[place] / 1e9:.1f}" for place in ("run", "workers", "broker"))
    return f"{(ended - began) / clients:.2f} | {', '.join(memory)} | {', '.join(stored)}"


def run(processes: Processes, states: str) -> Counter[str]:
    """Run the rounds. Returns the most bytes that each folder has had."""
    folder = processes.folder
    processes.start(sys.executable, "-c", BROKER)
    processes.wait((folder / "url").exists)
    url = (folder / "url").read_text()
    fluffle = sys.executable, "-m", "fluffle"
    for number in range(WORKERS):
        processes.start(*fluffle, "worker", "--state", states.format(number), FLUFFLE_BROKER=url)
    lead = "aggregator", "states.toml", "--out", "run"
    aggregator = processes.start(*fluffle, *lead, FLUFFLE_BROKER=url)
    disk: Counter[str] = Counter()
    measured_at = 0.0

    def has_ended() -> bool:
        nonlocal measured_at
        if time.monotonic() > measured_at + DISK_S:
            measured_at = time.monotonic()
            for place in ("run", "workers", "broker"):
                disk[place] = max(disk[place], size_of(folder / place))
        return aggregator.poll() == 0

    processes.wait(has_ended)
    return disk


def size_of(folder: Path) -> int:
    size = 0
    with suppress(FileNotFoundError):
        for path in folder.rglob("*"):
            with suppress(FileNotFoundError):
                size += path.stat().st_blocks * 512
    return size


def checked_out(commit: str, folder: Path) -> Path:
    """Returns the folder from which Python imports Fluffle as it was at this commit."""
    archive = folder / "earlier.tar"
    subprocess.run(["git", "archive", "-o", archive, commit], cwd=HERE.parents[1], check=True)
    (folder / "earlier").mkdir()
    subprocess.run(["tar", "-xf", archive, "-C", folder / "earlier"], check=True)
    return folder / "earlier" / "src"


if __name__ == "__main__":
    main()
