"""A run that named no strategy continues: with today's rule after a retired formula of balanced,
and otherwise with the strategy that it had got.
"""

import json
import os
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.resume_settings import difference_of, with_original_defaults
from fluffle.aggregator.strategies.base import model_of
from fluffle.aggregator.strategies.methods.balanced.cache_entries import new_deltas
from fluffle.aggregator.strategies.methods.balanced.earlier import state_after
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.schemas import Experiment, Plan
from fluffle.schemas.study.proposals import site_settings
from tests.stored.checks import of_release
from tests.stored.commands import ask, asked, fluffle, versions

of_0_9 = of_release("89be8c91")


def go_on(name: str, *more: object) -> Any:
    experiment, clock, *_ = name.split("-")
    words = "run", f"{experiment}.toml", "--clock", clock, "--slots", 1, "--out", f"runs/{name}"
    return asked(*words, *more)


def meta_of(run: Path) -> dict[str, str]:
    return dict(ask(run, "SELECT * FROM meta"))


@of_0_9
@pytest.mark.usefixtures("unpacked")
@pytest.mark.parametrize("name", ["plateau-virtual", "sampled-real", "fallback-real"])
@pytest.mark.slow
def test_a_run_changes_its_rule_once_and_counts_its_open_buffer(name: str, said: list[str]) -> None:
    run = Path(f"runs/{name}-stopped")
    before = versions(run)
    buffered = ask(run, "SELECT update_id FROM updates WHERE disposition = 'buffered'")
    assert buffered or name == "plateau-virtual"  # its checkpoint has the buffer
    cached = [*run.glob("weights/cache_*")]
    for limit in (14, 16):
        assert go_on(run.name, "--set", f"versions={limit}")["versions"] == limit
    assert versions(run)[: len(before)] == before
    assert sum(f"formula 5 of balanced. From version {len(before)} on" in one for one in said) == 1
    assert not [one for one in said if "from the beginning" in one or "were deleted" in one]
    first = ask(run, f"SELECT update_id FROM updates WHERE version = {len(before)}")
    assert {*buffered} <= {*first}
    assert not any(file.exists() for file in cached)
    assert fl.load(run).experiment.aggregation.formula == 7
    assert asked("verify", run)["problems"] == []
    code, _, err = fluffle("verify", run, "--replay")
    assert (code, f"before version {len(before)}" in err) == (2, True)


@of_0_9
@pytest.mark.usefixtures("unpacked")
def test_a_simulation_that_is_killed_after_the_change_returns_to_its_checkpoint() -> None:
    run = Path("runs/plateau-virtual-stopped")
    shutil.copytree(run / ".checkpoint", "first")
    go_on(run.name, "--set", "versions=14")
    made = versions(run)
    shutil.rmtree(run / ".checkpoint")
    shutil.move("first", run / ".checkpoint")
    go_on(run.name, "--set", "versions=15")
    assert versions(run)[:-1] == made


@of_0_9
@pytest.mark.usefixtures("unpacked")
def test_a_finished_run_keeps_its_formula() -> None:
    run = Path("runs/default-virtual")
    go_on(run.name)
    table = fl.load(run).experiment.aggregation
    assert (table.formula, table.running_statistics) == (5, "fresh")
    assert "formula_since" not in meta_of(run)


@of_0_9
@pytest.mark.usefixtures("unpacked")
def test_a_finished_simulation_that_is_extended_keeps_all_its_versions() -> None:
    run = Path("runs/default-virtual")
    before = versions(run)
    for more in (2, 4):
        go_on(run.name, "--set", f"versions={len(before) + more}")
    assert (versions(run)[: len(before)], len(versions(run))) == (before, len(before) + 5)
    assert fl.load(run).history.time_s.is_monotonic_increasing
    assert not [*run.glob("replaced-*")]
    assert asked("verify", run)["problems"] == []


@of_0_9
@pytest.mark.usefixtures("unpacked")
def test_the_first_step_without_a_memory_is_the_mean_of_the_open_buffer() -> None:
    with closing(LedgerReader(Path("runs/sampled-real-stopped"))) as ledger:
        retired, experiment = ledger.load().state, ledger.experiment
    assert retired is not None
    deltas = new_deltas(retired).values()
    strategy = make_strategy(experiment)
    after = model_of(strategy.step(state_after(retired, strategy)))
    for key, before in model_of(retired).items():
        mean = np.average([one.tensors[key] for one in deltas], 0, [one.examples for one in deltas])
        step = after[key] - before
        part = np.vdot(step, mean) / np.vdot(mean, mean)  # late updates make a shorter step
        assert 0.1 < part < 1.001
        np.testing.assert_allclose(step, part * mean, atol=1e-6)


