"""A site notices held-out examples on which it has trained, however its task splits."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.schemas import Evaluation
from fluffle.site.measurements.train_test_overlap import OverlapDetector
from fluffle.site.training_process.row_hashes import marks_of
from tests.site.baseline_site import X, Y, serve, site
from tests.worker.data.split_tasks import task_of

__all__ = ["site"]
ALL = np.arange(len(Y))


def finding(folder: Path, parts: Any) -> str:
    overlap = OverlapDetector(folder)  # as after a restart
    overlap.check("run", lambda salt: marks_of(task_of(*parts), salt))
    return overlap.finding


def split(rows: Any, x: Any = X, **how: Any) -> Any:
    return fl.ClientData(x[rows], Y[rows]).split(0.25, **how)


def test_moved_rows_are_counted_and_a_deleted_row_is_forgotten(tmp_path: Path) -> None:
    trained: set[float] = set()
    for first in (0, 1, 1, 5):
        train, test = split(ALL[first:])
        count = len(trained & {*test.x[:, 0]})
        found = finding(tmp_path, (train, test))
        assert f"trained on {count} of" in found if first else not found
        trained |= {*train.x[:, 0]}
        kept = json.loads((tmp_path / "run.json").read_text())
        assert len(kept["trained"] + kept["untouched"]) == len(ALL) - first
    OverlapDetector(tmp_path).forget_examples()
    assert (tmp_path / "run.json").stat().st_size < 400
    assert finding(tmp_path, split(ALL[5:])) == found


@pytest.mark.parametrize("has_groups", [True, False])
@pytest.mark.parametrize("columns", [2, 8])
def test_equal_rows_of_other_patients_are_no_alarm(
    has_groups: bool, columns: int, tmp_path: Path
) -> None:
    for rows in (ALL[:300], ALL[::-1], ALL[50:]):
        parts = split(rows, X[:, :columns] > 0, groups=rows)
        assert not finding(tmp_path, parts if has_groups else [(p.x * 1, p.y * 1) for p in parts])


def test_a_corrected_unit_is_no_alarm_but_rescaled_and_copied_rows_are(tmp_path: Path) -> None:
    assert not finding(tmp_path, split(ALL))
    assert not finding(tmp_path, split(ALL, X * 88))
    assert "cannot tell" in finding(tmp_path, split(ALL[1:], X - X[1:].mean()))
    assert "on 50 of its 50" in finding(tmp_path / "b", [(X, Y), (X[:50], Y[:50])])


def test_such_results_are_not_shared_and_never_better(site: Path) -> None:
    np.savez(site / "patients.npz", x=np.r_[X, X[:12]], y=np.r_[Y, Y[:12]])
    sent = serve(site, {"evaluation": {}, "alone": {}})
    assert sent
    assert Evaluation.type not in [one.type for one in sent]
    report = (site / "run/report.txt").read_text()
    assert "do not count: in this run, the site has trained on 12 of" in report
    assert "better" not in report


def test_a_site_without_dataset_gets_no_advice_for_simulations(
    site: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = site / "risk.py"
    file.write_text(file.read_text().replace("dataset", "own_rows"))
    with caplog.at_level("INFO", "fluffle.site"):
        assert serve(site, {})
    line = "held-out and training examples are not compared: Risk has no dataset()"
    assert line in caplog.messages
