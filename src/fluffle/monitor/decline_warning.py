"""Tells users that the last version is much worse than the best one, and where the best one is."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fluffle.aggregator.ledger.facts.quality_decline import LOWER_LOSS, Decline
from fluffle.base.command_lines import shell_command
from fluffle.worker.engines.model_files import saved_model


def decline_in(summary: Mapping[str, Any]) -> Decline | None:
    """Returns the decline that a run's summary names; None if there is none."""
    return Decline(**summary["decline"]) if summary.get("decline") else None


def decline_warning(decline: Decline | None, folder: Path) -> str | None:
    """Returns the warning for a decline; None if there is no decline."""
    if decline is None:
        return None
    if decline.cause.startswith(LOWER_LOSS):
        return str(decline)
    return f"{decline} The best model: {best_model(folder)}"


def best_model(folder: Path) -> str:
    """Returns the path of the best model's file, or the command that writes this file."""
    return str(
        saved_model(folder, best=True) or shell_command("export", folder, "--version", "best")
    )
