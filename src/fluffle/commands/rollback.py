"""``fluffle rollback``: starts again from an older version of a run."""

from __future__ import annotations

import time
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fluffle.base.durations import seconds_of
from fluffle.base.errors import UserError

if TYPE_CHECKING:
    from fluffle.aggregator.ledger.reader import LedgerReader

#: The largest number of versions that an error lists.
_LISTED = 30


def rollback(
    folder: Path,
    out: Annotated[Path | None, typer.Option()] = None,
    before: Annotated[str | None, typer.Option(metavar="TIME")] = None,
    before_site: Annotated[list[str] | None, typer.Option(metavar="NAME")] = None,
    version: Annotated[int | None, typer.Option(min=0)] = None,
) -> None:
    """List the versions that a run has kept, or start again from one of them.

    With --out, the command makes the folder of a new run, and changes nothing in the old run. An
    aggregator with the same --out leads the new run.

    out: The folder of the new run.
    before: Use the newest stored version from before this local time, such as "2027-03-01 14:30",
        or from so long ago, such as 2h.
    before_site: Use the newest stored version that has no update of this site. You can repeat this
        option.
    version: Use this version.
    """
    from fluffle.aggregator.ledger.rollback import origin_of, prepare_rollback
    from fluffle.aggregator.ledger.view import open_ledger

    sites = before_site or []
    targets = bool(sites) + (version is not None) + (before is not None)
    if targets != (out is not None):
        raise UserError(
            "Give --out FOLDER, and either --before TIME, --before-site NAME or --version NUMBER. "
            "Without any option, the command lists the versions."
        )
    with open_ledger(folder) as ledger:
        if out is None:
            _print_kept(ledger)
            return
        if before is not None:
            chosen = _at_time(ledger, before)
        else:
            chosen = _before(ledger, sites) if version is None else _stored(ledger, version)
        prepare_rollback(ledger, chosen, sites, out)
        newest = ledger.latest_version()
        is_endless = ledger.experiment.experiment.is_endless
    typer.echo(f"{out} begins with version {chosen} of {folder}, whose newest version is {newest}.")
    if sites and (earlier := origin_of(folder)):
        typer.echo(
            f"{folder} itself began with version {earlier.version} of run {earlier.run_id}. If "
            "that version has updates that you do not want, roll back that run instead."
        )
    typer.echo(f"Stop the aggregator of {folder}, and start it with --out {out}")
    if is_endless:
        typer.echo(
            "The sites keep their models if these fit their present rows better. To make them use "
            "this version, set experiment.hold = true."
        )


def _local(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at))


def _print_kept(ledger: LedgerReader) -> None:
    from rich.console import Console

    from fluffle.aggregator.ledger.facts.history import TRAIN, training_metrics
    from fluffle.aggregator.ledger.rollback import kept_times
    from fluffle.schemas.metrics.criterion import metric_text
    from fluffle.tabular.table import PrintedTable
    from fluffle.tabular.terminal import as_rich_table

    training = training_metrics(ledger)
    rows = []
    for version, at in kept_times(ledger).items():
        held_out = ledger.newest_evaluation(version)[0]
        losses = (
            held_out.get("loss", held_out.get("validation_loss")),
            training.get(version, {}).get(f"{TRAIN}loss"),
        )
        cells = ["–" if loss is None else metric_text("loss", loss) for loss in losses]
        rows.append([str(version), _local(at), *cells])
    heads = ["version", "made at", "held-out loss", "training loss"]
    console = Console(highlight=False)
    console.print(as_rich_table(PrintedTable.from_rows(heads, rows)))
    console.print("Each loss is that on the rows of its time.")


def _at_time(ledger: LedgerReader, text: str) -> int:
    """Returns the newest stored version that existed at this time."""
    from fluffle.aggregator.ledger.rollback import kept_times

    try:
        at = datetime.fromisoformat(text).timestamp()
    except ValueError, OverflowError:
        try:
            at = max(0.0, time.time() - seconds_of(text))
        except UserError:
            raise UserError(
                f'--before {text!r} is no time. Write one such as "2027-03-01 14:30", or how long '
                "ago it was, such as 2h."
            ) from None
    # The list shows whole seconds, and a time that is copied from it must choose its row.
    times = {version: made for version, made in kept_times(ledger).items() if int(made) <= at}
    if not times:
        raise UserError(
            f"{ledger.folder} has no version from before {_local(at)}. Without options, this "
            "command lists its versions."
        )
    typer.echo(f"Version {max(times)} was made at {_local(times[max(times)])}.")
    return max(times)


def _before(ledger: LedgerReader, sites: list[str]) -> int:
    """Returns the newest stored version without updates of these sites."""
    from fluffle.aggregator.ledger.rollback import first_version_of, kept_versions

    first, site = min((first_version_of(ledger, site), site) for site in sites)
    kept = kept_versions(ledger)
    clean = [version for version in kept if version < first]
    if not clean:
        raise UserError(
            f"The first update of {site} is in version {first}, and {ledger.folder} has no older "
            f"weights, only {_listed(kept)}. Roll back a backup of the run, or start a new run."
        )
    typer.echo(f"The first update of {site} is in version {first}.")
    return clean[-1]


def _stored(ledger: LedgerReader, version: int) -> int:
    """Returns the version. Raises: UserError if the run folder does not have its weights."""
    from fluffle.aggregator.ledger.rollback import kept_versions

    kept = kept_versions(ledger)
    if version not in kept:
        raise UserError(
            f"{ledger.folder} does not have the weights of version {version}. Choose one of "
            f"these versions: {_listed(kept)}."
        )
    return version


def _listed(versions: list[int]) -> str:
    more = ", …" if len(versions) > _LISTED else ""
    return (", ".join(map(str, versions[:_LISTED])) or "none") + more
