"""A run says so if most of its versions had far fewer updates than its quorum."""

import numpy as np
import pytest
from rich.console import Console

import fluffle as fl
from fluffle.aggregator.coordinator.effects import MakeVersion, UpdateRecord
from fluffle.aggregator.ledger.facts.version_sizes import version_sizes
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.monitor.terminal_display import print_summary
from fluffle.report.page import write_report
from fluffle.report.run_data import read_runs
from fluffle.report.tables import facts
from fluffle.results.run_folders import read_summary
from fluffle.schemas import Experiment
from tests.simulation.heights import Heights, simulate
from tests.stored.commands import fluffle

SLOW = {
    "clients": 10,
    "strategy": "fedbuff",
    "deadline_s": 10.0,
    "versions": 8,
    "devices": {"delay": "exponential", "delay_s": 120.0},
}
FEDBUFF = {"strategy": "fedbuff", "quorum": 10}
SAMPLED = {
    "participation": {"mode": "cohort", "sampling_rate": 0.5},
    "privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0, "sampling": "poisson"},
}


def write_versions(folder, versions, **tables):
    """An unfinished run of ten clients. versions: ``closed_by`` and the size of each."""
    ledger = Ledger(folder, durable=False)
    ledger.open_run(Experiment.model_validate({"task": {"clients": 10}, **tables}), "run", 1)
    ledger.lead()
    for version, (closed_by, size) in enumerate([("initial", 0), *versions]):
        records = [
            UpdateRecord(
                update_id=f"run:{turn}:{turn % 10}", client=str(turn % 10), turn=turn,
                base_version=version - 1, staleness=0, examples=10, worker="w",
            )
            for turn in range(10 * version, 10 * version + size)
        ]  # fmt: skip
        state = {"model/trainable/0": np.zeros(4, np.float32)}
        made = MakeVersion(version, state, closed_by, records, 10 * version + 10)
        ledger.make_version(made, {one.update_id: 1 for one in records}, float(version), keep=3)
    ledger.close()
    return folder


def sizes_of(folder):
    with open_ledger(folder) as ledger:
        return version_sizes(ledger)


def strategy_in_report(folder):
    return facts(read_runs([folder]))["strategy"][0]


@pytest.mark.slow
def test_a_deadline_that_closes_most_versions_is_named_everywhere(tmp_path, capsys):
    folder = tmp_path / "run"
    with pytest.warns(UserWarning, match="quorum of 10|never counted") as caught:
        run = simulate(folder, quorum=10, **SLOW)
    small = run.summary["small_versions"]
    assert (small["count"], small["quorum"], small["closed_by"]) == (8, 10, "deadline")
    assert small["usual"] <= 2

    print_summary(Console(width=1000), run.summary, folder)
    texts = [capsys.readouterr().out, " ".join(str(one.message) for one in caught)]
    texts.append(write_report([folder], tmp_path / "report").read_text())
    texts.append(fluffle("status", folder)[1])
    texts.append(fluffle("results", folder)[2])
    for text in texts:
        assert f"quorum of 10, usually {small['usual']}" in text
        assert "aggregation.deadline_s = 10" in text
        assert "aggregation.on_deadline" in text
    assert f"usually had {small['usual']}" in strategy_in_report(folder)


@pytest.mark.parametrize("remedy", [{"deadline_s": 1000.0}, {"on_deadline": "extend"}])
def test_each_remedy_gives_versions_their_quorum(tmp_path, remedy):
    run = simulate(tmp_path / "run", quorum=10, **SLOW | remedy)
    assert run.summary["updates_counted"] == 80
    assert run.summary["small_versions"] is None
    assert "K = 10, " in strategy_in_report(run.folder)


@pytest.mark.parametrize("strategy", ["fedbuff", "fedadam", "ca2fl", "median"])
def test_without_a_deadline_every_version_has_its_quorum(tmp_path, strategy):
    slow = {key: SLOW[key] for key in ("clients", "versions", "devices")}
    run = simulate(tmp_path / "run", strategy=strategy, quorum=5, **slow)
    assert run.summary["updates_counted"] == 5 * run.summary["versions"]


def test_the_summary_names_each_version_that_lacked_clients(tmp_path, capsys):
    def printed(name, versions):
        folder = write_versions(tmp_path / name, versions, aggregation=FEDBUFF)
        print_summary(Console(width=1000), read_summary(folder, 0.0), folder)
        return capsys.readouterr().out

    full, failed = ("quorum", 10), ("failures", 9)
    text = printed("troubled", [failed, failed, full, failed, ("deadline", 1)])
    assert "versions 1–2, 4 lacked clients that had failed" in text
    assert "version 5 lacked clients that had dropped out or were late" in text
    assert "lacked" not in printed("healthy", [full] * 3)


def test_a_sweep_names_the_runs_that_were_far_below_their_quorum(tmp_path, caplog):
    grid = {"quorum": [1, 8, 10]}
    fl.sweep({}, grid, task=Heights, seeds=1, out=tmp_path, progress=False, **SLOW).table_rows()
    (line,) = (line for line in caplog.messages if "far fewer updates" in line)
    assert "quorum=8," in line
    assert "quorum=10," in line
    assert "quorum=1," not in line


@pytest.mark.parametrize(
    ("closed_by", "cause"),
    [("deadline", "not at work"), ("failures", "failed"), ("absences", "left")],
)
def test_the_status_of_an_unfinished_run_names_the_most_frequent_cause(tmp_path, closed_by, cause):
    versions = [("quorum", 10), ("deadline", 1), (closed_by, 5), (closed_by, 3)]
    folder = write_versions(tmp_path, versions, aggregation={"quorum": 10})
    text = fluffle("status", folder)[1]
    for part in ("3 of 4 versions", "usually 3", cause, "aggregation.min_updates"):
        assert part in text
    assert "deadline_s" not in text  # the run has none


@pytest.mark.parametrize(
    ("versions", "usual"),
    [
        ([], 10),
        ([("deadline", 6)] * 3, 6),
        ([("deadline", 1), ("quorum", 10)] * 2, 1),
        ([("quorum", 2)] * 3, 2),  # as before further sites joined
    ],
)
def test_versions_that_are_not_mostly_small_cause_no_warning(tmp_path, versions, usual):
    sizes = sizes_of(write_versions(tmp_path, versions, aggregation=FEDBUFF))
    assert (sizes.usual, sizes.small) == (usual, None)


@pytest.mark.parametrize(
    ("closed_by", "tables"),
    [
        ("deadline", {"aggregation": {"trigger": "deadline"}}),
        (
            "deadline",
            {"aggregation": {"trigger": "examples", "trigger_parameters": {"examples": 99}}},
        ),
        ("deadline", {"aggregation": {"trigger": "own.py:Own"}}),
        ("strategy", {"aggregation": {"strategy": "own.py:Own"}}),
        ("deadline", SAMPLED),
        ("deadline", {"aggregation": {"deadline_s": 1.0}}),
        ("round", {}),
    ],
)
def test_nothing_is_said_of_a_quorum_that_plays_no_part(tmp_path, closed_by, tables):
    folder = write_versions(tmp_path, [(closed_by, 1)] * 3, **tables)
    assert sizes_of(folder) is None
    assert "K =" not in strategy_in_report(folder)
