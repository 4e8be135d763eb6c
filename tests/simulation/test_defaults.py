"""Runs that set no strategy learn as well as rounds, and a run that goes wrong says so."""

import json
import logging
import shutil
import sqlite3
import warnings
from contextlib import closing

import pytest

import fluffle as fl
from fluffle.aggregator.ledger.checksum import SEAL
from fluffle.aggregator.ledger.reader import LEDGER
from fluffle.aggregator.ledger.resume_settings import difference_of, with_original_defaults
from fluffle.aggregator.strategies.divergence_warnings import instability
from fluffle.commands.status import folder_status
from fluffle.config.python_arguments import resolve
from fluffle.monitor.terminal_display import print_summary
from fluffle.report.page import write_report
from fluffle.schemas import Experiment
from fluffle.simulation.checkpoints import CHECKPOINT
from tests.docs import ROOT
from tests.simulation.heights import Heights, simulate

pytestmark = pytest.mark.slow

SLOW = {"delay": "log_normal", "delay_s": 2.0, "delay_shape": 1.0, "delay_of": "client"}
ROUNDS = {"strategy": "fedavg", "mode": "cohort", "deadline_s": 1e6}


@pytest.mark.parametrize("devices", [None, SLOW], ids=["equal", "unequal"])
@pytest.mark.parametrize("clients", [4, 20, 100])
def test_the_default_learns_with_any_number_of_clients(tmp_path, clients, devices):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        warnings.filterwarnings("ignore", "never counted: .*still training when the run ended")
        run = simulate(tmp_path, clients=clients, devices=devices, versions=15, keep_updates=True)
    assert run.accuracy > 0.99
    assert run.summary["decline"] is None
    assert run.verify(replay=True)


def test_the_default_learns_with_secure_aggregation(tmp_path):
    secure = {"secure_aggregation": {"max_value": 2.0}, "norm_factor": 0}
    assert simulate(tmp_path, clients=20, versions=15, **secure).accuracy > 0.99


def test_the_default_does_not_wait_for_slow_clients(tmp_path):
    class Gradual(Heights):
        def train(self, weights, client, rng, state):
            return {"mean": weights["mean"] + 0.2 * (0.5 - weights["mean"])}, 20, {"loss": 0.0}, {}

    settings = {"task": Gradual, "clients": 30, "devices": SLOW, "target_accuracy": 0.95}
    settings |= {"clock": "virtual", "progress": False}
    rounds = fl.run(out=tmp_path / "rounds", **settings, **ROUNDS)
    default = fl.run(out=tmp_path / "default", **settings)
    assert min(rounds.accuracy, default.accuracy) >= 0.95
    assert rounds.summary["virtual_s"] > 4 * default.summary["virtual_s"]


@pytest.mark.nightly
@pytest.mark.tensorflow
@pytest.mark.parametrize("where", [{"clock": "virtual"}, {"slots": 20}], ids=str)
def test_twenty_clients_learn_digits_as_well_as_rounds(tmp_path, where):
    settings = {"task": "digits-lr", "clients": 20, "partition": "iid", "progress": False}
    settings |= {"optimizer": "adam", "learning_rate": 0.03, "epochs": 5}
    rounds = fl.run(out=tmp_path / "rounds", clock="virtual", versions=12, **settings, **ROUNDS)
    default = fl.run(out=tmp_path / "default", versions=12, **settings, **where)
    assert rounds.accuracy > 0.88
    assert default.accuracy > rounds.accuracy - 0.025


