"""A sweep that tunes chooses on validation examples, and repeats its choice with other seeds."""

import itertools
import json
import shutil
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
from filelock import FileLock
from typer.testing import CliRunner

import fluffle as fl
from fluffle.commands.app import app
from fluffle.commands.sweep import tune_of
from tests.toy import write_toy

# The runs by hand are so short that they warn of clients who never count.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

TASKS = '''

class Validated(Clouds):
    """Its accuracy grows with its training. The test examples would choose the other way round."""

    def __init__(self, clients, partition, seed, rate=0.5, spread=1.0, fault="", idle=0):
        super().__init__(clients, partition, seed, spread, rate)
        self.fault = fault

    def train(self, weights, client, rng, state):
        if self.fault == "raises":
            raise RuntimeError("no memory")
        return super().train(weights, client, rng, state)

    def evaluate(self, weights):
        if os.path.exists(f"interrupt-{self.seed}-{self.rate}"):
            os.remove(f"interrupt-{self.seed}-{self.rate}")
            signal.raise_signal(signal.SIGINT)
        good = float(np.exp(-super().evaluate(weights)["loss"]))
        diverges = self.fault in ("diverges", f"diverges with {self.seed}") and good > 0.4
        loss = np.nan if diverges else 1 - good
        return {"accuracy": 1 - good, "validation_accuracy": good, "validation_loss": loss}
'''
RATE = "task.parameters.rate"
FAULT = "task.parameters.fault"
CASES = {
    "Rounds": {"strategy": "fedavgm", "mode": "cohort", "quorum": 6},
    "Buffer": {"strategy": "fedbuff"},
}
GRIDS = {
    "Rounds": {RATE: [0.02, 0.1], "server_beta_1": [0.0, 0.5]},
    "Buffer": {RATE: [0.1, 0.4, 0.2]},
}


@pytest.fixture
def toy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    file = write_toy(tmp_path / "mine")
    code = file.parent / "clouds.py"
    code.write_text(f"import os, signal\n{code.read_text()}{TASKS}")
    text = file.read_text().replace(":Clouds", ":Validated")
    file.write_text(text.replace("every_updates = 6", "every_updates = 1"))
    return file


def sweep(toy: Path, grid: Any = (), **more: Any) -> fl.Sweep:
    return fl.sweep(toy, grid, **{"out": "s", "progress": False, **more})


def by_hand(toy: Path, settings: dict[str, Any], seed: int) -> fl.Run:
    return fl.run(toy, clock="virtual", progress=False, seed=seed, **settings)


def validated(run: fl.Run) -> float:
    return run.summary["metrics"]["validation_accuracy"]


def combinations(grid: dict[str, list[Any]]) -> list[dict[str, Any]]:
    return [dict(zip(grid, values, strict=True)) for values in itertools.product(*grid.values())]


def short(settings: dict[str, Any]) -> dict[str, Any]:
    return {key.rpartition(".")[2]: value for key, value in settings.items()}


def caption(done: fl.Sweep) -> str:
    return done.save_table("table.md").read_text().splitlines()[0]


def made_at(done: fl.Sweep) -> dict[Path, int]:
    return {file: file.stat().st_mtime_ns for file in done.folder.glob("**/events.jsonl")}


@pytest.mark.nightly
def test_each_method_is_tuned_and_repeated_as_by_hand(toy: Path) -> None:
    done = sweep(toy, {**CASES, "Plain": {}}, tune=GRIDS, tune_seeds=2, seeds=2)
    hashes = {
        (row["case"], row["seed"]): run.summary["weights_sha256"]
        for row, run in zip(done.rows(), done, strict=True)
    }
    for name, grid in GRIDS.items():

        def mean(values: dict[str, Any], name: str = name) -> float:
            runs = (by_hand(toy, CASES[name] | values, seed) for seed in (1042, 1043))
            return fmean(validated(run) for run in runs)

        best = max(combinations(grid), key=mean)
        assert done.chosen[name] == short(best)
        for seed in (42, 43):
            alone = by_hand(toy, CASES[name] | best, seed)
            assert hashes[name, seed] == alone.summary["weights_sha256"]
    # The tables have only the repeats, and the method without a grid
    assert [(row["case"], row["seeds"]) for row in done.table_rows()] == [
        (name, 2) for name in ("Rounds", "Buffer", "Plain")
    ]
    assert (len(done), done.left, done.failed) == (6, 0, {})
    assert fl.Sweep("s").chosen == done.chosen
    # The tuning runs are a sweep with tables of its own
    assert len(done.tuning.runs) == 14
    assert {row["seed"] for row in done.tuning.rows()} == {1042, 1043}
    assert len((done.tuning.folder / "table.csv").read_text().splitlines()) == 1 + 7


