"""Compares rounds with large models in real deployments; prints the tables of README.md.

python benchmarks/deployment/measure.py [--sizes 0.4 45 250] [--only limit fluffle …] [--runs 3]
"""

import argparse
import math
import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Mapping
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

    #: The median time of the measured rounds.
    seconds: float
    #: The server's mean CPU time for one of these rounds.
    cpu_seconds: float
    #: As ``Processes.peaks``.
    peaks: Mapping[str, int]


#: The runs of one program, by the model's size.
Runs = dict[float, list[Measured]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", nargs="+", type=float, default=[0.4, 45, 250], metavar="MB")
    parser.add_argument("--only", nargs="+", choices=PROGRAMS, default=[*PROGRAMS])
    parser.add_argument("--rounds", type=int, help="default: from 40 (small) to 4 (large)")
    parser.add_argument("--runs", type=int, default=3, help="of each program, for each size")
    parser.add_argument("--folder", type=Path, help="for the runs' files; must be on a real disk")
    told = parser.parse_args()
    sizes = sorted(told.sizes)
    found: dict[str, Runs] = {name: {} for name in told.only}
    for size in sizes:
        rounds = told.rounds or min(40, max(4, round(450 / size)))
        # The programs alternate, so that a slow period of the machine affects all of them.
        for name in told.runs * [name for name in found if size <= PROGRAMS[name].largest]:
            run = measured(PROGRAMS[name], size, rounds, told.folder)
            found[name].setdefault(size, []).append(run)
            print(name, size, run, file=sys.stderr)
    print_programs("seconds for a round, and memory of all processes", sizes, found, time_cell)
    print_programs("CPU seconds of the server for a round", sizes, found, cpu_cell)
    if "fluffle" in found and len(sizes) > 1:
        print_copies(found["fluffle"])


def time_cell(runs: list[Measured]) -> str:
    return f"{median_and_range([run.seconds for run in runs])}, {peak(runs, 'all') / 1e9:.1f} GB"


def cpu_cell(runs: list[Measured]) -> str:
    return median_and_range([run.cpu_seconds for run in runs])


def median_and_range(values: list[float]) -> str:
    return f"{statistics.median(values):.3g} ({min(values):.3g} to {max(values):.3g})"


def peak(runs: list[Measured], role: str) -> float:
    return statistics.median(run.peaks[role] for run in runs)


def print_programs(
    title: str, sizes: list[float], found: dict[str, Runs], cell: Callable[[list[Measured]], str]
) -> None:
    print_table(title, sizes)
    for name, runs in found.items():
        cells = [cell(runs[size]) if size in runs else "" for size in sizes]
        program = " ".join([PROGRAMS[name].title, *PROGRAMS[name].package.split("==")[1:]])
        print(f"| {program} | {' | '.join(cells)} |")


def print_copies(runs: Runs) -> None:
    """Print how much more memory each of Fluffle's processes needs than with the smallest model."""
    smallest, *sizes = runs
    print_table("more memory, in models", sizes)
    for role in ("worker", "aggregator", "broker"):
        least = peak(runs[smallest], role)
        copies = [(peak(runs[size], role) - least) / model_bytes(size) for size in sizes]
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
        os.environ["DEPLOYMENT_ROUNDS"] = str(program.unmeasured + min(rounds, program.most_rounds))
        with closing(Processes(folder, ENVIRONMENT | {"TMPDIR": str(folder)})) as processes:
            try:
                program.run(processes, python)
            except Failed as error:
                sys.exit(f"{(folder / 'log').read_text()[-4000:]}\n{program.title}: {error}")
        if not float((folder / "error").read_text()) < TOLERANCE:
            sys.exit(f"{program.title}: the last model is not the clients' mean")
        times = [float(line) for line in (folder / "times").read_text().split()]
        (server,) = (int(path.name.removeprefix("server-")) for path in folder.glob("server-*"))
    seconds = [later - earlier for earlier, later in pairwise(times)]
    cpu_seconds = processes.cpu_seconds(server, times[0], times[-1]) / len(seconds)
    return Measured(statistics.median(seconds), cpu_seconds, processes.peaks)


if __name__ == "__main__":
    main()
