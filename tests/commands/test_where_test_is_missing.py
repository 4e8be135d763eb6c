"""Versions without a measurement on test examples: whoever looks for one is told where it is."""

from pathlib import Path

import pytest
from prometheus_client import generate_latest
from typer.testing import CliRunner

from fluffle.commands.app import app
from fluffle.monitor.prometheus import AggregatorMetrics, new_registry
from tests.runs import write_run

#: As with evaluation.test = "end", before the end.
DURING = {version: {"validation_accuracy": 0.5, "validation_loss": 1.0} for version in range(3)}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return write_run(tmp_path / "run", metrics=DURING)


def test_the_export_says_what_has_the_accuracy_of_all_versions(folder: Path) -> None:
    done = CliRunner().invoke(app, ["export", str(folder), "--format", "csv"])
    # stdout is the path alone, for scripts
    assert done.stdout == f"{folder / 'metrics.csv'}\n"
    assert "3 of 3 evaluated versions were measured only on validation examples" in done.stderr
    assert "validation_accuracy" in done.stderr


def test_prometheus_has_the_old_name_with_the_reason_and_the_new_one_with_the_value(
    folder: Path,
) -> None:
    registry = new_registry()
    AggregatorMetrics(registry, folder)
    lines = generate_latest(registry).decode().splitlines()
    (help_line,) = [line for line in lines if line.startswith("# HELP fluffle_accuracy_ratio ")]
    assert "fluffle_validation_accuracy_ratio has the newest evaluation" in help_line
    assert "fluffle_validation_accuracy_ratio 0.5" in lines
    assert not [line for line in lines if line.startswith("fluffle_accuracy_ratio")]
