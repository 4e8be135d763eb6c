"""Compares SGD, FedAvg and SCAFFOLD: the rounds to a target, by local epochs and by similarity of
the clients' data.

The table has the form of Table 3 in the paper about SCAFFOLD (arXiv 1910.06378), but for MNIST.
README.md has the results.

    python benchmarks/scaffold/measure.py --search    # tries learning rates; writes settings.json
    python benchmarks/scaffold/measure.py             # the table, with those settings
    python benchmarks/scaffold/measure.py --resume    # makes only the missing runs
"""

import argparse
import itertools
import json
import shutil
import statistics
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))

from sweep import reached, sweep

HERE = Path(__file__).parent
RESULTS = HERE / "results.jsonl"
RUNS = HERE.parents[1] / "runs" / "scaffold"
TARGET, MAX_ROUNDS = 0.87, 400
#: Four of twenty clients train in each round. Each client has one or two digits, so a round has
#: about a third of the classes, as in the paper.
CLIENTS, SAMPLED = 20, 0.2
#: The number of examples of each client. A batch has a fifth of these examples, so an epoch has
#: five steps.
EXAMPLES = 150
SIMILARITIES = (0, 10, 100)
EPOCHS = (1, 5, 10, 20)
SEEDS = tuple(range(1, 9))
#: The seeds of the search, which differ from the seeds of the table.
SEARCH_SEEDS = (100, 101, 102, 103)
#: The learning rates that the search tries. Clients with more local steps need smaller learning
#: rates.
LEARNING_RATES = {
    ("SGD", 1): (0.3, 1.0, 3.0, 10.0, 30.0),
    **{(method, 1): (0.3, 1.0, 3.0) for method in ("FedAvg", "SCAFFOLD")},
    **{
        (method, e): (0.03, 0.1, 0.3, 1.0) for method in ("FedAvg", "SCAFFOLD") for e in (5, 10, 20)
    },
}


class Cell(NamedTuple):
    """One entry of the table."""

    method: str
    epochs: int
    similarity: int

    @property
    def name(self) -> str:
        """The entry's name in settings.json."""
        return f"{self.method}, {self.epochs} epochs, {self.similarity} %"


CELLS = [
    *(Cell("SGD", 1, similarity) for similarity in SIMILARITIES),
    *itertools.starmap(Cell, itertools.product(("FedAvg", "SCAFFOLD"), EPOCHS, SIMILARITIES)),
]


