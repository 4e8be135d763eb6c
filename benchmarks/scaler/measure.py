"""Simulates how KEDA changes the number of workers during a run, with the settings in
deploy/kubernetes and with other settings.

Prints the table of README.md from the recorded turns. With ``--record``, the turns are first
recorded again.
"""

import argparse
import csv
import json
import math
import subprocess
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import yaml
from autoscale import Rules
from replay import Outcome, Replay, Turn, read_turns

HERE = Path(__file__).parent
KUBERNETES = HERE.parents[1] / "deploy" / "kubernetes"
#: For comparison, a run with this many workers and no autoscaler.
FIXED = 10
COLUMNS = (
    *("most workers", "rose again", "told in a turn", "cut off"),
    *("the run took", "to 0 after", "hours of workers"),
)

#: The recorded runs, each with its changes of experiment.toml.
RUNS: dict[str, tuple[str, ...]] = {
    "concurrent": (),
    "rounds": (
        *("participation.mode=cohort", "participation.sampling_rate=1.0"),
        *("aggregation.strategy=fedavg", "aggregation.quorum=10", "experiment.versions=12"),
    ),
}


def rules_of_manifest() -> Rules:
    """Returns the rules in components/keda."""
    text = (KUBERNETES / "components" / "keda" / "scaler.yaml").read_text()
    (scaler,) = [one for one in yaml.safe_load_all(text) if one["kind"] == "ScaledObject"]
    return Rules.of(scaler)


def grace_of_manifest() -> float:
    """Returns how many seconds a worker may continue after it was told to stop."""
    worker = yaml.safe_load((KUBERNETES / "base" / "worker.yaml").read_text())
    return float(worker["spec"]["template"]["spec"]["terminationGracePeriodSeconds"])


def turns_of(run: str) -> list[Turn]:
    """Returns the recorded turns of one of ``RUNS``."""
    return read_turns(HERE / f"{run}.csv", rounds=run == "rounds")


def replays(run: str) -> dict[str, Outcome | None]:
    """Returns the outcome for each change of the manifests; None if the run would never end."""
    turns, rules, grace = turns_of(run), rules_of_manifest(), grace_of_manifest()
    cases: dict[str, tuple[Rules, float, int]] = {
        f"{FIXED} workers all the time": (rules, grace, FIXED),
        "as in the manifests": (rules, grace, 0),
        "window of 300 s, the HPA's default": (replace(rules, window_s=300), grace, 0),
        "window of 300 s, grace period of 30 s": (replace(rules, window_s=300), 30, 0),
        "unacked turns not counted": (replace(rules, count_unacked=False), grace, 0),
        "unacked turns not counted, grace period of 30 s": (
            replace(rules, count_unacked=False),
            30,
            0,
        ),
    }
    outcomes: dict[str, Outcome | None] = {}
    for name, (their, seconds, fixed) in cases.items():
        try:
            outcomes[name] = Replay(turns, their, grace_s=seconds, fixed=fixed).run()
        except RuntimeError:
            outcomes[name] = None
    return outcomes


def record(run: str) -> None:
    """Make a run under the virtual clock, and record when each turn began and how long it took."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "fluffle", "run", str(HERE / "experiment.toml")]
        command += ["--clock", "virtual", "--out", f"{folder}/out"]
        for setting in RUNS[run]:
            command += ["--set", setting]
        subprocess.run(command, check=True)
        text = (Path(folder) / "out" / "events.jsonl").read_text()
    events = [json.loads(line) for line in text.splitlines()]
    arrived = {(e["client"], e["turn"]): e["at"] for e in events if e["event"] == "arrived"}
    with (HERE / f"{run}.csv").open("w", newline="") as file:
        rows = csv.writer(file, lineterminator="\n")
        rows.writerow(["client", "start_s", "took_s"])
        for event in events:
            if (
                event["event"] == "start"
            ):  # turns that are unfinished at the end of the run end there
                end = arrived.get((event["client"], event["turn"]), events[-1]["at"])
                rows.writerow([event["client"], round(event["at"], 3), round(end - event["at"], 3)])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--record", action="store_true", help="run experiment.toml first, and record its turns"
    )
    options = parser.parse_args()
    for run in RUNS:
        if options.record:
            record(run)
        turns = turns_of(run)
        longest = max(turn.took_s for turn in turns)
        print(f"\n**{run}**: {len(turns)} turns, the longest {longest:.0f} s\n")
        print(f"| | {' | '.join(COLUMNS)} |")
        print("| --- " * (len(COLUMNS) + 1) + "|")
        for name, outcome in replays(run).items():
            print(f"| {name} | {_row(outcome)} |")


def _row(outcome: Outcome | None) -> str:
    if outcome is None:
        return "| | | | never ends | |"
    left = outcome.zero_s - outcome.ended_s
    to_zero = "–" if left == math.inf else "before its end" if left < 0 else f"{left:.0f} s"
    return (
        f"{outcome.peak} | {outcome.returns} | {outcome.told} | {outcome.cut} | "
        f"{outcome.ended_s:.0f} s | {to_zero} | {outcome.pod_s / 3600:.1f}"
    )


if __name__ == "__main__":
    main()
