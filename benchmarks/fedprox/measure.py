"""Compares FedProx with FedAvg on synthetic data, when many clients train only some of the epochs.

The experiment is that of the paper about FedProx (Li et al., MLSys 2020, arXiv 1812.06127),
sections 5.1 to 5.3, with its four synthetic data sets. There are 30 devices, 10 of them in each
round, and 20 local epochs. README.md has the results.

    python benchmarks/fedprox/measure.py
"""

import argparse
import itertools
import json
import multiprocessing
import os
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

Row = dict[str, Any]

#: How many test examples each of the 30 devices has in the authors' files
#: (github.com/litian96/FedProx, data/synthetic_…/data/test). A tenth of each device's examples are
#: test examples.
TESTED = {
    "IID": (
        *(6, 9, 9, 6, 8, 6, 71, 44, 6, 50, 6, 22, 360, 7, 10, 6, 10, 9, 7, 9, 6, 21, 6, 22, 16),
        *(15, 17, 18, 8, 15),
    ),
    "(0, 0)": (
        *(58, 5, 6, 6, 24, 163, 18, 10, 7, 9, 6, 6, 12, 14, 169, 55, 21, 8, 21, 82, 6, 56, 11, 6),
        *(8, 15, 6, 72, 7, 10),
    ),
    "(0.5, 0.5)": (
        *(5, 7, 40, 11, 6, 12, 8, 37, 21, 20, 10, 5, 33, 465, 8, 9, 20, 6, 11, 9, 6, 6, 62, 6, 15),
        *(11, 19, 18, 11, 15),
    ),
    "(1, 1)": (
        *(8, 18, 9, 17, 16, 50, 14, 9, 6, 19, 17, 6, 9, 6, 7, 662, 6, 13, 7, 12, 8, 5, 6, 44, 6),
        *(14, 31, 45, 8, 6),
    ),
}
DATASETS: dict[str, dict[str, Any]] = {
    "(1, 1)": {"synthetic_alpha": 1.0, "synthetic_beta": 1.0},
    "(0, 0)": {"synthetic_alpha": 0.0, "synthetic_beta": 0.0},
    "(0.5, 0.5)": {"synthetic_alpha": 0.5, "synthetic_beta": 0.5},
    "IID": {"synthetic_iid": True},
}
#: The share of stragglers for which the paper claims a gain. With this share, every mu is tried.
HIGHLY_HETEROGENEOUS = 0.9
#: The data sets, each with a share of stragglers. The most important settings come first.
SETTINGS = (*((data, HIGHLY_HETEROGENEOUS) for data in DATASETS), ("(1, 1)", 0.5), ("(1, 1)", 0.0))
MUS = (0.0, 0.001, 0.01, 0.1, 1.0)
#: The value of mu that the paper uses for its synthetic data.
PAPERS_MU = 1.0
#: The values of mu that are compared in every setting. None means FedAvg, which drops the
#: stragglers.
METHODS = (None, 0.0, PAPERS_MU)
DEVICES, TOGETHER = 30, 10
ROUNDS, EPOCHS = 200, 20
SEEDS = (1, 2, 3, 4, 5)
#: The results contain one point of the curves for every 5 rounds.
EVERY = 5
#: "Final" is the mean over this many last rounds.
LAST = 10
#: The two ways to read a run's accuracy from its curve.
RULES = {"final": f"the last {LAST} rounds", "stopped": "the paper's rule"}


class Job(NamedTuple):
    """One run. If ``mu`` is None, the run uses FedAvg, which ignores the stragglers."""

    data: str
    stragglers: float
    mu: float | None
    seed: int
    rounds: int = ROUNDS
    epochs: int = EPOCHS