def test_tuning_for_time_chooses_the_first_at_the_target(toy: Path) -> None:
    # Given a small quorum, which is soon at the target, and a large one, which ends better
    grid = {"quorum": [6, 1], RATE: [0.01, 0.3]}
    common = {"strategy": "fedbuff", "max_minutes": 10.0, "versions": 12}
    given = {"tune": grid, "target": 0.6, **common}

    def seconds(values: dict[str, Any]) -> float:
        run = by_hand(toy, {**common, **values, "target_accuracy": 0.6}, 1042)
        is_there = validated(run) >= 0.6
        return run.history["time_s"].iloc[-1] if is_there else float("inf")

    fastest = min(combinations(grid), key=seconds)
    assert sweep(toy, **given).chosen[""] != short(fastest)
    done = sweep(toy, tune_for="time", **given)
    assert done.chosen[""] == short(fastest)
    assert "for the shortest time to 60 % accuracy" in caption(done)
    # If none reaches the target, the caption says what has decided
    done = sweep(toy, tune_for="time", **{**given, "target": 1.0})
    assert done.chosen[""]["rate"] == 0.3
    assert "none reached the target, so the result at the end decided" in caption(done)


def test_the_criterion_of_the_run_decides(toy: Path) -> None:
    done = sweep(toy, tune={RATE: [0.2, 0.05, 0.1]}, best_by="highest loss")
    assert done.chosen == {"": {"rate": 0.05}}
    assert "for the highest loss at the end" in caption(done)


def test_of_equal_results_the_first_in_the_grid_wins(toy: Path) -> None:
    for values in ([2, 1, 3], [3, 2, 1]):
        assert sweep(toy, tune={"task.parameters.idle": values}).chosen[""] == {"idle": values[0]}


def test_values_that_fail_with_any_seed_lose(toy: Path) -> None:
    faults = ["diverges", "raises", "diverges with 1043", ""]
    done = sweep(toy, tune={FAULT: faults}, tune_seeds=2)
    assert done.chosen == {"": {"fault": ""}}
    assert (len(done.tuning.failed), done.failed, len(done.runs)) == (5, {}, 1)
    assert "3 combinations failed" in caption(done)


def test_a_method_whose_values_all_fail_does_not_stop_the_others(toy: Path) -> None:
    done = sweep(toy, CASES, tune={"Rounds": {FAULT: ["diverges"]}, "Buffer": {RATE: [0.1]}})
    assert [row["case"] for row in done.table_rows()] == ["Buffer"]
    assert ([*done.failed], done.left) == (["Rounds"], 0)
    assert "Rounds: all combinations failed." in caption(done)
    words = ["sweep", str(toy), "--tune", f"{FAULT}=diverges", "--out", "none"]
    assert "No tuned values gave a result" in str(CliRunner().invoke(app, words).exception)


@pytest.mark.nightly
def test_each_method_is_tuned_in_each_situation(toy: Path) -> None:
    # Far from the others, classes bear a rate that is too large if they overlap
    spreads = [0.3, 6.0]
    rates = [0.05, 1.0]
    done = sweep(toy, {**CASES, "task.parameters.spread": spreads}, tune={RATE: rates})
    expected = {}
    for spread, (name, case) in itertools.product(spreads, CASES.items()):
        settings = {**case, "task.parameters.spread": spread}
        runs = {rate: by_hand(toy, {**settings, RATE: rate}, 1042) for rate in rates}
        best = max(rates, key=lambda rate, runs=runs: validated(runs[rate]))
        expected[f"{name}, spread {spread}"] = {"rate": best}
    assert done.chosen == expected
    assert expected["Buffer, spread 0.3"] != expected["Buffer, spread 6.0"]
    assert [row["case"] for row in done.table_rows()] == [*expected]


