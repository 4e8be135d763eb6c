"""Makes the figure at the top of the README: the time to 95 % accuracy, with and without waiting
for slow clients.

    python benchmarks/stragglers/measure.py [FOLDER]

Tunes the rounds, makes nine further runs in FOLDER (default: runs/stragglers) unless they are
already there, and draws the median run of each method into docs/images/async-vs-sync.svg.
"""

import sys
from pathlib import Path

import matplotlib.pyplot as plt
import pandas as pd

import fluffle as fl

ROOT = Path(__file__).parents[2]
EXPERIMENT = ROOT / "experiments" / "stragglers.toml"
SEEDS = (42, 43, 44)
TARGET = 95
DEFAULT = {
    "experiment": {"versions": 200},
    "aggregation": {"strategy": None, "quorum": None, "deadline_s": None},
}
ROUNDS = {
    "participation": {"mode": "cohort", "sampling_rate": 0.3, "concurrency": None},
    "aggregation": {"strategy": "fedavg", "quorum": 30},
}
#: All clients have equally many examples, so FedBuff's plain mean is that of FedAvg.
WITH_MOMENTUM = {
    "participation": ROUNDS["participation"] | {"stop_stale": True},
    "aggregation": ROUNDS["aggregation"] | {"strategy": "fedbuff"},
}
GRID = {
    "participation.over_selection": [1.0, 1.3],
    "aggregation.server_optimizer": ["momentum", "nesterov"],
    "aggregation.server_beta_1": [0.5, 0.8, 0.9, 0.95],
}
#: For each method: its name and its colour.
CURVES = {
    "async": ("asynchronous (Fluffle's default)", "#d55e00"),
    "tuned": ("tuned rounds (over-selection, momentum)", "#009e73"),
    "sync": ("plain rounds (FedAvg)", "#0072b2"),
}


def tuned(folder: Path) -> dict:
    """Returns the values of GRID with which rounds reach the target first, with another seed."""
    sweep = fl.sweep(
        EXPERIMENT,
        {"rounds": WITH_MOMENTUM},
        tune=GRID,
        tune_for="time",
        target=TARGET / 100,
        seeds=1,
        out=folder,
    )
    (chosen,) = sweep.chosen.values()
    print(f"tuned rounds: {chosen}")
    return chosen


def curve_of(run: fl.Run) -> pd.Series:
    """Returns the accuracy in percent, by the virtual minute. It ends at the target."""
    history = run.history.dropna(subset="validation_accuracy")
    curve = 100 * history["validation_accuracy"].set_axis(history["time_s"] / 60)
    if curve.iloc[-1] < TARGET:
        sys.exit(f"a run has ended with {curve.iloc[-1]:.1f} %, below the target")
    return curve


def main(folder: Path) -> None:
    plt.rcParams |= {"font.size": 11, "svg.hashsalt": "fluffle", "svg.fonttype": "none"}
    figure, axes = plt.subplots(figsize=(7.6, 3.2), layout="constrained")
    settings = {"async": DEFAULT, "tuned": WITH_MOMENTUM | tuned(folder / "grid"), "sync": ROUNDS}
    for out, changes in settings.items():
        name, colour = CURVES[out]
        runs = [
            fl.run(EXPERIMENT, clock="virtual", seed=seed, out=folder / f"{out}-{seed}", **changes)
            for seed in SEEDS
        ]
        fastest, median, slowest = sorted(map(curve_of, runs), key=lambda curve: curve.index[-1])
        end = median.index[-1]
        print(f"| {name} | {end:.1f} ({fastest.index[-1]:.1f} to {slowest.index[-1]:.1f}) |")
        axes.plot(median, color=colour, linewidth=2, label=f"{name}: {end:.1f} min")
    axes.legend(loc="lower right", frameon=False)
    axes.axhline(TARGET, color="#888", linewidth=1, linestyle=":")
    axes.set(xlabel="virtual time (minutes)", ylabel="accuracy (%)", ylim=(86, 96), xlim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    where = ROOT / "docs" / "images" / "async-vs-sync.svg"
    figure.savefig(where, metadata={"Date": None}, facecolor="white")
    print(where)


if __name__ == "__main__":
    main(Path(sys.argv[1] if len(sys.argv) > 1 else "runs/stragglers"))
