"""Measures the CPU seconds of Fluffle's features and of plain programs; prints a table.

python benchmarks/overhead/measure.py [--scale 10] [JOB …]

A job is a function in one of the files beside this one. It gets a factor for its size, makes its
data in an empty folder, and returns two functions: one with Fluffle, and one without. Both return a
number, such as a loss, and the benchmark fails if these differ. Each job has a new process.
"""

import argparse
import math
import os
import resource
import shutil
import tempfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import chdir

import commands
import readers
from workload import simulate

import runs

JOBS = {job.__name__: job for job in (*runs.JOBS, *readers.JOBS, *commands.JOBS)}


def cpu_seconds() -> float:
    """Returns the user and system time so far, with that of ended child processes."""
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def timed(side: Callable[[], float]) -> tuple[float, float]:
    """Returns the seconds and the result."""
    shutil.rmtree("out", ignore_errors=True)
    before = cpu_seconds()
    result = float(side())
    return cpu_seconds() - before, result


def cells(name: str, scale: float) -> str:
    """Returns the job's figures for the table."""
    with tempfile.TemporaryDirectory(prefix="overhead-") as folder, chdir(folder):
        # Fluffle imports most modules on first use, and only the commands shall count this time.
        simulate(readers.Linear, "first", clients=2, versions=1)
        try:
            sides = JOBS[name](scale)
        except ModuleNotFoundError as error:
            return f"needs {error.name} | |"
        # Fluffle goes first, so it pays for what both sides need only once.
        (ours, result), (plain, expected) = map(timed, sides)
    if not math.isclose(result, expected, rel_tol=1e-3):
        raise SystemExit(f"{name}: Fluffle gives {result}, but the plain program {expected}.")
    return f"{ours:.2f} | {plain:.2f} | {ours / max(plain, 0.001):.1f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("jobs", nargs="*", metavar="JOB", help=", ".join(JOBS))
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies each job's size")
    options = parser.parse_args()
    if unknown := [name for name in options.jobs if name not in JOBS]:
        parser.error(f"there is no job {unknown[0]}. Choose from {', '.join(JOBS)}.")
    os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # commands start as after an installation
    print("| job | Fluffle | plain | ratio |\n| --- | --- | --- | --- |", flush=True)
    with ProcessPoolExecutor(1, max_tasks_per_child=1) as processes:
        for name in options.jobs or JOBS:
            row = processes.submit(cells, name, options.scale).result()
            print(f"| `{name}` | {row} |", flush=True)


if __name__ == "__main__":
    main()
