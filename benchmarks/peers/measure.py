"""Compares the speed of simulators; prints a table. README.md says what is compared.

python benchmarks/peers/measure.py [--repeats 3] [--only pfl flower …] [--workload CNN]
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil

from fluffle.config.experiment_file import load_experiment
from fluffle.schemas import Plan
from fluffle.worker.tasks.registry import load_task

HERE, ROOT = Path(__file__).parent, Path(__file__).parents[2]
CACHE = ROOT / ".venv-peers"
TORCH = "torch==2.14.1"
#: BlazeFL needs a Python without the interpreter lock, and pfl supports none after 3.12.
OWN_PYTHONS = {"blazefl": "python-freethreading=3.14", "pfl": "python=3.12"}
WITH_TORCH = str(ROOT / ".venv-extras/bin/python")
CORES = str(os.cpu_count() or 1)
WORKLOADS = {"small clients": ROOT / "experiments/small-clients.toml", "CNN": HERE / "cnn.toml"}
#: With these variables, each training uses one thread, and no program sends usage statistics.
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "FLWR_TELEMETRY_ENABLED": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
}
BLAZEFL = "blazefl[contrib,reproducibility]==3.0.0"
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", f"--nproc_per_node={CORES}")


class Program(NamedTuple):
    """A row of the table."""

    title: str
    #: The script, and its last arguments.
    words: str
    #: The number of rounds for each workload; 0 if the program does not run this workload.
    rounds: tuple[int, int]
    #: The program that does the same trainings and nothing else.
    bare: str = ""
    #: The package that needs an environment of its own.
    packages: str = ""
    launcher: tuple[str, ...] = ()
    python: str = sys.executable


CLOCK = "virtual_clock.py"
PROGRAMS = {
    "bare": Program("TensorFlow, bare engine", "../bare.py", (40, 8)),
    "threads": Program("Fluffle, TensorFlow", CLOCK, (40, 8), "bare"),
    "processes": Program("… with `--workers`", f"{CLOCK} processes", (40, 0), "bare"),
    "fedbuff": Program(
        "… with `--workers` and FedBuff", f"{CLOCK} processes fedbuff", (40, 0), "bare"
    ),
    "bare-jax": Program("JAX, bare engine", "../bare.py 25", (80, 8)),
    "jax": Program("Fluffle, JAX", f"{CLOCK} jax", (80, 8), "bare-jax"),
    "jax-fedbuff": Program("… with FedBuff", f"{CLOCK} jax fedbuff", (40, 0), "bare-jax"),
    "bare-torch": Program("PyTorch, bare training", "own_code.py", (20, 6), python=WITH_TORCH),
    "own-code": Program(
        "Fluffle, this training as an `ArrayTask`, with `--workers`",
        f"{CLOCK} own-code processes",
        (20, 0),
        "bare-torch",
        python=WITH_TORCH,
    ),
    "torch": Program(
        "Fluffle, `TorchTask`", f"{CLOCK} torch", (20, 6), "bare-torch", python=WITH_TORCH
    ),
    "pfl": Program("pfl-research", "pfl_research.py", (16, 6), "", "pfl==0.6.0", TORCHRUN),
    "blazefl": Program("BlazeFL", "blaze.py", (16, 6), "", BLAZEFL, ("-Xgil=0",)),
    "flower": Program("Flower", "flower_simulation.py", (3, 3), "", "flwr[simulation]==1.47.0"),
}
#: The updates per second and the peak MB of each run, by workload and program.
Found = dict[tuple[str, str], list[tuple[float, float]]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=PROGRAMS, default=[*PROGRAMS])
    parser.add_argument("--workload", choices=WORKLOADS, help="default: both")
    told = parser.parse_args()
    workloads = [told.workload] if told.workload else [*WORKLOADS]
    pythons = {name: python for name in told.only if (python := installed(name))}
    found: Found = {}
    with tempfile.TemporaryDirectory() as folder:
        for workload in workloads:
            write(WORKLOADS[workload], Path(folder, workload))
        for _ in range(told.repeats):  # alternately, so that a slow minute slows all
            for number, (workload, file) in enumerate(WORKLOADS.items()):
                for name, python in pythons.items():
                    if workload in workloads and (rounds := PROGRAMS[name].rounds[number]):
                        one = measured(name, python, file, Path(folder, workload), rounds)
                        found.setdefault((workload, name), []).append(one)
                        print(workload, name, *one, file=sys.stderr)
    speeds = [f"{workload.removesuffix(' clients')} clients per second" for workload in workloads]
    print(f"| program | {' | '.join(speeds)} | peak memory |")
    print("| --- " * (len(speeds) + 2) + "|")
    for name in pythons:
        if any((workload, name) in found for workload in workloads):
            print(row(name, found, workloads))


def row(name: str, found: Found, workloads: list[str]) -> str:
    """Returns a program's line of the table."""
    program = PROGRAMS[name]
    cells = []
    peaks = []
    for workload in workloads:
        if (workload, name) not in found:
            cells.append("")
            continue
        rate, peak = medians(found[workload, name])
        bare = found.get((workload, program.bare))
        share = f", {rate / medians(bare)[0]:.2f} of bare" if bare else ""
        rates = [one for one, _ in found[workload, name]]
        cells.append(f"{rounded(rate)} ({rounded(min(rates))} to {rounded(max(rates))}){share}")
        peaks.append(peak)
    title = " ".join([program.title, *program.packages.split("==")[1:]])
    return f"| {title} | {' | '.join(cells)} | {max(peaks):.0f} MB |"


