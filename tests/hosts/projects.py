"""A small project for hosts, and ways to follow its run."""

import re
import sqlite3
import zipfile
from contextlib import closing, suppress
from pathlib import Path

import numpy as np
import psutil

from tests.hosts.machines import Machine
from tests.integration.processes import Started, version, wait_until

#: Installations take long on a busy machine.
INSTALLS_S = 900.0
#: An index of packages accepts no version with a +, so only our own wheels have this one.
VERSION = "1.0+own"
TASK = """
import time

import carrots
import numpy as np

from fluffle import ArrayTask


class Means(ArrayTask):
    def dataset(self):
        x = np.load(self.data_dir / "x.npy")
        return x, np.zeros(len(x), int)

    def weights(self):
        return {"mean": np.zeros(2, np.float32)}

    def train(self, weights, client, rng, state):
        time.sleep(0.05)
        mine = self.dataset()[0][self.client_indices(client)]
        return {"mean": mine.mean(axis=0)}, len(mine), {"loss": 1.0}, {}

    def evaluate(self, weights):
        return {"loss": 1.0}
"""
EXPERIMENT = """
[experiment]
name = "means"
versions = 100000
[task]
name = "means.py:Means"
clients = 6
[aggregation]
quorum = 3
"""


def write_data(folder: Path, count: int = 60) -> Path:
    folder.mkdir()
    np.save(folder / "x.npy", np.arange(2 * count, dtype=np.float32).reshape(count, 2))
    return folder


def write_wheel(folder: Path, name: str, code: str = "") -> Path:
    """Write a package with one module. The same code gives the same bytes."""
    wheel = folder / f"{name}-{VERSION}-py3-none-any.whl"
    folder.mkdir(parents=True, exist_ok=True)
    about = f"{name}-{VERSION}.dist-info"
    files = {
        f"{name}.py": code,
        f"{about}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {VERSION}\n",
        f"{about}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n",
        f"{about}/RECORD": "",
    }
    with zipfile.ZipFile(wheel, "w") as archive:
        for file, text in files.items():
            archive.writestr(zipfile.ZipInfo(file), text)
    return wheel


def rows(run: Path, sql: str) -> list[tuple]:
    with suppress(sqlite3.Error):  # the run has not begun
        address = f"file:{run / 'ledger.sqlite'}?mode=ro"
        with closing(sqlite3.connect(address, uri=True)) as ledger:
            return ledger.execute(sql).fetchall()
    return []


def trainers(run: Path, after: int = 0) -> set[str]:
    """The hosts and GPUs, such as a-0, whose updates count in versions after this one."""
    found = rows(run, f"SELECT DISTINCT worker FROM updates WHERE version > {after}")
    return {re.sub(r"^worker-(.*)-\d+(-\d+)$", r"\1\2", name) for (name,) in found}


def wait_for_training(run: Path, wanted: set[str], *running: Started) -> None:
    after = max(0, version(run))
    wait_until(lambda: trainers(run, after) >= wanted, *running, patience_s=INSTALLS_S)


def wait_for_line(command: Started, text: str) -> None:
    wait_until(lambda: text in command.output, command, patience_s=INSTALLS_S)


def wait_for_nothing_on(*machines: Machine) -> None:
    wait_until(lambda: not any(machine.processes() for machine in machines))


def is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False
