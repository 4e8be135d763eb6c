"""Reports for several files of tests: drawing all figures of a report takes seconds."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from fluffle.commands.app import app
from tests.runs import METRICS, write_run

BY_CLIENT = {
    **{"client_accuracy_worst": 0.25, "client_accuracy_p10": 0.5},
    "client_accuracy_std": 0.125,
}


@pytest.fixture(scope="session")
def report(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The page of two runs, as the command writes it: of one with everything that a run can have
    (private, under the virtual clock, evaluated by client), and of one under the real clock.
    """
    folder = tmp_path_factory.mktemp("reported")
    private = {"privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}}
    metrics = METRICS | {2: METRICS[2] | BY_CLIENT}
    runs = [
        write_run(folder / "<b>&$x_1$", clock="virtual", metrics=metrics, **private),
        write_run(folder / "_b"),
    ]
    words = ("report", *map(str, runs), "--target", "0.5", "--price", "72")
    result = CliRunner().invoke(app, words)
    page = folder / "report" / "report.html"
    assert (result.exit_code, result.output.strip()) == (0, str(page))
    return page