def rounded(rate: float) -> str:
    return f"{float(f'{rate:.3g}'):,g}"


def medians(runs: list[tuple[float, float]]) -> list[float]:
    return [statistics.median(column) for column in zip(*runs, strict=True)]


def installed(name: str) -> str | None:
    """Returns the Python of a program's environment. Creates the environment if it is missing or
    old; returns None if this is not possible.
    """
    if not (package := PROGRAMS[name].packages):
        return PROGRAMS[name].python
    folder = CACHE / name
    stamp, python = folder / "installed", str(folder / "bin/python")
    if not stamp.exists() or stamp.read_text() != package:
        shutil.rmtree(folder, ignore_errors=True)
        create = [sys.executable, "-m", "venv", str(folder)]
        if name in OWN_PYTHONS:
            create = ["micromamba", "create", "-qyp", str(folder), "-c", "conda-forge"]
            create += [OWN_PYTHONS[name], "pip"]
        try:
            subprocess.run(create, check=True, stdout=sys.stderr)
            install = [python, "-m", "pip", "install", "-q", "--no-compile"]
            subprocess.run([*install, package, TORCH], check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"{name} is left out: {error}", file=sys.stderr)
            return None
        stamp.write_text(package)
    return python


def write(file: Path, folder: Path) -> None:
    """Write an experiment's examples and settings for workload.py."""
    told = load_experiment(file)
    task = load_task(Plan.of(told, "delta", code=file.parent))
    data, clients = task.dataset(), told.task.clients
    chosen = np.stack([task.client_indices(str(client)) for client in range(clients)])
    x = data.x[chosen].astype(np.float32) / 255
    folder.mkdir()
    np.save(folder / "x.npy", np.ascontiguousarray(np.moveaxis(x, -1, 2)) if x.ndim == 5 else x)
    np.save(folder / "y.npy", data.y[chosen].astype(np.int64))
    cohort, training = round(told.participation.sampling_rate * clients), told.training
    settings = [clients, cohort, training.batch_size, training.learning_rate]
    (folder / "settings.json").write_text(json.dumps(settings))


def measured(
    name: str, python: str, file: Path, workload: Path, rounds: int
) -> tuple[float, float]:
    """Run a program. Returns the program's updates per second, and the peak MB of all its
    processes.
    """
    _, cohort, *_ = json.loads((workload / "settings.json").read_text())
    told = {"PEERS_WORKLOAD": str(workload), "PEERS_ROUNDS": str(rounds), "FLUFFLE_TASK": str(HERE)}
    script, *more = PROGRAMS[name].words.split()
    command = [python, *PROGRAMS[name].launcher, str(HERE / script)]
    command += [str(file), CORES, str(rounds * cohort), *more]
    peak, log = 0.0, CACHE / f"{name}.log"
    log.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryFile("w+") as output, log.open("w") as errors:
        environment = os.environ | ENVIRONMENT | told
        process = psutil.Popen(command, env=environment, stdout=output, stderr=errors)
        while process.poll() is None:
            peak = max(peak, memory(process))
            with suppress(psutil.TimeoutExpired):
                process.wait(1)
        output.seek(0)
        results = [line for line in output if line[0].isdigit()]  # without other output
    if process.returncode:
        sys.exit(f"{name} failed: see {log}")
    rate, *losses = json.loads(f"[{results[-1]}]")
    if losses != sorted(losses, reverse=True):
        sys.exit(f"{name} does not learn: its loss went from {losses[0]} to {losses[1]}")
    return rate, peak


def memory(process: psutil.Process) -> float:
    """Returns the MB of a process and its children. Memory pages that several of these processes
    share count once.
    """
    total = 0
    with suppress(psutil.NoSuchProcess):
        for one in (process, *process.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                total += one.memory_full_info().pss
    return total / 1e6


if __name__ == "__main__":
    main()