def test_own_values_of_a_key_replace_those_for_all(toy: Path) -> None:
    done = sweep(toy, CASES, tune={RATE: [0.1], "Buffer": {RATE: [0.2]}})
    assert done.chosen == {"Rounds": {"rate": 0.1}, "Buffer": {"rate": 0.2}}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("seed", "told"), [(1042, "after 1 of 3 tuning runs"), (43, "after 1 of 2 runs")]
)
def test_a_stopped_sweep_continues_and_chooses_the_same(toy: Path, seed: int, told: str) -> None:
    given = {"tune": GRIDS["Buffer"], "seeds": 2}
    Path(f"interrupt-{seed}-0.4").touch()
    with pytest.raises(fl.SweepStopped, match=told) as stopped:
        sweep(toy, **given)
    assert stopped.value.sweep.left == {1042: 2 + 2, 43: 1}[seed]
    done = sweep(toy, **given)
    whole = sweep(toy, out="whole", **given)
    assert (done.chosen, done.rows(), done.left) == (whole.chosen, whole.rows(), 0)
    made = made_at(done)
    assert made_at(sweep(toy, **given)) == made


def test_no_choice_is_made_while_another_process_has_a_tuning_run(toy: Path) -> None:
    given = {"tune": GRIDS["Buffer"]}
    done = sweep(toy, budget=1e-9, **given)
    assert (done.chosen, done.runs, done.left) == ({}, [], 3 + 1)
    with FileLock(done.tuning.folder / ".locks" / "rate=0.4,seed=1042.lock"):
        assert sweep(toy, budget=1, **given).chosen == {}
    assert sweep(toy, **given).chosen == {"": {"rate": 0.4}}


def test_a_larger_grid_replaces_the_choice_in_the_table(toy: Path) -> None:
    cases = {"Buffer": CASES["Buffer"]}
    small = made_at(sweep(toy, cases, tune={RATE: [0.05, 0.1]}))
    done = sweep(toy, cases, tune={RATE: [0.05, 0.1, 0.2]})
    assert [(row["case"], row["rate"]) for row in done.rows()] == [("Buffer", 0.2)]
    larger = made_at(done)
    assert small.items() < larger.items()
    assert len(larger) == len(small) + 2
    # The earlier repeats are used again, but only for the same experiment
    done = sweep(toy, cases, tune={RATE: [0.05, 0.1]})
    assert ([row["rate"] for row in done.rows()], made_at(done)) == ([0.1], larger)
    shutil.rmtree(done.tuning.folder)
    with pytest.raises(fl.UserError, match="another experiment"):
        sweep(toy, cases, tune={RATE: [0.2]}, alpha=0.3)


@pytest.mark.nightly
def test_the_command_names_grids_choices_and_edges_in_every_caption(toy: Path) -> None:
    cases = ["--case", "K=2: quorum=2 strategy=fedbuff", "--case", "Plain:"]
    tune = ["--tune", f"K=2: {RATE}=0.1,0.2 task.parameters.idle=2,1,3"]
    words = ["sweep", str(toy), *cases, *tune, "--seeds", "2", "--out", "s"]
    choice = "K=2: rate = 0.2 from {0.1, 0.2} (at the grid's edge), idle = 2 from {2, 1, 3}"
    said = (
        "Tuned on validation examples with seed 1042 for the highest accuracy at the end. "
        f"{choice}."
    )

    def printed(*words: str) -> str:
        result = CliRunner().invoke(app, words, catch_exceptions=False)
        assert result.exit_code == 0
        return result.stdout

    assert f"tuned   {choice}\n" in printed(*words)
    answer = json.loads(printed(*words, "--json").splitlines()[-1])
    assert answer["chosen"] == {"K=2": {"rate": 0.2, "idle": 2}}
    paper = ("--over-seeds", "--caption", "--format")
    markdown = printed("results", "s", *paper, "markdown")
    assert markdown.startswith("Mean and standard deviation over 2 seeds (42 to 43)")
    assert markdown.splitlines()[0].endswith(said)
    assert caption(fl.Sweep("s")).endswith(said)
    assert said.replace("{", r"\{").replace("}", r"\}") in printed("results", "s", *paper, "latex")
    assert said.replace("'", "&#39;") in Path(printed("report", "s").strip()).read_text()
    for untuned in ("s/Plain,seed=42", "s/tuning"):
        assert "Tuned" not in printed("results", untuned, *paper, "markdown")


