"""Rows of a summary that say which model is a run's result, and where users get it."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fluffle.aggregator.ledger.facts.result import lost_best_warning
from fluffle.base.command_lines import shell_command
from fluffle.monitor.evaluation_warnings import missing_test_text
from fluffle.worker.engines.model_files import saved_model


def version_rows(last: int, result: int, evaluated: int | None) -> list[tuple[str, str]]:
    """Returns nothing if the metrics describe the result, and the result is the last version."""
    rows = [("result", f"version {result}, the best one")] if result != last else []
    if evaluated not in (None, result):
        rows.append(("metrics of", f"version {evaluated}, and not of the model, version {result}"))
    return rows


def result_rows(summary: Mapping[str, Any], folder: Path) -> list[tuple[str, str]]:
    """Returns the rows that come before the metrics."""
    rows = version_rows(
        summary["versions"], summary["result_version"], summary["evaluated_version"]
    )
    if summary["lacks_test"]:
        rows.append(("test results", missing_test_text(folder)))
    if summary["lost_best"] is not None:
        rows.append(("warning", lost_best_warning(summary["lost_best"])))
    return rows


def model_text(summary: Mapping[str, Any], folder: Path, is_saved: bool) -> str:
    """Returns the path of the model's file, or the command that writes it."""
    if summary["needs_client"]:
        return f"each client has its own: {shell_command('export', folder, '--client', 'NAME')}"
    return str((is_saved and saved_model(folder)) or shell_command("export", folder))
