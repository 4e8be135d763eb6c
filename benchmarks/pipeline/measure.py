"""Compares whole runs of experiments/seed.toml with a loop that only trains, on this machine.

Prints the table of README.md. The different kinds of runs are measured alternately. Each ratio is
that of two medians.
"""

import argparse
import json
import os
import platform
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fluffle.aggregator.ledger.view import open_ledger

ROOT = Path(__file__).parents[2]
SEED = str(ROOT / "experiments" / "seed.toml")
FLUFFLE = [sys.executable, "-m", "fluffle"]
NO_EVALUATION = ["--set", "evaluation.every_updates=0"]

BARE = str(ROOT / "benchmarks" / "bare.py")


def bare(threads: int, updates: int) -> float:
    """Returns the client updates per second of trainers that only train, after a warm-up."""
    command = [sys.executable, BARE, SEED, str(threads), str(updates)]
    return float(_output(command).splitlines()[-1])


def run(*flags: str) -> dict[str, Any]:
    """Returns the summary of a whole run. ``after_start`` is like ``train_fraction``, but without
    the updates of version 1, for which the slots also import and compile.
    """
    with tempfile.TemporaryDirectory() as folder:
        output = _output([*FLUFFLE, "run", SEED, "--out", f"{folder}/out", "--json", *flags])
        with open_ledger(Path(folder, "out")) as ledger:
            rows = ledger.query("SELECT SUM(train_s) / SUM(slot_s) FROM updates WHERE version > 1")
    return {**json.loads(output.splitlines()[-1]), "after_start": rows[0][0]}


def aggregator_alone(slots: int, *flags: str) -> dict[str, Any]:
    """Returns the summary of ``fluffle aggregator`` in its own process, over RabbitMQ."""
    from fluffle.broker.admin.private_server import Node

    with tempfile.TemporaryDirectory() as folder, Node() as node:
        where = ["--broker", node.url]
        worker = subprocess.Popen(
            [*FLUFFLE, "worker", *where, "--slots", str(slots)], stdout=subprocess.DEVNULL
        )
        command = [*FLUFFLE, "aggregator", SEED, *where, "--out", f"{folder}/out", "--json"]
        output = _output([*command, *NO_EVALUATION, *flags])
        worker.wait(60)
    return dict(json.loads(output.splitlines()[-1]))


def _output(command: list[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=False)
    if done.returncode:
        sys.exit(f"{' '.join(command)}\n{done.stderr}")
    return done.stdout.strip()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument(
        "--versions",
        type=int,
        default=100,
        help="the number of versions; the whole experiment has 100",
    )
    parser.add_argument("--threads", type=int, default=os.cpu_count() or 1)
    options = parser.parse_args()
    threads, cut = options.threads, ["--set", f"experiment.versions={options.versions}"]
    updates = 3 * options.versions

    def updates_per_s(*flags: str) -> Callable[[], float]:
        return lambda: float(run(*flags, *NO_EVALUATION, *cut)["updates_per_s"])

    cases: dict[str, Callable[[], float]] = {
        "bare": lambda: bare(threads, updates),
        "embedded": updates_per_s("--slots", str(threads)),
        "local": updates_per_s("--broker", "local", "--workers", str(threads), "--slots", "1"),
    }
    rates: dict[str, list[float]] = {name: [] for name in cases}
    for _ in range(options.repeats):
        for name, measure in cases.items():
            rates[name].append(measure())
            print(f"{name}: {rates[name][-1]:.2f} updates/s", flush=True)
    whole = run("--slots", str(threads), *cut)
    alone = aggregator_alone(threads, *cut)

    median = {name: statistics.median(values) for name, values in rates.items()}
    print(f"\n{platform.machine()}, {os.cpu_count()} cores, {options.repeats} runs of each kind\n")
    print("| what | measured |")
    print("| --- | --- |")
    print(f"| embedded run / bare loop | {median['embedded'] / median['bare']:.2f} |")
    print(f"| local RabbitMQ / embedded | {median['local'] / median['embedded']:.2f} |")
    print(f"| peak memory, embedded, with evaluation | {whole['peak_rss_mb']:.0f} MB |")
    print(f"| peak memory, `fluffle aggregator` | {alone['peak_rss_mb']:.0f} MB |")
    print(f"| slots train, whole run | {whole['train_fraction']:.3f} |")
    print(f"| slots train, after version 1 | {whole['after_start']:.3f} |")
    print(f"\nbare loop {_spread(rates['bare'])}, embedded {_spread(rates['embedded'])}, ", end="")
    print(f"local {_spread(rates['local'])} updates/s (median, lowest to highest)")
    print(f"accuracy at the end {whole['accuracy']:.4f}")


def _spread(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


if __name__ == "__main__":
    main()
