"""Repeats NIID-Bench's table for MNIST and Fashion-MNIST: four algorithms on seven partitions.

    python benchmarks/niid/rows.py                                # 168 runs, 2.5 days of two cores
    python benchmarks/niid/rows.py --data fashion-mnist --skew "#C = 2" --method FedAvg

If you repeat a stopped command, it continues. README.md has the results.
"""

import argparse
import itertools
import statistics
from pathlib import Path
from typing import Any

import fluffle as fl

Settings = dict[str, Any]
HERE = Path(__file__).parent
SEEDS = (0, 1, 2)
DATA = ("mnist", "fashion-mnist")

COMMON: dict[str, Any] = {
    "experiment": {"versions": 50},
    "task": {"name": "parties.py:SimpleCnn", "clients": 10},
    "training": {
        **{"epochs": 10, "batch_size": 64, "optimizer": "sgd"},
        **{"learning_rate": 0.01, "momentum": 0.9, "engine": "jax"},
    },
    "participation": {"mode": "cohort", "sampling_rate": 1.0},
    "aggregation": {"strategy": "fedavg", "deadline_s": 100_000.0},
    "evaluation": {"test": "always", "every_updates": 10},
}
SKEWS: dict[str, Settings] = {
    "iid": {"partition.kind": "iid"},
    "Dirichlet 0.5": {"partition.kind": "dirichlet-by-class", "partition.alpha": 0.5},
    **{
        f"#C = {count}": {"partition.kind": "labels", "partition.labels_per_client": count}
        for count in (1, 2, 3)
    },
    "noise 0.1": {"partition.kind": "iid", "partition.noise": 0.1},
    "quantity 0.5": {"partition.kind": "quantity", "partition.alpha": 0.5},
}
METHODS: dict[str, Settings] = {
    "FedAvg": {"aggregation.strategy": "fedavg"},
    "FedProx": {"aggregation.strategy": "fedavg", "training.proximal_mu": 0.01},
    "SCAFFOLD": {"aggregation.strategy": "scaffold", "training.momentum": 0.0},
    "FedNova": {"aggregation.strategy": "fednova"},
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", action="append", choices=DATA, help="default: both")
    parser.add_argument("--skew", action="append", choices=[*SKEWS], help="default: all")
    parser.add_argument("--method", action="append", choices=[*METHODS], help="default: all")
    parser.add_argument("--seeds", type=int, default=len(SEEDS))
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--out", type=Path, default=Path("runs/niid"))
    options = parser.parse_args()
    places = itertools.product(options.data or DATA, options.skew or SKEWS)
    methods = options.method or [*METHODS]
    grid = {
        (data, skew, method): {
            **{"task.parameters": {"images": data}, **SKEWS[skew], **METHODS[method]}
        }
        for data, skew in places
        for method in methods
    }
    sweep = fl.sweep(
        *(COMMON, [*grid.values()]),
        **{"seeds": SEEDS[: options.seeds], "jobs": options.jobs, "out": options.out},
        code=HERE,
    )
    if sweep.failed:
        raise SystemExit(f"{sweep.failed}")
    done = {run.folder.name: 100 * (run.accuracy or 0) for run in sweep}
    print(f"| data | skew | {' | '.join(methods)} |\n" + "| --- " * (2 + len(methods)) + "|")
    for data, skew in dict.fromkeys((data, skew) for data, skew, _ in grid):
        cells = []
        for method in methods:
            mine = [c.folder for c in sweep.plan.cells if c.settings == grid[data, skew, method]]
            values = [done[folder] for folder in mine]
            spread = f" ± {statistics.stdev(values):.1f}" if len(values) > 1 else ""
            cells.append(f"{statistics.mean(values):.1f}{spread}")
        print(f"| {data} | {skew} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
