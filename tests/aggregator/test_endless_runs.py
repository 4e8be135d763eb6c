"""An endless run rests without new data, and its folder stops growing."""

import json
import re
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError

from fluffle.aggregator.coordinator.rest import LOOK_S
from fluffle.aggregator.ledger import pruning
from fluffle.aggregator.ledger.facts.history import history
from fluffle.aggregator.ledger.facts.sites import first_versions
from fluffle.aggregator.ledger.rollback import kept_versions
from fluffle.aggregator.ledger.rollback_versions import log_spaced_versions
from fluffle.aggregator.ledger.summary import summarise
from fluffle.aggregator.ledger.view import read_run_facts
from fluffle.aggregator.verify import verify
from fluffle.broker import Envelope
from fluffle.commands.status import folder_status
from fluffle.runner.current_model import update_current
from fluffle.schemas import Event, Experiment, UserError
from fluffle.schemas.wire.update_facts import SiteHealth
from tests.aggregator.growing_sites import SLOPES, WEIGHTS, GrowingSites
from tests.aggregator.ledger.rollback_command import rollback
from tests.aggregator.scripted_sites import SiteFederation
from tests.cli import says

DAY_S = 86_400.0
SITES = {"task": {"clients": 0}, "participation": {"residents": ["north", "south"]}}


def test_the_key_is_stored_as_it_was_written() -> None:
    text = Experiment(experiment={"versions": "endless"}, **SITES).model_dump_json()
    assert '"versions":"endless"' in text
    assert Experiment.stored(text).experiment.is_endless


