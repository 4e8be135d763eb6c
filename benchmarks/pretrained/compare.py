"""Compares how fast Fluffle, ``fit`` and Flower fine-tune a text model; prints a table.

python benchmarks/pretrained/compare.py [--repeats 3] [--only fluffle fit …]
"""

import argparse
import os
import statistics
import subprocess
import sys
from pathlib import Path

#: The title and the command of each program.
PROGRAMS = {
    "fluffle": ("Fluffle", ["with_fluffle.py"]),
    "fit": ("`fit` on all cores", ["with_fit.py"]),
    "flower": ("Flower, new model for each training", ["with_flower.py"]),
    "flower-kept": ("Flower, one model for each actor", ["with_flower.py", "kept"]),
}
#: With these variables, no program sends usage statistics.
ENVIRONMENT = {"FLWR_TELEMETRY_ENABLED": "0", "RAY_USAGE_STATS_ENABLED": "0"}


def measured(name: str) -> float:
    """Run a program. Returns its updates per second."""
    done = subprocess.run(
        [sys.executable, *PROGRAMS[name][1]],
        cwd=Path(__file__).parent,
        env=os.environ | ENVIRONMENT,
        capture_output=True,
        text=True,
    )
    if done.returncode or "result " not in done.stdout:
        sys.exit(f"{name} failed:\n{done.stderr[-3000:]}")
    rate, first, last = map(float, done.stdout.rpartition("result ")[2].split()[:3])
    if last >= first:
        sys.exit(f"{name} does not learn: its loss went from {first} to {last}")
    return rate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=PROGRAMS, default=[*PROGRAMS])
    told = parser.parse_args()
    rates: dict[str, list[float]] = {name: [] for name in told.only}
    for _ in range(told.repeats):  # alternately, so that a slow minute slows all
        for name, found in rates.items():
            found.append(measured(name))
            print(name, found[-1], file=sys.stderr)
    print("| program | updates/s, median (lowest to highest) |\n| --- | --- |")
    for name, found in rates.items():
        spread = f"{min(found):.2f} to {max(found):.2f}"
        print(f"| {PROGRAMS[name][0]} | {statistics.median(found):.2f} ({spread}) |")


if __name__ == "__main__":
    main()
