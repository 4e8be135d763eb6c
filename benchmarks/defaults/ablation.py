"""Turns off rules of the default's step, and shows for each the row that gets worse without it.

    python benchmarks/defaults/ablation.py   # needs Keras

The tests of ``balanced`` show why most other rules stay: they keep a delayed model from swinging,
and they forget a client that has gone, a bad update and old statistics.
"""

from functools import cache, partial
from itertools import count, islice
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import engines
import numpy as np
import other_trainings
import sampled
import short_runs
from troubles import ROUNDS, Trouble, TroubledRun

from fluffle.aggregator.strategies.methods.balanced import delta_cache, round_step

FIRST = 9000
in_rounds = cache(lambda draw, seed: draw(seed).in_rounds())


def error(kind: str) -> float:
    task = other_trainings.KINDS[kind]
    return max(other_trainings.ratio(task, seed) for seed in range(FIRST, FIRST + 3))


def short(seed: int, setting: str) -> float:
    return max(short_runs.Comparison.draw(seed).ratios(**short_runs.SETTINGS[setting]).values())


def lead(kind: str) -> float:
    draw = sampled.draw if kind in sampled.SPEEDS else Trouble.draw
    fitting = (s for s in count(FIRST) if draw(s).kind == kind and len(draw(s).ends) <= 100)
    curves = (TroubledRun(draw(s)).curve() - in_rounds(draw, s) for s in islice(fitting, 5))
    return float(np.mean([curve[-ROUNDS // 3 :] for curve in curves]))


def resnet() -> float:
    with TemporaryDirectory() as folder:
        return engines.accuracy(engines.simulate(Path(folder, "run"), "keras", engines.LEAVING))


#: For each rule: what replaces it, the title of its row, and the function that measures the row.
RULES = {
    "a momentum": (
        (round_step, "MOST_MOMENTUM", 0.0),
        "sampled clients, equal speeds: mean lead",
        partial(lead, "equal"),
    ),
    "only while the loss falls": (
        (round_step, "_falls", lambda _: True),
        "game 9024: error over FedAvg's",
        partial(other_trainings.ratio, other_trainings.Game, 9024),
    ),
    "not after the loss has swung": (
        (round_step, "_has_swung", lambda _: False),
        "TD learning: worst error over FedAvg's",
        partial(error, "TD learning"),
    ),
    "not for arrays without a negative value": (
        (round_step, "_unsigned", lambda model: np.zeros(len(model), bool)),
        "counts: worst error over FedAvg's",
        partial(error, "counts"),
    ),
    "less in the first rounds if the path bends": (
        (round_step, "FOLLOW_UP", 1e9),
        "short run 5028, `quorum = 3`: loss over FedAvg's",
        partial(short, 5028, "quorum = 3"),
    ),
    "less in the first rounds if the loss changes steeply": (
        (round_step, "_flatness", lambda *_: 1.0),
        "short run 5033: loss over FedAvg's",
        partial(short, 5033, "virtual clock"),
    ),
    "not if a step turns back sharply": (
        (round_step, "SHARP_TURN", -2.0),
        "few at work: mean lead",
        partial(lead, "few at work"),
    ),
    "not with running statistics": (
        (round_step, "_statistics_move", lambda *_: False),
        "Keras, 2 of 10 leave: accuracy",
        resnet,
    ),
    "not if a quorum lacks many clients": (
        (delta_cache, "FULL_ROUND", 0.0),
        "short run 5029, `quorum = 3`: loss over FedAvg's",
        partial(short, 5029, "quorum = 3"),
    ),
    "a late delta counts by the part that is ahead": (
        (delta_cache, "part_ahead", lambda *_: 1.0),
        "clients leave: mean lead",
        partial(lead, "leave"),
    ),
}


def main() -> None:
    print("| rule | row | with | without |\n| --- | --- | --- | --- |")
    for rule, (replacement, title, row) in RULES.items():
        with patch.object(*replacement):
            without = row()
        print(f"| {rule} | {title} | {row():.2f} | {without:.2f} |", flush=True)


if __name__ == "__main__":
    main()