@pytest.mark.parametrize(
    ("tables", "said"),
    [
        ({}, "only the data of sites can change"),
        (SITES | {"privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}}, "budget needs an end"),
        (SITES | {"aggregation": {"keep_updates": True}}, "would fill the disk"),
    ],
)
def test_what_cannot_go_on_for_ever_is_refused(tables: dict[str, Any], said: str) -> None:
    with pytest.raises(ValidationError, match=said):
        Experiment(experiment={"versions": "endless"}, **tables)


@pytest.mark.parametrize(
    ("tables", "said"),
    [
        ({"task": {"window": 100}}, "task.window is only for sites"),
        ({"task": {"window": "a month"}}, "a duration such as"),
        ({"task": {"window": 0}}, "a number of rows"),
        ({"task": {"encoding": "all"}}, 'must be "sites"'),
        (SITES | {"experiment": {"hold": True}}, "hold needs experiment.versions = 'endless'"),
    ],
)
def test_keys_for_months_are_refused_where_they_cannot_work(tables: Any, said: str) -> None:
    with pytest.raises(ValidationError, match=said):
        Experiment(**tables)


@pytest.mark.parametrize(
    "tables",
    [
        {},
        {"mode": "cohort", "aggregation": {"strategy": "fedavg"}},
        {"aggregation": {"strategy": "fedasync"}},
        {"aggregation": {"strategy": "fedbuff", "quorum": 2, "on_deadline": "abort"}},
    ],
)
def test_the_run_rests_until_a_site_has_new_data(tmp_path: Path, tables: dict[str, Any]) -> None:
    run = GrowingSites(tmp_path, 3, noise=0.3, **tables)
    for slopes in (-SLOPES, SLOPES):
        run.learn()
        assert run.rests
        assert run.excess() < 1.2
        version = run.coordinator.version
        run.wait(30 * DAY_S)
        assert not run.round()
        assert run.coordinator.version == version
        for name in run.shops:
            run.append(name, 5000, slopes)
            assert not run.rests
    assert verify(run.ledger()) == []


def test_the_status_says_that_the_run_rests(tmp_path: Path) -> None:
    run = GrowingSites(tmp_path, 2)
    run.shops["shop-1"].fault = lambda fields: fields.update(version_in_use=0)
    run.learn()
    run.wait(DAY_S)
    for name in run.shops:
        run.tell(name, "joined")
    while "The run rests" not in (status := folder_status(tmp_path))["waits"]:
        assert run.rests
        run.settle()  # the leader writes its state once in a real second
    assert [site["keeps"] for site in status["sites"]] == [None, 0]


def test_clients_that_cannot_tell_of_new_data_are_asked_again(tmp_path: Path) -> None:
    run = GrowingSites(tmp_path, 2, tells=False)
    run.learn()
    run.append("shop-0", 200, 1.1 * SLOPES, replace=True)
    assert run.rests
    run.wait(LOOK_S)
    run.learn()
    assert run.rests
    assert run.excess() < 1.2


@pytest.mark.parametrize("trouble", ["broken", "gone"])
def test_one_site_cannot_keep_the_run_awake(tmp_path: Path, trouble: str) -> None:
    run = GrowingSites(tmp_path, 4)
    run.learn(3)
    if trouble == "gone":
        del run.shops["shop-0"]
    else:
        run.shops["shop-0"].fault = lambda fields: fields.update(delta=1e9 * SLOPES)
    for _ in range(80):
        run.round()
        run.wait(30)
    assert run.rests


def test_the_old_loss_of_a_dead_site_does_not_end_the_learning(tmp_path: Path) -> None:
    run = GrowingSites(tmp_path, 3, noise=0.3)
    run.shops["shop-0"].fault = lambda fields: fields.update(metrics={"loss": 1e6})
    run.learn(1)
    del run.shops["shop-0"]
    for shop in run.shops.values():
        shop.fault = lambda fields: fields.update(delta=0.1 * fields["delta"])
    for _ in range(150):
        run.round()
        run.wait(30)
    assert run.rests
    assert run.excess() < 1.2


@pytest.mark.parametrize("noise", [0.0, 0.002])
def test_without_a_loss_the_run_rests_when_the_model_gets_no_further(
    tmp_path: Path, noise: float
) -> None:
    rng = np.random.default_rng(0)

    def fault(fields: dict[str, Any]) -> None:
        fields["metrics"] = {"mse": fields["metrics"]["loss"]}
        fields["delta"] = 0.05 * fields["delta"] + rng.normal(0, noise, len(SLOPES))

    run = GrowingSites(tmp_path, 2, noise=0.3)
    for shop in run.shops.values():
        shop.fault = fault
    run.learn(600)
    assert run.rests
    assert run.excess() < 1.2


@pytest.mark.parametrize("is_announced", [True, False])
def test_a_table_may_grow_a_thousandfold_if_its_site_says_so(
    tmp_path: Path, is_announced: bool
) -> None:
    run = GrowingSites(tmp_path, 2, tells=is_announced)
    run.learn()
    run.append("shop-0", 300_000, 1.1 * SLOPES)
    run.wait(LOOK_S)
    run.learn(20)
    examples = max(update.examples for update in run.coordinator.buffer.closed)
    assert examples == (300_200 if is_announced else 200)


def test_the_status_names_sites_that_are_silent_or_cannot_read(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def beat(name: str, **health: Any) -> None:
        event = Event(
            run=run.coordinator.run, kind="heartbeat", worker=name, health=SiteHealth(**health)
        )
        run.worker.emit(Envelope.of(event))
        run.settle()

    run = GrowingSites(tmp_path, 6)
    run.learn()
    beat("shop-0")
    beat("shop-5")
    run.tell("shop-5", "left")
    run.wait(40)
    beat("shop-1", bad_rows=1200)
    beat("shop-2", is_unreadable=True)
    beat("shop-3", rows=70, version_in_use=3)
    beat("shop-4", unknown_categories=1)
    while "shop-4" not in (waits := folder_status(tmp_path)["waits"]):
        run.settle()  # the leader writes its state once in a real second
    for said in ("shop-0 is silent", "shop-1 leaves out 1,200 rows", "shop-2 cannot read its new"):
        assert (said in waits, caplog.text.count(said)) == (True, 1)
    assert "shop-4 has 1 cell with a category" in waits
    assert "shop-5 has left" in waits
    assert "shop-3" not in waits
    assert re.search(r"shop-3 +70 +– +– +– +3", says("status", tmp_path))


def test_a_held_run_makes_no_version_until_the_key_is_removed(tmp_path: Path) -> None:
    def restart(hold: bool) -> None:
        table = run.experiment.experiment.model_copy(update={"hold": hold})
        run.experiment = run.experiment.model_copy(update={"experiment": table})
        run.restart()
        run.append("shop-0", 5000, -SLOPES)
        run.learn(20)
        run.wait(DAY_S)

    run = GrowingSites(tmp_path, 3)
    run.learn()
    held = run.coordinator.version
    restart(hold=True)
    assert (run.coordinator.version, run.port.latest_model().model().plan.hold) == (held, True)
    restart(hold=False)
    assert run.coordinator.version > held


def test_an_untrained_model_cannot_be_held(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="would give the sites an untrained model"):
        SiteFederation(tmp_path, ["a"], None, experiment={"versions": "endless", "hold": True})


def test_the_versions_before_new_rows_stay_for_a_rollback_to_a_time(tmp_path: Path) -> None:
    run = GrowingSites(tmp_path / "run", 3)
    rested = []
    for sign in (-1, 1, -1, 1):
        run.learn()
        rested.append(run.coordinator.version)
        run.append("shop-0", 5000, sign * SLOPES, replace=True)
        run.learn(5)
        run.restart()
    with closing(run.ledger()) as ledger:
        assert {*kept_versions(ledger)} >= {*rested}
    assert len(rollback(tmp_path / "run").splitlines()) > 8
    said = rollback(tmp_path / "run", "--before", "2200-01-01", "--out", tmp_path / "new")
    assert f"begins with version {run.coordinator.version} of" in said


def _live(folder: Path, hours: int) -> tuple[GrowingSites, list[int]]:
    """Returns a run with hourly data and restarts, and its number of rows after each hour."""
    run = GrowingSites(folder, 4, noise=0.3)
    run.shares = True
    run.learn()
    del run.shops["shop-3"]
    run.tell("shop-3", "left")
    run.shops["shop-2"].fault = lambda fields: fields.update(delta=1e9 * SLOPES)
    rows = []
    for hour in range(hours):
        run.wait(3600)
        run.append("shop-0", 10)
        if hour % 7 == 3:
            run.restart()
            run.tell("shop-3", "left")
        run.learn()
        with closing(run.ledger()) as ledger:
            tables = ledger.query("SELECT name FROM sqlite_master WHERE type = 'table'")
            rows.append(sum(ledger.count(name) for (name,) in tables))
    run.service.pause()
    return run, rows


def test_pruning_bounds_the_ledger_and_changes_no_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole, all_rows = _live(tmp_path / "whole", 20)
    monkeypatch.setattr(pruning, "KEPT", 30)
    pruned, rows = _live(tmp_path / "pruned", 20)
    assert rows[-1] - rows[9] < (all_rows[-1] - all_rows[9]) / 10
    one, other = pruned.ledger(), whole.ledger()
    assert verify(one) == []
    totals = ("versions", "updates_counted", "updates_rejected", "bytes_up", "weights_sha256")
    assert summarise(one)["traffic"] == summarise(other)["traffic"]
    assert [summarise(one)[key] for key in totals] == [summarise(other)[key] for key in totals]
    for read in (
        lambda ledger: [
            *filter(log_spaced_versions(ledger.latest_version()).count, kept_versions(ledger))
        ],
        first_versions,
        lambda ledger: (ledger.best()[0], ledger.client_states(), ledger.load().residents),
        lambda ledger: ledger.load().updates,
        lambda ledger: [(s.counted, s.version, s.metrics) for s in read_run_facts(ledger).sites],
        lambda ledger: [(row["version"], row["updates_total"]) for row in history(ledger)[-30:]],
    ):
        assert read(one) == read(other)

    with closing(sqlite3.connect(pruned.folder / "ledger.sqlite")) as db, db:
        db.execute("DELETE FROM versions WHERE version = ?", (one.pruned.until,))
    assert "is missing" in verify(one)[0]


@pytest.mark.slow
@pytest.mark.parametrize("task", ["none", pytest.param("absent.py:S", marks=pytest.mark.nightly)])
def test_the_centre_follows_the_version_that_most_sites_use(tmp_path: Path, task: str) -> None:
    run = GrowingSites(tmp_path, 3, task={"name": task})

    def follow() -> int:
        update_current(tmp_path, run.experiment, tmp_path)
        return int(json.loads((tmp_path / "current/version.json").read_text())["version"])

    run.shops["shop-0"].fault = lambda fields: fields.update(version_in_use=0)
    run.learn()
    good = run.coordinator.version
    assert follow() == good
    assert np.array_equal(np.load(tmp_path / "current/model.npz")[WEIGHTS], run.weights)
    run.shops["shop-1"].fault = lambda fields: fields.update(version_in_use=good)
    run.append("shop-2", 2000, -SLOPES)
    run.learn()
    shutil.rmtree(tmp_path / ".current")  # as if the centre had been too slow for this version
    assert follow() == good < run.coordinator.version