def document(job: Job) -> dict[str, Any]:
    """Returns the experiment for a run.

    For FedAvg, the updates of stragglers are lost. The round ends at its deadline, with the
    clients that have trained all epochs. With 90 % stragglers, exactly one client of ten trains all
    epochs, as in the authors' program.
    """
    devices: dict[str, Any] = {
        "stragglers": job.stragglers,
        "straggler_epochs": (1, job.epochs - 1),
    }
    if job.mu is None:
        devices = {"dropout": job.stragglers, "dropout_at": "before_training"}
    if job.stragglers:
        devices["exact_of"] = TOGETHER
    sizes = [10 * tested - 5 for tested in TESTED[job.data]]
    return {
        "experiment": {"versions": job.rounds, "seed": job.seed},
        "task": {
            **{"name": "synthetic-lr", "clients": DEVICES, "synthetic_sizes": sizes},
            **DATASETS[job.data],
        },
        "partition": {"kind": "natural"},
        "training": {
            **{"epochs": job.epochs, "batch_size": 10, "optimizer": "sgd"},
            **{"learning_rate": 0.01, "proximal_mu": job.mu or 0.0},
        },
        "participation": {
            **{"mode": "cohort", "sampling_rate": TOGETHER / DEVICES},
            "assignment_deadline_s": 1.5,
        },
        "aggregation": {"strategy": "fedavg", "deadline_s": 1.0, "keep_versions": job.rounds + 1},
        "evaluation": {"test": "always", "every_updates": 1},
        "devices": devices,
    }


def measure(job: Job) -> Row:
    """Run one experiment. Returns the test accuracy and the training loss of the run's versions."""
    from fluffle.aggregator.ledger.writer import Ledger
    from fluffle.aggregator.run_context import RunContext
    from fluffle.schemas import Experiment, Plan
    from fluffle.simulation.virtual_run import VirtualRun
    from fluffle.worker.tasks.registry import load_task

    experiment = Experiment.model_validate(document(job))
    with tempfile.TemporaryDirectory() as folder:
        VirtualRun(RunContext(experiment, Path(folder), run_id="run"), slots=1).run()
        ledger = Ledger(Path(folder))
        evaluations = ledger.query("SELECT metrics FROM evaluations ORDER BY version")
        files = ledger.query("SELECT file FROM versions ORDER BY version")
        updates = ledger.count("updates WHERE version > 0")
        examples = load_task(Plan.of(experiment, "weights")).dataset()
        losses = [training_loss(ledger.store.read(name), *examples) for (name,) in files]
        ledger.close()
    accuracies = [json.loads(metrics)["accuracy"] for (metrics,) in evaluations]
    at = stop_of(losses)
    return {
        **job._asdict(),
        "updates": updates,
        "final": round(statistics.mean(accuracies[-LAST:]), 4),
        "stopped_at": at,
        "stopped": round(accuracies[at], 4),
        "accuracy": [round(a, 3) for a in accuracies[::EVERY]],
        "loss": [round(f, 3) for f in losses[::EVERY]],
    }


def training_loss(weights: dict[str, Any], x: Any, y: Any) -> float:
    """Returns the paper's f(w): the mean cross-entropy over the training examples of all
    devices.
    """
    import numpy as np

    kernel, bias = (weights[f"model/trainable/{i}"].astype(float) for i in (0, 1))
    logits = x @ kernel + bias
    top = logits.max(axis=1)
    log_sum = top + np.log(np.exp(logits - top[:, None]).sum(axis=1))
    mean: float = np.mean(log_sum - logits[np.arange(len(y)), y]).item()
    return mean


def stop_of(losses: list[float]) -> int:
    """Returns the round whose accuracy the paper compares (appendix C.3.2).

    The paper compares the first round that has converged, |f_t - f_{t-1}| < 0.0001, or diverged,
    f_t - f_{t-10} > 1. If there is no such round, the paper compares the last round.
    """
    for t in range(1, len(losses)):
        converged = abs(losses[t] - losses[t - 1]) < 1e-4
        if converged or (t >= 10 and losses[t] - losses[t - 10] > 1):
            return t
    return len(losses) - 1


