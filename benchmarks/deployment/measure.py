"""Compares rounds with large models in real deployments; prints the tables of README.md.

python benchmarks/deployment/measure.py [--sizes 0.4 45 250] [--only limit fluffle …]
"""

from __future__ import annotations

import argparse
import math
import os
import statistics
import sys
import tempfile
from collections.abc import Mapping
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import workload
from processes import Failed, Processes
from programs import HERE, PROGRAMS, Program

#: One thread for each process, no usage statistics, and no downloads.
ENVIRONMENT = {
    "PYTHONPATH": str(HERE),
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
}
#: The largest error of a weight in the last model that rounding explains.
TOLERANCE = 1e-3


class Measured(NamedTuple):
    """The result of one run."""

    #: The time of each round after the first.
    seconds: list[float]
    #: As ``Processes.peaks``.
    peaks: Mapping[str, int]

    def __str__(self) -> str:
        spread = f"{min(self.seconds):.3g} to {max(self.seconds):.3g}"
        return f"{statistics.median(self.seconds):.3g} ({spread}), {self.peaks['all'] / 1e9:.1f} GB"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", nargs="+", type=float, default=[0.4, 45, 250], metavar="MB")
    parser.add_argument("--only", nargs="+", choices=PROGRAMS, default=[*PROGRAMS])
    parser.add_argument("--rounds", type=int, help="default: from 40 (small) to 4 (large)")
    parser.add_argument("--folder", type=Path, help="for the runs' files; must be on a real disk")
    told = parser.parse_args()
    sizes = sorted(told.sizes)
    found: dict[str, list[Measured]] = {name: [] for name in told.only}
    for size in sizes:
        rounds = told.rounds or min(40, max(4, round(450 / size)))
        for name in (name for name in told.only if size <= PROGRAMS[name].largest):
            found[name].append(measured(PROGRAMS[name], size, rounds, told.folder))
            print(name, size, found[name][-1], file=sys.stderr)
    print_table("seconds for a round, and memory of all processes", sizes)
    for name, runs in found.items():
        cells = [str(run) for run in runs]
        cells += [""] * (len(sizes) - len(runs))
        title = " ".join([PROGRAMS[name].title, *PROGRAMS[name].package.split("==")[1:]])
        print(f"| {title} | {' | '.join(cells)} |")
    if "fluffle" in found and len(sizes) > 1:
        print_copies(sizes, found["fluffle"])


def print_copies(sizes: list[float], runs: list[Measured]) -> None:
    """Print how much more memory each of Fluffle's processes needs than with the smallest model."""
    print_table("more memory, in models", sizes[1:])
    for role in ("worker", "aggregator", "broker"):
        more = [run.peaks[role] - runs[0].peaks[role] for run in runs[1:]]
        copies = [grown / model_bytes(size) for grown, size in zip(more, sizes[1:], strict=True)]
        print(f"| {role} | {' | '.join(f'{count:.1f}' for count in copies)} |")


def print_table(title: str, sizes: list[float]) -> None:
    print(f"\n| {title} | {' | '.join(f'{size:g} MB' for size in sizes)} |")
    print("| --- " * (1 + len(sizes)) + "|")


def model_bytes(megabytes: float) -> int:
    return 4 * sum(map(math.prod, workload.shapes(megabytes).values()))


def measured(program: Program, megabytes: float, rounds: int, parent: Path | None) -> Measured:
    """Run a program. Ends the script if the run fails, or if its last model is wrong."""
    python = program.python()
    with tempfile.TemporaryDirectory(dir=parent, ignore_cleanup_errors=True) as name:
        folder = Path(name).resolve()
        os.environ["DEPLOYMENT_FOLDER"] = str(folder)
        os.environ["DEPLOYMENT_MB"] = str(megabytes)
        os.environ["DEPLOYMENT_ROUNDS"] = str(1 + min(rounds, program.most_rounds))
        with closing(Processes(folder, ENVIRONMENT | {"TMPDIR": str(folder)})) as processes:
            try:
                program.run(processes, python)
            except Failed as error:
                sys.exit(f"{(folder / 'log').read_text()[-4000:]}\n{program.title}: {error}")
        if not float((folder / "error").read_text()) < TOLERANCE:
            sys.exit(f"{program.title}: the last model is not the clients' mean")
        times = [float(line) for line in (folder / "times").read_text().split()]
    seconds = [later - earlier for earlier, later in pairwise(times)]
    return Measured(seconds, processes.peaks)


if __name__ == "__main__":
    main()
