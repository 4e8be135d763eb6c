"""``fluffle backup``: copies a run folder, even while its run is active."""

from pathlib import Path

import typer


def backup(folder: Path, to: Path) -> None:
    """Copy a run, even while its aggregator works. The command then checks the copy, as fluffle
    verify does.

    to: The new folder.
    """
    from fluffle.aggregator.ledger.corruption_checks import diagnose_damage
    from fluffle.results.backup import back_up

    with diagnose_damage(folder):
        version = back_up(folder, to)
    typer.echo(f"{to} contains the run up to version {version}")
