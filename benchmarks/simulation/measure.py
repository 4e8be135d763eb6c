"""Measures the speed and the memory of simulations with 100 to 10,000 clients.

The workload is experiments/small-clients.toml, with six images for each client. README.md has the
results.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
SMALL = str(ROOT / "experiments" / "small-clients.toml")

#: The settings for asynchronous training. In asynchronous training, slots do not wait for the end
#: of a round.
ASYNC = (
    *("participation.mode=concurrent", "participation.concurrency=50"),
    "participation.sampling_rate=",
    *("aggregation.strategy=fedbuff", "aggregation.quorum=10"),
)


def simulated(threads: int, *settings: str) -> tuple[float, dict[str, Any]]:
    """Make a simulation. Returns the simulation's updates per second after the first fifth, when
    everything is compiled, and the summary.
    """
    from fluffle.aggregator.ledger.writer import Ledger

    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "fluffle", "run", SMALL, "--clock", "virtual", "--json"]
        command += ["--slots", str(threads), "--out", f"{folder}/out"]
        for setting in ("evaluation.every_updates=0", *settings):
            command += ["--set", setting]
        summary = json.loads(_output(command).splitlines()[-1])
        ledger = Ledger(Path(folder) / "out")
        made = ledger.query("SELECT made_at, updates FROM versions ORDER BY version")
        ledger.close()
    steady = made[len(made) // 5 :]
    updates = sum(count for _, count in steady[1:])
    return updates / (steady[-1][0] - steady[0][0]), summary


def _output(command: list[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=False)
    if done.returncode:
        sys.exit(f"{' '.join(command)}\n{done.stderr}")
    return done.stdout.strip()


def _median_and_range(values: list[float]) -> str:
    return f"{statistics.median(values):.0f} ({min(values):.0f} to {max(values):.0f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--updates", type=int, default=6000)
    parser.add_argument("--threads", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    threads = options.threads
    print(f"{os.cpu_count()} cores, {threads} threads")
    print("\n| clients | in flight | updates/s | peak RSS, MB |\n| --- | --- | --- | --- |")
    for clients, in_flight in ((100, 50), (1_000, 50), (10_000, 50), (10_000, 1_000)):
        settings = (
            *ASYNC,
            *(f"task.clients={clients}", f"participation.concurrency={in_flight}"),
            *(f"experiment.versions={options.updates // 10}", "partition.examples_per_client=6"),
        )
        runs = [simulated(threads, *settings) for _ in range(options.runs)]
        speed = _median_and_range([rate for rate, _ in runs])
        memory = _median_and_range([summary["peak_rss_mb"] for _, summary in runs])
        print(f"| {clients:,} | {in_flight:,} | {speed} | {memory} |")


if __name__ == "__main__":
    main()
