"""What clients say of their own models, over clients: in the summary and in the report."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.aggregator.coordinator.effects import MakeVersion, UpdateRecord
from fluffle.aggregator.ledger import view
from fluffle.aggregator.ledger.facts.personal_models import own_models_at
from fluffle.aggregator.ledger.reader import LEDGER, LedgerReader
from fluffle.aggregator.ledger.summary import summarise
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.schemas import Experiment

#: client, accuracy of its own model; the later one of client 0 counts.
TOLD = [[("0", 0.1), ("1", 0.5)], [("0", 0.9), ("2", 0.4)], [("3", None)]]


def write(folder: Path, by_client: bool = True) -> Path:
    tables: dict[str, Any] = {"task": {"clients": 5}, "evaluation": {"by_client": by_client}}
    ledger, turn = Ledger(folder, durable=False), 0
    ledger.open_run(Experiment.model_validate(tables), "run", 1, "virtual")
    ledger.lead()
    state = {"model/trainable/0": np.zeros(4, np.float32)}
    ledger.make_version(MakeVersion(0, state, "initial", [], 9), {}, 0.0, keep=3)
    for version, told in enumerate(TOLD, start=1):
        records = []
        for client, accuracy in told:
            turn += 1
            own = {} if accuracy is None else {"personal_accuracy": accuracy}
            records.append(
                UpdateRecord(
                    **{"update_id": f"run:{turn}:{client}", "client": client, "turn": turn},
                    **{"base_version": version - 1, "staleness": 0, "examples": 10},
                    **{"worker": "w", "metrics": {"accuracy": 0.7, **own}},
                )
            )
        sizes = {record.update_id: 1 for record in records}
        ledger.make_version(MakeVersion(version, state, "quorum", records, 9), sizes, 1.0, keep=3)
    ledger.close()
    return folder


def summary(folder: Path) -> Any:
    ledger = LedgerReader(folder)
    found = summarise(ledger)["personal"]
    ledger.close()
    return found


def test_each_client_counts_once_with_what_it_said_last(tmp_path: Path) -> None:
    values = [0.9, 0.5, 0.4]
    assert summary(write(tmp_path)) == {
        "accuracy_worst": 0.4,
        "accuracy_p10": pytest.approx(np.percentile(values, 10)),
        "accuracy_mean": pytest.approx(0.6),
        "accuracy_std": pytest.approx(np.std(values)),
        "clients": 3,
    }


def test_later_facts_read_only_newer_updates(tmp_path: Path) -> None:
    def change(statement: str) -> None:
        with closing(sqlite3.connect(tmp_path / LEDGER)) as db, db:
            db.execute(statement)

    write(tmp_path)
    change("INSERT INTO evaluations VALUES (1, 'w', '{}', 10, 0, 1)")
    with view.open_ledger(tmp_path) as ledger:
        before = view.read_run_facts(ledger)
    assert before.metrics["personal_accuracy"] == pytest.approx(0.3)
    # Whoever reads the updates of version 1 again now misses client 1
    change("UPDATE updates SET metrics = '{}' WHERE version = 1")
    change("INSERT INTO evaluations VALUES (2, 'w', '{}', 10, 0, 2)")
    with view.open_ledger(tmp_path) as ledger:
        now = view.read_run_facts(ledger, before)
        assert now.metrics["personal_accuracy"] == pytest.approx(0.6)
        assert view.evaluations_since(ledger, before) == {2: (1.0, now.metrics)}
        # But a late evaluation of an earlier version gets nothing from later ones
        assert own_models_at(ledger, 0, now.own_models).summary == {}


def test_a_run_without_own_models_has_none(tmp_path: Path) -> None:
    assert summary(write(tmp_path, by_client=False)) is None


def test_the_report_has_their_rows(tmp_path: Path) -> None:
    from fluffle.report.run_data import read_runs
    from fluffle.report.tables import facts

    rows = facts(read_runs([write(tmp_path)]))
    assert rows["own models, mean accuracy"] == ["60.00%"]
    assert rows["own models, worst accuracy"] == ["40.00%"]
    assert rows["own models, spread of accuracy"] == ["21.6 points"]
