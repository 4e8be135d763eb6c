"""``fluffle rollback``: starts again from an older version of a run."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fluffle.base.errors import UserError

if TYPE_CHECKING:
    from fluffle.aggregator.ledger.reader import LedgerReader

#: The largest number of versions that an error lists.
_LISTED = 30


def rollback(
    folder: Path,
    out: Annotated[Path, typer.Option()],
    before_site: Annotated[list[str] | None, typer.Option(metavar="NAME")] = None,
    version: Annotated[int | None, typer.Option(min=0)] = None,
) -> None:
    """Start again from before a site's first update, or from another older version.

    The command makes the folder of a new run, and changes nothing in the old run. An aggregator
    with the same --out leads the new run.

    out: The folder of the new run.
    before_site: Use the newest stored version that has no update of this site. You can repeat this
        option.
    version: Use this version.
    """
    from fluffle.aggregator.ledger.rollback import origin_of, prepare_rollback
    from fluffle.aggregator.ledger.view import open_ledger

    sites = before_site or []
    if bool(sites) == (version is not None):
        raise UserError("Give either --before-site NAME or --version NUMBER.")
    with open_ledger(folder) as ledger:
        chosen = _before(ledger, sites) if version is None else _stored(ledger, version)
        prepare_rollback(ledger, chosen, sites, out)
        newest = ledger.latest_version()
    typer.echo(f"{out} begins with version {chosen} of {folder}, whose newest version is {newest}.")
    if sites and (earlier := origin_of(folder)):
        typer.echo(
            f"{folder} itself began with version {earlier.version} of run {earlier.run_id}. If "
            "that version has updates that you do not want, roll back that run instead."
        )
    typer.echo(f"Stop the aggregator of {folder}, and start it with --out {out}")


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