def document(cell: Cell, learning_rate: float, seed: int) -> dict[str, Any]:
    """Returns the experiment for a run. For SGD, each client makes one step along the gradient
    of all its examples.
    """
    whole = cell.method == "SGD"
    scaffold = cell.method == "SCAFFOLD"
    return {
        "experiment": {"versions": MAX_ROUNDS, "seed": seed, "target_accuracy": TARGET},
        "task": {"name": "mnist-lr", "clients": CLIENTS, "validation": 0.0},
        "partition": {
            **{"kind": "similarity", "similarity": float(cell.similarity)},
            "examples_per_client": EXAMPLES,
        },
        "training": {
            **{"epochs": cell.epochs, "batch_size": EXAMPLES if whole else EXAMPLES // 5},
            **{"optimizer": "sgd", "learning_rate": learning_rate},
        },
        "participation": {"mode": "cohort", "sampling_rate": SAMPLED},
        "aggregation": (
            {"strategy": "scaffold"} if scaffold else {"strategy": "fedavg", "weighting": "uniform"}
        ),
        "evaluation": {
            "test": "always",
            "every_updates": round(SAMPLED * CLIENTS),
            "examples": 2000,
        },
    }


def recorded() -> list[dict[str, Any]]:
    """Returns the runs in results.jsonl, which has one run per line."""
    lines = RESULTS.read_text().splitlines() if RESULTS.exists() else []
    return [{**row, "cell": Cell(*row["cell"])} for row in map(json.loads, lines)]


def measure(jobs: list[tuple[Cell, float, int]], resume: bool) -> list[dict[str, Any]]:
    """Run all jobs, with one process for each core. Returns the results. The run folders are in
    ``RUNS``.
    """
    if not resume:
        shutil.rmtree(RUNS, ignore_errors=True)
    rows = recorded()
    known = {(row["cell"], row["learning_rate"], row["seed"]): row for row in rows}
    todo = [job for job in jobs if job not in known or not resume]
    RESULTS.write_text(
        "".join(json.dumps(row) + "\n" for job, row in known.items() if job not in todo)
    )
    with RESULTS.open("a") as file:
        for (cell, rate, seed), run in sweep(((job, document(*job)) for job in todo), folder=RUNS):
            met = reached(run, TARGET)
            row = {
                **{"cell": cell, "learning_rate": rate, "seed": seed},
                "rounds": met.version if met else None,
                "best": max(m.accuracy for m in run),
            }
            file.write(json.dumps(row) + "\n")
            file.flush()
    known = {(row["cell"], row["learning_rate"], row["seed"]): row for row in recorded()}
    return [known[job] for job in jobs]


def search(resume: bool) -> dict[str, float]:
    """For each entry, find the learning rate with the smallest average number of rounds."""
    jobs = [
        (cell, rate, seed)
        for cell in CELLS
        for rate in LEARNING_RATES[cell.method, cell.epochs]
        for seed in SEARCH_SEEDS
    ]
    rows = measure(jobs, resume)
    chosen = {}
    for cell in CELLS:
        means = {
            rate: mean_rounds(
                [row for row in rows if row["cell"] == cell and row["learning_rate"] == rate]
            )
            for rate in LEARNING_RATES[cell.method, cell.epochs]
        }
        print(f"{cell.name}: {means}", flush=True)
        chosen[cell.name] = min(means, key=lambda rate: means[rate])
    return chosen


def mean_rounds(rows: list[dict[str, Any]]) -> float:
    """Returns the mean number of rounds over the seeds. If a run did not reach the target, its
    number of rounds counts as ``MAX_ROUNDS`` + 1.
    """
    return statistics.mean(row["rounds"] or MAX_ROUNDS + 1 for row in rows)


def spread(rounds: list[int | None]) -> str:
    """Returns the mean and range over the seeds as text. If some runs did not reach the target,
    returns how many did.
    """
    met = [r for r in rounds if r is not None]
    if not met:
        return f"{MAX_ROUNDS}+"
    text = f"{statistics.mean(met):.0f} ({min(met)}-{max(met)})"
    return text if len(met) == len(rounds) else f"{text}, {len(met)} of {len(rounds)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--search", action="store_true")
    parser.add_argument("--resume", action="store_true")
    options = parser.parse_args()
    started = time.perf_counter()
    settings = HERE / "settings.json"
    if options.search:
        settings.write_text(json.dumps(search(options.resume), indent=1) + "\n")
        return
    chosen = json.loads(settings.read_text())
    jobs = [(cell, chosen[cell.name], seed) for seed in SEEDS for cell in CELLS]
    rows = measure(jobs, options.resume)
    print("| | local epochs | 0 % similar | 10 % | 100 % |\n| --- | --- | --- | --- | --- |")
    for method, epochs in dict.fromkeys((cell.method, cell.epochs) for cell in CELLS):
        entries = []
        for similarity in SIMILARITIES:
            cell = Cell(method, epochs, similarity)
            rounds = [row["rounds"] for row in rows if row["cell"] == cell]
            entries.append(f"{spread(rounds)} at {chosen[cell.name]:g}")
        print(f"| {method} | {'1 step' if method == 'SGD' else epochs} | {' | '.join(entries)} |")
    print(f"\n{len(jobs)} runs in {(time.perf_counter() - started) / 60:.1f} minutes")


if __name__ == "__main__":
    main()
