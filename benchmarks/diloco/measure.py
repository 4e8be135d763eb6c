"""Compares DiLoCo, delayed Nesterov and Fluffle's default on a small transformer, with clients of
unequal speed and for the same virtual time. It needs PyTorch.

    python benchmarks/diloco/measure.py              # both parts, and the table
    python benchmarks/diloco/measure.py opponents    # tunes and repeats the two opponents
    python benchmarks/diloco/measure.py default

Each part has its own folder in ``--out``, and replaces only its own rows of results.json. Finished
runs are not repeated. README.md has the results.
"""

import argparse
import json
import shutil
import statistics
from pathlib import Path
from typing import Any

import fluffle as fl

HERE = Path(__file__).parent
RESULTS = HERE / "results.json"
DELAYED = HERE.parents[1] / "examples/methods/delayed_nesterov.py"
SEEDS, TUNING_SEED = (1, 2, 3), 100
#: The seconds that each client needs for a turn.
TURN_S = (1.0, 1.0, 1.5, 1.5, 2.0, 2.0, 4.0, 4.0)
CLIENTS = len(TURN_S)
#: Twenty rounds, and a little more, so that the last round counts.
SECONDS = 20 * max(TURN_S) + 0.25

COMMON: dict[str, Any] = {
    "experiment": {"versions": 10_000, "max_minutes": SECONDS / 60, "best_by": "lowest loss"},
    "task": {"name": "task.py:Plays", "clients": CLIENTS, "validation": 0.05},
    "training": {
        **{"steps": 16, "batch_size": 8, "optimizer": "adamw", "learning_rate": 0.003},
        **{"optimizer_state": "keep"},
    },
    "evaluation": {"every_updates": 10_000, "examples_at_once": 256},
    "devices": {"client_delays_s": [[seconds, 0.0] for seconds in TURN_S]},
}
ASYNCHRONOUS = {"participation.concurrency": CLIENTS}
OPPONENTS = {
    "DiLoCo": {
        **{"participation.mode": "cohort", "participation.sampling_rate": 1.0},
        **{"aggregation.strategy": "fedbuff", "aggregation.server_optimizer": "nesterov"},
    },
    "delayed Nesterov": {
        **ASYNCHRONOUS,
        **{"aggregation.strategy": f"{DELAYED.name}:DelayedNesterov", "aggregation.quorum": 1},
        **{"aggregation.parameters.period": CLIENTS},
    },
}
#: The server's learning rates and momenta that each opponent may choose from.
TUNE = {
    "DiLoCo": {
        "aggregation.server_learning_rate": [0.5, 0.7, 1.0],
        "aggregation.server_beta_1": [0.6, 0.8],
    },
    "delayed Nesterov": {
        "aggregation.parameters.rate": [0.7, 1.0, 1.4],
        "aggregation.parameters.beta": [0.6, 0.8],
    },
}
PARTS = {
    "opponents": {"grid": OPPONENTS, "tune": TUNE, "tune_seeds": [TUNING_SEED]},
    "default": {"grid": {"default, untuned": ASYNCHRONOUS}},
}


def measure(part: str, out: Path) -> dict[str, Any]:
    """Returns the results of one part, by method."""
    code = out / "code"  # a run takes its task and its strategy from one folder
    code.mkdir(parents=True, exist_ok=True)
    for file in (HERE / "task.py", DELAYED):
        shutil.copy(file, code)
    sweep = fl.sweep(COMMON, **PARTS[part], seeds=SEEDS, out=out / part, code=code, slots=1)
    if sweep.failed:
        raise SystemExit(f"These runs have failed: {sweep.failed}")
    results: dict[str, Any] = {}
    for row in sweep.rows():
        name = row["case"]
        own = results.setdefault(name, {"chosen": sweep.chosen.get(name, {}), "runs": []})
        own["runs"].append({key: row[key] for key in ("seed", "updates_counted", "loss")})
    return results


def print_table(results: dict[str, Any]) -> None:
    print("| method | server's rate, momentum | updates | test loss |\n" + "| --- " * 4 + "|")
    for name, own in results.items():
        chosen = ", ".join(map(str, own["chosen"].values()))
        updates = statistics.fmean(run["updates_counted"] for run in own["runs"])
        losses = [run["loss"] for run in own["runs"]]
        loss = f"{statistics.fmean(losses):.3f} ± {statistics.stdev(losses):.3f}"
        print(f"| {name} | {chosen} | {updates:.0f} | {loss} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=[*PARTS], help="default: both")
    parser.add_argument("--out", type=Path, default=Path("runs/diloco"))
    options = parser.parse_args()
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    for part in [options.part] if options.part else PARTS:
        results |= measure(part, options.out)
        RESULTS.write_text(json.dumps(results, indent=1) + "\n")
    print_table(results)


if __name__ == "__main__":
    main()
