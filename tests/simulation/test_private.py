"""A private run as a whole: recomputed by who has its folder, reported with what it reveals."""

from pathlib import Path
from typing import Any

import pytest

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.summary import summarise
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.verify import verify
from fluffle.aggregator.verify.replay import replay
from fluffle.report import figures, tables
from fluffle.report.run_data import read_runs
from fluffle.schemas import Experiment
from fluffle.simulation.virtual_run import VirtualRun
from fluffle.worker.tasks import registry as tasks
from tests.toy import write_toy

TABLES: dict[str, Any] = {
    "experiment": {"versions": 6, "seed": 3},
    "task": {"name": "clouds.py:Clouds", "clients": 20},
    "training": {"optimizer": "sgd", "learning_rate": 0.1},
    "participation": {"concurrency": 8},
    "aggregation": {"quorum": 4, "keep_updates": True},
    "evaluation": {"every_updates": 12},
    "privacy": {"clip_norm": 0.5, "noise_multiplier": 0.3},
}


def test_a_private_run_can_be_replayed_and_says_what_it_reveals(tmp_path: Path) -> None:
    tasks.set_local_task(f"{write_toy(tmp_path / 'toy').parent}/clouds.py:Clouds", None)
    given, folder = Experiment.model_validate(TABLES), tmp_path / "run"
    assert VirtualRun(RunContext(given, folder, run_id="run"), slots=2).run() == "finished"
    ledger = LedgerReader(folder)
    assert verify(ledger) == []
    assert replay(ledger).problem is None
    epsilon = summarise(ledger)["epsilon"]
    assert epsilon > 1
    ledger.close()
    # And its report has the figure, and the number of the summary
    (run,) = read_runs([folder])
    assert run.epsilon[-1] == pytest.approx(epsilon, rel=1e-4)
    assert len(run.epsilon) == len(run.versions.updates)
    assert figures.privacy([run]).axes[0].get_ylabel() == "epsilon (delta = 1e-05)"
    (said,) = tables.facts([run])["privacy"]
    assert "delta 1e-05" in said
