"""The summary and the exit code at the end of a run."""

import json
from typing import Any

import typer

from fluffle.base.errors import UserError

#: The exit code of a run that was stopped and can be resumed.
STOPPED = 130


def print_json(found: dict[str, Any]) -> None:
    """Print a summary or another result as one line on stdout."""
    typer.echo(json.dumps(found))


def exit_with_status(summary: dict[str, Any]) -> None:
    """Exit with code 0 after success, 2 after a failure, and 1 if ``aggregation.on_deadline =
    "abort"`` ended the run.
    """
    if summary["status"] == "failed":
        raise UserError(f"The run failed: {summary['detail']}")
    if summary["status"] == "aborted":
        raise typer.Exit(1)