def test_a_task_without_validation_examples_is_refused_after_one_run(toy: Path) -> None:
    said = r"no results on validation examples.*ArrayTask, return .* other task.*validation\(\)"
    with pytest.raises(fl.UserError, match=said):
        sweep(toy, tune={RATE: [0.1, 0.2]}, task="clouds.py:Clouds")
    assert len(fl.Sweep("s").tuning.runs) == 1


def test_tuning_runs_hold_out_examples_although_the_repeats_need_none(toy: Path) -> None:
    done = sweep(toy, tune={RATE: [0.1]}, test="always")
    assert done.tuning.runs[0].experiment.task.validation == 0.1
    assert done.runs[0].experiment.task.validation is None


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"validation": 0.0}, "task.validation = 0 holds out no examples"),
        ({"every_updates": 0}, "every_updates = 0 turns them off"),
        ({"seeds": [1, 2], "tune_seeds": [2]}, "would share the seed 2"),
        ({"tune_seeds": 0}, "tune_seeds: give the number"),
        ({"tune_for": "time"}, "needs an accuracy to reach"),
        ({"tune_for": "time", "target": 0.9, "devices": None}, "takes no virtual time"),
        ({"tune_for": "speed"}, "choose metric or time"),
        ({"tune": None, "tune_seeds": 2}, "--tune-seeds has no effect"),
        ({"tune": None, "tune_for": "time"}, "--tune-for has no effect"),
        ({"tune": {}}, "names no values"),
        ({"tune": {"Round": {RATE: [1]}}}, "name Round to tune. Choose Rounds, Buffer"),
        ({"tune": {"Rounds": [1]}}, "no keys for Rounds"),
        ({"tune": {RATE: 0.1}}, "give a list of values"),
        ({"tune": {RATE: [0.1, 0.1]}}, "twice"),
        ({"tune": {"mode": ["cohort"]}}, "is tuned, but Rounds also sets it"),
        ({"tune": {"seed": [1, 2]}}, "must not contain experiment.seed"),
        ({"tune": {"best_by": ["loss", "accuracy"]}}, "by one metric"),
        ({"tune": {"epochs": [2, -1]}}, "epochs"),
        ({"folds": 2}, "are test examples of another"),
        ({"halving": fl.Halving(2)}, "Remove it, or --halving"),
        ({"random": 2}, "Remove it, or --random"),
        ({"broker": "amqp://localhost"}, "--tune is only for simulations"),
    ],
)
def test_what_cannot_be_tuned_is_refused_before_any_run(
    toy: Path, given: dict[str, Any], told: str
) -> None:
    with pytest.raises(fl.UserError, match=told):
        sweep(toy, CASES, **{"tune": {RATE: [0.1, 0.2]}, **given})
    assert not Path("s").exists()


def test_sweeps_with_and_without_tuning_share_no_folder(toy: Path) -> None:
    tune = {RATE: [0.1]}
    sweep(toy, out="plain")
    with pytest.raises(fl.UserError, match="contains a sweep without tuning"):
        sweep(toy, out="plain", tune=tune)
    assert fl.Sweep("plain").tuning is None
    sweep(toy, tune=tune)
    with pytest.raises(fl.UserError, match="contains a sweep with tuning"):
        sweep(toy)


def test_the_option_reads_lists_names_and_files(tmp_path: Path) -> None:
    file = tmp_path / "tune.toml"
    file.write_text("epochs = [1, 2]\n[FedProx]\nbatch_size = [10]\n")
    texts = ["strategy=a.py:A,fedbuff quorum=1,2", "FedProx: proximal_mu=0.1,1", str(file)]
    assert tune_of(texts, ["FedProx"]) == {
        "strategy": ["a.py:A", "fedbuff"],
        "quorum": [1, 2],
        "epochs": [1, 2],
        "FedProx": {"proximal_mu": [0.1, 1], "batch_size": [10]},
    }
    for text in ("quorum", "FedProx:", "quorum=1, 2", "quorum='1"):
        with pytest.raises(fl.UserError, match="write KEY=A,B"):
            tune_of([text], ["FedProx"])
    with pytest.raises(fl.UserError, match="has quorum twice"):
        tune_of(["quorum=1", "quorum=2"], [])