@pytest.mark.parametrize(
    ("tables", "strategy", "quorum"),
    [
        ({}, "balanced", 100),
        ({"aggregation": {"quorum": 3}}, "balanced", 3),
        ({"secure_aggregation": {}, "admission": {"norm_factor": 0}}, "balanced", 100),
        ({"aggregation": {"strategy": "fedbuff"}}, "fedbuff", 3),
        ({"aggregation": {"staleness_a": 1.0}}, "balanced", 100),
        ({"aggregation": {"server_learning_rate": 0.1}}, "balanced", 100),
        ({"participation": {"mode": "cohort"}}, "balanced", 100),
        ({"privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}}, "balanced", 100),
    ],
)
def test_no_key_chooses_a_strategy(tables, strategy, quorum):
    experiment = Experiment.model_validate({"task": {"clients": 100}, **tables})
    assert experiment.aggregation.strategy == strategy
    assert experiment.quorum == quorum


@pytest.mark.parametrize(
    ("clients", "keys", "remedy"),
    [
        (10, {"strategy": "fedbuff"}, "aggregation.quorum = 5 or more"),
        (10, {"strategy": "fedavg"}, "aggregation.quorum = 10 or more"),
        (20, {"strategy": "fedbuff", "staleness_a": 1.0}, "aggregation.quorum = 7 or more"),
        (
            10,
            {"strategy": "fedbuff", "server_learning_rate": 3.0},
            "server_learning_rate = 1 or less",
        ),
        (30, {"strategy": "fedbuff", "quorum": 10}, "aggregation.quorum = 15 or more"),
        (10, {"strategy": "fedbuff", "quorum": 5}, None),
        (100, {"strategy": "fedbuff", "max_staleness": 1}, None),
        (100, {"strategy": "fedavg", "averages": "weights"}, None),
        (1_000_000, {"quorum": 3}, None),
    ],
)
def test_unstable_settings_are_named_with_a_value(clients, keys, remedy):
    experiment = Experiment.model_validate({"task": {"clients": clients}, "aggregation": keys})
    warning = instability(experiment, clients)
    assert warning is None if remedy is None else remedy in warning


def test_few_slots_need_no_warning(tmp_path, said):
    fl.run(task=Heights, strategy="fedbuff", slots=2, versions=5, out=tmp_path, progress=False)
    assert not [message for message in said if message.startswith("With ")]


@pytest.mark.parametrize(
    ("keys", "is_told"),
    [
        ({"strategy": "fedavg"}, True),
        ({"strategy": "fedadam"}, True),
        ({"strategy": "fedavg", "mode": "cohort"}, False),
        ({"strategy": "fedavg", "quorum": 3}, False),
        ({"strategy": "fedavg", "concurrency": 3}, False),
        ({"strategy": "fedbuff"}, False),
        ({}, False),
    ],
)
def test_a_strategy_of_rounds_says_if_it_has_none(tmp_path, said, keys, is_told):
    simulate(tmp_path, clients=4, versions=1, **keys)
    lines = [line for line in said if 'set participation.mode = "cohort"' in line]
    assert ["4 clients train, and each version has 3 updates" in one for one in lines] == (
        [True] if is_told else []
    )


def test_only_one_shipped_experiment_can_get_the_warning():
    files = [*ROOT.glob("experiments/*.toml"), *ROOT.glob("src/fluffle/start/*/experiment.toml")]
    assert len(files) > 10
    for file in [*files, ROOT / "deploy/kubernetes/base/experiment.toml"]:
        experiment = resolve(file).experiment
        # Its clients differ so much in size that FedBuff learns more than the default.
        is_shakespeare = file.name == "shakespeare.toml"
        assert (instability(experiment, experiment.in_flight) is not None) == is_shakespeare, file


@pytest.mark.nightly
def test_a_run_that_diverges_says_so_everywhere(tmp_path, said, capsys):
    from rich.console import Console

    folder = tmp_path / "run"
    with pytest.warns(UserWarning, match="is much worse than version"):
        run = simulate(folder, clients=20, strategy="fedbuff", versions=40, every_updates=3)
    assert "can diverge. Set aggregation.quorum = 10 or more" in next(
        line for line in said if line.startswith("With ")
    )
    decline = run.summary["decline"]
    assert decline["best"] > decline["last"] + 0.05

    print_summary(Console(width=1000), run.summary, folder)
    report = write_report([folder], tmp_path / "report").read_text()
    for text in (capsys.readouterr().out, folder_status(folder)["warning"], report):
        assert "is much worse than version" in text
        assert "aggregation.quorum" in text
        assert str(folder / "best.npz") in text
    assert (folder / "best.npz").exists()


def test_a_rising_loss_is_a_decline_but_noise_near_zero_is_not(tmp_path):
    class Losses(Heights):
        def evaluate(self, weights):
            return {"loss": super().evaluate(weights)["loss"]}

    settings = {"task": Losses, "clients": 20, "clock": "virtual", "progress": False}
    assert fl.run(out=tmp_path / "good", versions=25, **settings).summary["decline"] is None
    with pytest.warns(UserWarning, match=r"\(loss .*\) is much worse"):
        fl.run(out=tmp_path / "bad", strategy="fedbuff", versions=40, **settings)


def test_a_run_of_fedbuff_continues_with_fedbuff(tmp_path, caplog):
    simulate(tmp_path / "run", clients=20, strategy="fedbuff", staleness_a=0.5, versions=2)
    whole = simulate(tmp_path / "whole", clients=20, strategy="fedbuff", versions=4)
    with caplog.at_level(logging.INFO):
        continued = simulate(tmp_path / "run", clients=20, versions=4)
    assert "this run still uses aggregation.strategy = 'fedbuff'" in caplog.text
    assert continued.summary["weights_sha256"] == whole.summary["weights_sha256"]
    with pytest.raises(fl.UserError, match=r"aggregation\.strategy differs"):
        simulate(tmp_path / "run", clients=20, versions=5, strategy="balanced")


@pytest.mark.parametrize(
    ("name", "earlier", "settings"),
    [
        ("mnist", {"quorum": 3, "deadline_s": 10.0, "versions": 150}, {}),
        ("mnist", {"strategy": "fedbuff"}, {}),
        ("mnist", {"strategy": "fedavg", "staleness": "polynomial"}, {"strategy": "fedavg"}),
        ("seed", {"averages": None}, {}),
    ],
)
def test_runs_of_built_in_experiments_of_earlier_releases_continue(name, earlier, settings):
    stored = Experiment.stored(resolve(name, earlier).experiment.model_dump_json())
    given = resolve(name, settings).experiment
    assert difference_of(stored, given) is not None
    assert difference_of(stored, with_original_defaults(given, stored, is_earlier=True)) is None


#: A user's experiment with the name of a built-in one.
SEED = {"experiment.name": "seed", "strategy": "fedavg", "clients": 4, "quorum": 2}


def test_an_experiments_name_does_not_excuse_another_rule(tmp_path):
    simulate(tmp_path / "run", **SEED, versions=2)
    with pytest.raises(fl.UserError, match=r"aggregation\.averages differs"):
        simulate(tmp_path / "run", **SEED, versions=3, averages="weights")
    sweep = {"task": Heights, "versions": 2, "out": tmp_path / "sweep", "progress": False, **SEED}
    fl.sweep({}, {"weighting": ["uniform"]}, seeds=1, **sweep)
    with pytest.raises(fl.UserError, match=r"aggregation\.averages differs"):
        fl.sweep({}, {"weighting": ["uniform"]}, seeds=1, averages="weights", **sweep)
    # A sweep of an earlier release continues, also a second time
    plan = tmp_path / "sweep" / "sweep.json"
    plan.write_text(plan.read_text().replace('"defaults_of":', '"unknown":'))
    for _ in range(2):
        fl.sweep({}, {"weighting": ["uniform"]}, seeds=1, averages="weights", **sweep)


def test_a_run_of_an_earlier_release_stays_one_when_it_starts_again(tmp_path):
    simulate(tmp_path, **SEED, versions=2)
    (tmp_path / SEAL).unlink()
    with closing(sqlite3.connect(tmp_path / LEDGER)) as db, db:
        db.execute("DELETE FROM meta WHERE key = 'defaults_of'")
    for versions in (3, 4):
        shutil.rmtree(tmp_path / CHECKPOINT, ignore_errors=True)
        run = simulate(tmp_path, **SEED, versions=versions, averages="weights")
        assert run.experiment.aggregation.averages is None


def test_more_seeds_of_an_earlier_sweep_use_its_strategy(tmp_path):
    settings = {"task": Heights, "clients": 6, "versions": 3, "out": tmp_path, "progress": False}
    fl.sweep({"aggregation": {"strategy": "fedbuff"}}, {"quorum": [2]}, seeds=1, **settings)
    fl.sweep({}, {"quorum": [2, 3]}, seeds=2, **settings)
    runs = json.loads((tmp_path / "sweep.json").read_text())["runs"]
    used = [fl.load(tmp_path / run["folder"]).experiment.aggregation.strategy for run in runs]
    assert used == ["fedbuff"] * 4


def test_a_sweep_of_rounds_and_the_default_keeps_the_defaults_of_both(tmp_path):
    settings = {"task": Heights, "clients": 4, "versions": 2, "out": tmp_path, "progress": False}
    modes = {"mode": ["cohort", "concurrent"]}
    fl.sweep({}, modes, seeds=1, **settings)
    plan = json.loads((tmp_path / "sweep.json").read_text())
    for run, strategy in zip(plan["runs"], ("fedbuff", "paced"), strict=True):  # as in 0.3.0
        run["experiment"]["aggregation"] = {"strategy": strategy, "deadline_s": 10.0}
        shutil.rmtree(tmp_path / run["folder"])
    (tmp_path / "sweep.json").write_text(json.dumps(plan))
    fl.sweep({}, modes, seeds=2, **settings)
    runs = json.loads((tmp_path / "sweep.json").read_text())["runs"]
    tables = [fl.load(tmp_path / run["folder"]).experiment.aggregation for run in runs]
    assert len(tables) == 4
    assert {(t.strategy, t.deadline_s) for t in tables} == {("fedbuff", 10.0), ("paced", 10.0)}


def test_each_strategy_of_a_sweep_keeps_its_own_defaults(tmp_path):
    settings = {"task": Heights, "clients": 4, "versions": 2, "out": tmp_path, "progress": False}
    earlier = {"balanced": {"formula": 2}, "paced": {"formula": 1}, "fedbuff": {"deadline_s": 10.0}}
    grid = {"strategy": [*earlier]}
    fl.sweep({}, grid, seeds=1, **settings)
    plan = json.loads((tmp_path / "sweep.json").read_text())
    for run in plan["runs"]:
        table = run["experiment"]["aggregation"]
        table |= earlier[table["strategy"]]
        shutil.rmtree(tmp_path / run["folder"])
    (tmp_path / "sweep.json").write_text(json.dumps(plan))
    fl.sweep({}, grid, seeds=2, **settings)
    tables = [fl.load(folder).experiment.aggregation for folder in tmp_path.glob("*seed=*")]
    assert len(tables) == 6
    assert {(t.strategy, getattr(t, "formula", None), t.deadline_s) for t in tables} == {
        ("balanced", 7, None),
        ("paced", 1, None),
        ("fedbuff", None, 10.0),
    }