@of_0_9
@pytest.mark.usefixtures("unpacked")
@pytest.mark.parametrize(
    ("name", "strategy"),
    [("adam", "fedbuff"), ("noisy", "fedbuff"), ("masked", "paced"), ("cohort", "balanced")],
)
def test_a_run_with_another_rule_keeps_it(name: str, strategy: str) -> None:
    run = Path(f"runs/{name}-virtual-stopped")
    before, table = versions(run), fl.load(run).experiment.aggregation
    summary = go_on(run.name, "--set", "versions=12")
    assert (table.strategy, fl.load(run).experiment.aggregation.model_dump()) == (
        strategy,
        table.model_dump(),
    )
    assert versions(run)[: len(before)] == before
    assert Path(os.environ["TINY_COUNT"]).stat().st_size < summary["updates_counted"]
    assert asked("verify", run, *["--replay"] * (name != "masked"))["problems"] == []


@of_0_9
@pytest.mark.usefixtures("unpacked")
@pytest.mark.slow
def test_a_sweep_averages_no_two_formulas() -> None:
    sweep = Path("runs/mixed")
    words = "--grid", "epochs=1", "--seeds", 3, "--set", "versions=8", "--slots", 1
    asked("sweep", "plateau.toml", *words, "--out", sweep)
    rows = fl.Sweep(sweep).table_rows()
    assert [row["seeds"] for row in rows] == [1, 1, 1]
    since = meta_of(sweep / "epochs=1,seed=43")["formula_since"]
    assert [row["formula"] for row in rows] == ["5", f"5, and 7 from version {since}", "7"]
    code, out, err = fluffle("results", sweep, "--format", "markdown")
    assert (code, f"from version {since}" in out) == (0, True), err


@pytest.mark.parametrize("formula", [1, 5])
@pytest.mark.parametrize(
    ("tables", "trainings"),
    [
        ({"task": {"clients": 10}}, 30),
        ({"task": {"clients": 50}}, 20),
        ({"task": {"clients": 10}, "aggregation": {"quorum": 5}}, 50),
        ({"task": {"clients": 0}, "participation": {"residents": [*"abcde"]}}, 60),
        (
            {
                "task": {"clients": 50},
                "participation": {
                    "selection": "min-separation",
                    "selection_parameters": {"separation": 5},
                },
            },
            20,
        ),
    ],
)
def test_a_private_run_keeps_the_trainings_for_which_its_noise_was_chosen(
    formula: int, tables: dict[str, Any], trainings: int
) -> None:
    tables = {**tables, "dp_sgd": {"epsilon": 1.0, "clip_norm": 1.0}}
    given = Experiment.model_validate({**tables, "experiment": {"versions": 100}})
    document = given.model_dump(mode="json", exclude_none=True)
    document["aggregation"]["formula"] = formula
    stored = Experiment.stored(json.dumps(document))
    approved = site_settings(Plan.of(stored, "delta"))
    assert approved["dp_sgd.trainings"] == str(trainings)
    longer = Experiment.model_validate({**tables, "experiment": {"versions": 200}})
    for _ in range(2):  # before the change of the rule, and after it
        continued = with_original_defaults(given, stored)
        assert difference_of(stored, continued) is None
        assert site_settings(Plan.of(continued, "delta")) == approved
        assert difference_of(stored, with_original_defaults(longer, stored)) == "dp_sgd.trainings"
        stored = Experiment.stored(continued.model_dump_json(exclude_none=True))


def test_a_private_run_of_formula_6_keeps_its_plan() -> None:
    tables = {"task": {"clients": 10}, "dp_sgd": {"epsilon": 1.0, "clip_norm": 1.0}}
    given = Experiment.model_validate(tables)
    document = given.model_dump(mode="json", exclude_none=True)
    document["aggregation"]["formula"] = 6
    stored = Experiment.stored(json.dumps(document))
    continued = with_original_defaults(given, stored)
    assert difference_of(stored, continued) is None
    assert Plan.of(stored, "delta") == Plan.of(continued, "delta") == Plan.of(given, "delta")