def all_jobs(seeds: int) -> Iterator[Job]:
    """Returns all runs: FedAvg, partial work without and with the proximal term, and the other
    values of mu.

    Without stragglers, FedAvg and partial work are the same.
    """
    for data, stragglers in SETTINGS:
        for mu, seed in itertools.product(METHODS, SEEDS[:seeds]):
            if stragglers or mu is not None:
                yield Job(data, stragglers, mu, seed)
    for data, mu, seed in itertools.product(DATASETS, reversed(MUS), SEEDS[:seeds]):
        if mu not in METHODS and data != "IID":
            yield Job(data, HIGHLY_HETEROGENEOUS, mu, seed)


def measure_all(jobs: list[Job], out: Path, resume: bool, processes: int) -> list[Row]:
    """Run all jobs. Each row is written to ``out`` as soon as it is known."""
    from fluffle.worker.engines.runtime import configure

    rows: list[Row] = json.loads(out.read_text()) if resume and out.exists() else []
    known = {job_of(row) for row in rows}
    context = multiprocessing.get_context("spawn")
    with context.Pool(processes, configure, (1,), maxtasksperchild=40) as pool:
        for row in pool.imap_unordered(measure, [job for job in jobs if job not in known]):
            rows.append(row)
            out.write_text("[\n" + ",\n".join(sorted(map(json.dumps, rows))) + "\n]\n")
    return [row for row in rows if job_of(row) in set(jobs)]


def job_of(row: Row) -> Job:
    """Returns the run to which a row belongs."""
    return Job(**{field: row[field] for field in Job._fields})


def cell(
    rows: list[Row], data: str, stragglers: float, mus: Sequence[float | None]
) -> dict[float | None, list[Row]]:
    """Returns the runs of some methods by seed, for the seeds that all of these methods have."""
    # Without stragglers, FedAvg drops nobody, so it equals mu = 0.
    runs = {mu: 0.0 if mu is None and not stragglers else mu for mu in mus}
    found = {
        mu: {
            int(row["seed"]): row
            for row in rows
            if (row["data"], row["stragglers"], row["mu"]) == (data, stragglers, run)
        }
        for mu, run in runs.items()
    }
    seeds = sorted(set.intersection(*(set(of_one) for of_one in found.values())))
    return {mu: [of_one[seed] for seed in seeds] for mu, of_one in found.items()}


def percent(rows: list[Row]) -> str:
    """Returns the final accuracy as text: mean and standard deviation over the seeds."""
    values = [100 * row["final"] for row in rows]
    spread = f" ± {statistics.stdev(values):.1f}" if len(values) > 1 else ""
    return f"{statistics.mean(values):.1f}{spread}"


def print_tables(rows: list[Row]) -> None:
    """Print the accuracy of every method, of every mu with 90 % stragglers, and the gains over
    FedAvg.

    Settings without runs or without common seeds are left out.
    """
    print("| data | stragglers | seeds | FedAvg (drops) | mu = 0 | mu = 1 |\n" + "| --- " * 6 + "|")
    for data, stragglers in SETTINGS:
        found = cell(rows, data, stragglers, METHODS)
        if found[None]:
            cells = " | ".join(map(percent, found.values()))
            print(f"| {data} | {stragglers:.0%} | {len(found[None])} | {cells} |")

    share = HIGHLY_HETEROGENEOUS
    heads = " | ".join(f"mu = {mu:g}" for mu in MUS)
    print(f"\n| {share:.0%} stragglers | seeds | {heads} |\n" + "| --- " * (2 + len(MUS)) + "|")
    for data in DATASETS:
        found = cell(rows, data, share, MUS)
        if found[0.0]:
            print(f"| {data} | {len(found[0.0])} | {' | '.join(map(percent, found.values()))} |")

    print("\n| gain over FedAvg on | accuracy of | stragglers | mu = 0 | mu = 1 | best mu |")
    print("| --- " * 6 + "|")
    for (data, stragglers), (key, rule) in itertools.product(SETTINGS, RULES.items()):
        compared, grid = (cell(rows, data, stragglers, mus) for mus in (METHODS, (None, *MUS)))
        # Name the best mu only if all values of mu have the same seeds.
        whole = len(grid[None]) == len(compared[None])
        two, of_all = gains(compared, key), gains(grid, key) if whole else {}
        if two:
            best = f"{max(of_all.values()):+.1f}" if of_all else "–"
            cells = f"{two[0.0]:+.1f} | {two[PAPERS_MU]:+.1f} | {best}"
            print(f"| {data} | {rule} | {stragglers:.0%} | {cells} |")

    print("\n| gain of mu = 1 on | accuracy of | stragglers | seed by seed |")
    print("| --- " * 4 + "|")
    for (data, stragglers), (key, rule) in itertools.product(SETTINGS, RULES.items()):
        runs = cell(rows, data, stragglers, METHODS)
        pairs = zip(runs[PAPERS_MU], runs[None], strict=True)
        each = [f"{100 * (one[key] - other[key]):+.0f}" for one, other in pairs]
        if each:
            print(f"| {data} | {rule} | {stragglers:.0%} | {', '.join(each)} |")


