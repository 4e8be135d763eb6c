"""Measures the seconds from the start of a command to the first update; prints a table.

python benchmarks/start/measure.py [--repeats 5] [--other FOLDER] [--install]

Each run makes one version from one update. The ledger has the time of this version.
"""

import argparse
import os
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from functools import partial
from pathlib import Path

ROOT = Path(__file__).parents[2]
MNIST = str(ROOT / "experiments" / "mnist.toml")
SHORT = ["--set", "experiment.versions=1", "--set", "aggregation.quorum=1", "--out", "out"]
SCRIPT = f"import fluffle as fl; fl.run({MNIST!r}, versions=1, quorum=1, out='out')"
COMMANDS = {
    "`fluffle run mnist`": ["-m", "fluffle", "run", MNIST, *SHORT],
    "`fl.run` in a new process": ["-c", SCRIPT],
    "first run of `fluffle sweep`": ["-m", "fluffle", "sweep", MNIST, "--seeds", "1", *SHORT],
}


def seconds(words: list[str], checkout: Path) -> float:
    """Run Python with these words and the Fluffle of this checkout. Returns the seconds until
    version 1.
    """
    with tempfile.TemporaryDirectory() as folder:
        path = checkout / "src" if (checkout / "src").is_dir() else checkout
        environment = os.environ | {"PYTHONPATH": str(path.resolve())}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)  # as after an installation
        return until_first_version([sys.executable, *words], folder, environment)


def seconds_from_a_clone(checkout: Path) -> float:
    """Like ``seconds``, for ``make run`` in a new clone, with empty caches of pip and of data."""
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["git", "clone", checkout, folder], check=True, capture_output=True)
        environment = os.environ | {"XDG_CACHE_HOME": f"{folder}/.cache"}
        environment.pop("PIP_COMPILE", None)
        return until_first_version(["make", "run", f"ARGS={' '.join(SHORT)}"], folder, environment)


def until_first_version(command: list[str], folder: str, environment: dict[str, str]) -> float:
    started = time.time()
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{' '.join(command)}\n{done.stderr}")
    (file,) = Path(folder, "out").rglob("ledger.sqlite")
    with closing(sqlite3.connect(file)) as ledger:
        (made_at,) = ledger.execute("SELECT made_at FROM versions WHERE version = 1").fetchone()
    return float(made_at) - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--other", type=Path, help="a checkout of another version, to compare")
    parser.add_argument("--install", action="store_true", help="measure make run in a new clone")
    told = parser.parse_args()
    rows = {title: partial(seconds, words) for title, words in COMMANDS.items()}
    if told.install:
        rows = {"`make run` in a new clone": partial(seconds_from_a_clone)}
    checkouts = {"this version": ROOT} | ({"other version": told.other} if told.other else {})
    print(f"| seconds to the first update | {' | '.join(checkouts)} |")
    print("| --- " * (1 + len(checkouts)) + "|")
    for title, measure in rows.items():
        # The versions alternate, so that a slow minute slows both.
        rounds = [[measure(one) for one in checkouts.values()] for _ in range(told.repeats)]
        cells = [
            f"{statistics.median(found):.1f} ({min(found):.1f} to {max(found):.1f})"
            for found in zip(*rounds, strict=True)
        ]
        print(f"| {title} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
