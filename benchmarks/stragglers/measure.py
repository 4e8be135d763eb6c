"""Makes the figure at the top of the README: the time to 95 % accuracy, with and without waiting
for slow clients.

    python benchmarks/stragglers/measure.py [FOLDER]

Makes two runs in FOLDER (default: runs/stragglers), unless they are already there, and draws
docs/images/async-vs-sync.svg.
"""

from __future__ import annotations

import sys
from pathlib import Path

import matplotlib.pyplot as plt

import fluffle as fl

ROOT = Path(__file__).parents[2]
DEFAULT = {
    "experiment": {"versions": 1000},
    "aggregation": {"strategy": None, "quorum": None, "deadline_s": None},
}
ROUNDS = {
    "participation": {"mode": "cohort", "sampling_rate": 0.3, "concurrency": None},
    "aggregation": {"strategy": "fedavg", "quorum": 30},
}
RUNS = {
    "asynchronous (Fluffle's default)": ("async", DEFAULT, "#d55e00"),
    "synchronous rounds (FedAvg)": ("sync", ROUNDS, "#0072b2"),
}


def main(folder: Path) -> None:
    plt.rcParams |= {"font.size": 11, "svg.hashsalt": "fluffle", "svg.fonttype": "none"}
    figure, axes = plt.subplots(figsize=(7.6, 3.2), layout="constrained")
    for name, (out, changes, colour) in RUNS.items():
        experiment = ROOT / "experiments" / "stragglers.toml"
        run = fl.run(experiment, clock="virtual", out=folder / out, **changes)
        curve = run.history["validation_accuracy"].dropna()
        minutes = run.history["time_s"][curve.index] / 60
        end = minutes.iloc[-1]
        print(f"{name}: {curve.iloc[-1]:.1%} after {end:.1f} virtual minutes")
        axes.plot(minutes, curve * 100, color=colour, linewidth=2)
        side, down = ("left", -12) if out == "async" else ("right", -40)
        label = f"{name}\n{end:.0f} min"
        place = {"textcoords": "offset points", "ha": side, "va": "top"}
        axes.annotate(label, (end, 95), (0, down), color=colour, **place)
    axes.axhline(95, color="#888", linewidth=1, linestyle=":")
    axes.set(xlabel="virtual time (minutes)", ylabel="accuracy (%)", ylim=(86, 96), xlim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    where = ROOT / "docs" / "images" / "async-vs-sync.svg"
    figure.savefig(where, metadata={"Date": None}, facecolor="white")
    print(where)


if __name__ == "__main__":
    main(Path(sys.argv[1] if len(sys.argv) > 1 else "runs/stragglers"))
