"""The Cox model of examples/survival, against a central fit by Newton's method."""

import csv
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from tests.docs import ROOT

pytestmark = pytest.mark.slow

EXAMPLE = ROOT / "examples/survival"


def central_fit(file: Path) -> Any:
    """Returns the coefficients of a model that is stratified by hospital, in the file's units."""
    rows = list(csv.DictReader(file.read_text().splitlines()))
    x = np.array([[row[name] for name in ("age", "creatinine", "treated")] for row in rows], float)
    days = np.array([row["days"] for row in rows], float)
    hospitals = np.array([row["hospital"] for row in rows])
    deaths = [place for place, row in enumerate(rows) if row["died"] == "1"]
    beta = np.zeros(3)
    for _ in range(8):
        score = np.zeros(3)
        information = np.zeros((3, 3))
        for death in deaths:
            at_risk = x[(hospitals == hospitals[death]) & (days >= days[death])]
            hazards = np.exp(at_risk @ beta)
            score += x[death] - np.average(at_risk, axis=0, weights=hazards)
            information += np.cov(at_risk.T, aweights=hazards, bias=True)
        beta += np.linalg.solve(information, score)
    return beta


@pytest.mark.usefixtures("no_warning")
def test_three_hospitals_reach_the_coefficients_of_a_central_fit(tmp_path: Path) -> None:
    data = tmp_path / "patients"
    subprocess.run([sys.executable, EXAMPLE / "make_data.py", data], check=True)
    run = fl.run(EXAMPLE / "cox.toml", data=data, out=tmp_path / "run", progress=False)
    central = central_fit(data / "train.csv") * [10, 0.25, 1]
    assert run.model["log_hazard_ratios"] == pytest.approx(central, abs=1e-3)
    federated, pooled, alone = fl.baselines(run)
    assert pooled["loss"] == pytest.approx(federated["loss"])
    assert alone["loss"] > federated["loss"]