def gains(runs: dict[float | None, list[Row]], key: str) -> dict[float, float]:
    """Returns the gain of every mu over FedAvg in percentage points, the mean over the seeds."""
    return {
        mu: 100 * statistics.mean(a[key] - b[key] for a, b in zip(of_mu, runs[None], strict=True))
        for mu, of_mu in runs.items()
        if mu is not None and of_mu
    }


def draw(rows: list[Row], path: Path) -> None:
    """Draw the test accuracy by round: the mean over the seeds, and their range."""
    import matplotlib

    matplotlib.use("svg")
    from matplotlib import pyplot

    pyplot.rcParams["svg.hashsalt"] = "fluffle"
    settings = [one for one in SETTINGS if cell(rows, *one, METHODS)[None]]
    figure, axes = pyplot.subplots(
        1, len(settings), figsize=(1.5 + 3.2 * len(settings), 3.4), layout="constrained",
        squeeze=False,
    )  # fmt: skip
    names = ("FedAvg: drops stragglers", "FedProx, mu = 0: partial work", "FedProx, mu = 1")
    for axis, (data, stragglers) in zip(axes[0], settings, strict=True):
        found = cell(rows, data, stragglers, METHODS).values()
        for name, runs, style in zip(names, found, (":", "--", "-"), strict=True):
            curves = [row["accuracy"] for row in runs]
            rounds = [EVERY * k for k in range(len(curves[0]))]
            by_round = list(zip(*curves, strict=True))
            (line,) = axis.plot(rounds, [*map(statistics.mean, by_round)], style, label=name)
            low, high = [*map(min, by_round)], [*map(max, by_round)]
            axis.fill_between(rounds, low, high, color=line.get_color(), alpha=0.15, linewidth=0)
        axis.grid(alpha=0.3)
        axis.set_title(
            f"{data if data == 'IID' else f'synthetic{data}'}, {stragglers:.0%} stragglers"
        )
        axis.set_xlabel("round")
    axes[0][0].set_ylabel("test accuracy")
    figure.legend(*axes[0][0].get_legend_handles_labels(), loc="outside lower center", ncols=3)
    figure.savefig(path, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=len(SEEDS))
    parser.add_argument(
        "--tables",
        action="store_true",
        help="print the tables for the results in --out, without new runs",
    )
    parser.add_argument("--processes", type=int, default=os.cpu_count())
    parser.add_argument("--resume", action="store_true", help="make only the runs that --out lacks")
    parser.add_argument("--out", type=Path, default=Path(__file__).with_name("results.json"))
    options = parser.parse_args()
    started = time.perf_counter()
    if options.tables:
        rows = json.loads(options.out.read_text())
    else:
        jobs = list(all_jobs(options.seeds))
        rows = measure_all(jobs, options.out, options.resume, options.processes)
    print_tables(rows)
    draw(rows, options.out.with_suffix(".svg"))
    print(f"\n{len(rows)} runs, {(time.perf_counter() - started) / 60:.1f} minutes")


if __name__ == "__main__":
    main()
