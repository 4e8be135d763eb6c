"""The commands of ``fluffle site`` with which a site's people decide about studies."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from fluffle.base.errors import UserError, printable
from fluffle.commands import options
from fluffle.commands.summary import print_json
from fluffle.sites.container import Container
from fluffle.sites.folder import AUDIT, POLICY, SiteFolder, write_file

if TYPE_CHECKING:
    from fluffle.sites.review import Review
    from fluffle.worker.site.studies import KeptStudy, Studies
    from fluffle.worker.site.usage import Usage

Folder = Annotated[Path, typer.Argument(help="The site's folder.")]
_HASH = "The study's hash, or at least its first 12 digits."
Hash = Annotated[str, typer.Argument(metavar="HASH", help=_HASH)]
Reason = Annotated[str, typer.Option(help="A text for the organiser.")]
Federation = Annotated[str, typer.Option(help="Only if several federations have the same study.")]
Amount = Annotated[int | None, typer.Option(min=0)]


def studies(
    folder: Folder,
    study: Annotated[str, typer.Argument(metavar="[HASH]", help=_HASH)] = "",
    json: options.OneObject = False,
    html: Annotated[Path | None, typer.Option(metavar="FILE")] = None,
    federation: Federation = "",
) -> None:
    """List the studies that the organiser has proposed. With a hash, show all that an approval
    covers, and what the organiser may still change. No code is executed.

    html: Write the study to this file, as a page to print and sign.
    """
    from fluffle.base.outputs import may_replace
    from fluffle.worker.tasks.same_task import SHORT

    if html is not None and (json or not study):
        raise UserError("--html writes one study. Give its hash, and leave out --json.")
    site = SiteFolder.read(folder)
    found = [_find(site, study, federation)] if study else _all(site, federation)
    if json:
        print_json({"studies": [_as_json(one) for one in found]})
    elif html is not None:
        may_replace(html, [".html"], "--html")
        write_file(html, _review_with_changes(site, found[0]).page())
        typer.echo(f"{html}: open it in a browser, and print it")
    elif study:
        typer.echo("\n".join(_review_with_changes(site, found[0]).lines()))
    elif not found:
        typer.echo("No study was proposed. Proposals arrive while fluffle site join runs.")
    else:
        width = max(len(one.kept.study.name) for one in found)
        usages = {name: _usage(site.records(name)) for name in {one.federation for one in found}}
        for name, _, kept in found:
            is_used_up = kept.decision and usages[name].objection(kept.decision, "trainings")
            state = "used up" if is_used_up else kept.state
            day = time.strftime("%Y-%m-%d", time.localtime(kept.received_at))
            about = f"{kept.study.name:{width}}  {printable(kept.study.purpose, 60)}"
            where = f"  (federation {name})" if len(site.federations) > 1 else ""
            typer.echo(f"{kept.sha256[:SHORT]}  {state:9}  {day}  {about}{where}")


def approve(
    folder: Folder,
    study: Hash,
    data: Annotated[Path, typer.Option()],
    trainings: Amount = None,
    evaluations: Amount = None,
    federation: Federation = "",
) -> None:
    """Allow exactly this study's code and settings to run on these data. A running site needs no
    restart. Read the study first: its code can do all that the site's user can do.

    data: The file or folder that the study's task reads as self.data_dir. For a site in a
        container: its path here or in the container.
    trainings: How many updates may leave from now on. Default: as many as the proposal asks for.
    evaluations: How many results on held-out examples may leave. Default: as many as trainings.
    """
    from fluffle.plugins.code_files import hashes_of
    from fluffle.sites.review import packages_note
    from fluffle.worker.site.policy import SitePolicy

    site = SiteFolder.read(folder)
    _, stored, kept = _find(site, study, federation)
    container = Container.of(site)
    if container is None and not data.exists():
        raise UserError(f"there is no data at {data}")
    place = container.inside(data) if container else str(data.absolute())
    sha256 = hashes_of(kept.study.code)[kept.study.task.partition(":")[0]]
    if objection := SitePolicy.read(folder / POLICY).objection_to_task(sha256):
        raise UserError(
            f"The {kept} cannot run, because {objection}. Add the hash to {folder / POLICY}, or "
            "remove [tasks] there."
        )
    trainings = kept.asked if trainings is None else trainings
    evaluations = trainings if evaluations is None else evaluations
    stored.decide(kept, "approved", data=place, trainings=trainings, evaluations=evaluations)
    amounts = ["any number of" if most is None else most for most in (trainings, evaluations)]
    typer.echo(
        f"approved the {kept}, on the data {place}{' in the container' if container else ''}, for "
        f"{amounts[0]} trainings and {amounts[1]} evaluations"
    )
    if note := packages_note(kept, in_container=container is not None):
        typer.echo(note)


def reject(folder: Folder, study: Hash, reason: Reason = "", federation: Federation = "") -> None:
    """Tell the organiser that this site does not take part in a proposed study."""
    _, stored, kept = _find(SiteFolder.read(folder), study, federation)
    stored.decide(kept, "rejected", reason=reason)
    typer.echo(f"rejected the {kept}")


def withdraw(folder: Folder, study: Hash, reason: Reason = "", federation: Federation = "") -> None:
    """Take back an approval. The site sends no further update for this study, not even the result
    of a training that has already begun.
    """
    _, stored, kept = _find(SiteFolder.read(folder), study, federation)
    stored.decide(kept, "withdrawn", reason=reason)
    typer.echo(f"withdrew the approval of the {kept}. Updates that were sent stay in the model.")


def with_study(site: SiteFolder, study: str, federation: str) -> tuple[SiteFolder, KeptStudy]:
    """Returns the site with the task and the data of an approved study, and this study. Raises:
    UserError.
    """
    _, stored, kept = _find(site, study, federation)
    task = stored.unpack(kept)
    assert kept.decision is not None
    data = kept.decision.data
    if (container := Container.of(site)) and container.outside(data).exists():
        data = str(container.outside(data))
    return replace(site, task=task, data=data), kept


def has_studies(site: SiteFolder) -> bool:
    """Returns whether a study was proposed to the site. Raises: UserError."""
    return bool(_all(site, ""))


class _Found(NamedTuple):
    federation: str
    stored: Studies
    kept: KeptStudy


def _all(site: SiteFolder, federation: str) -> list[_Found]:
    from fluffle.worker.site.studies import Studies

    if federation not in ("", *site.federations):
        raise UserError(f"--federation: choose one of {', '.join(site.federations)}")
    names = [federation] if federation else site.federations
    stores = {name: Studies(site.folder, site.records(name)) for name in names}
    return [_Found(name, one, kept) for name, one in stores.items() for kept in one.all()]


def _find(site: SiteFolder, digits: str, federation: str) -> _Found:
    """Returns the study whose hash begins with these digits. Raises: UserError."""
    from fluffle.worker.tasks.same_task import SHORT

    found = [one for one in _all(site, federation) if one.kept.sha256.startswith(digits)]
    if not found or len(digits) < SHORT:
        raise UserError(
            f"{printable(digits, 64)} is not the hash of a study at this site. Give at least "
            f"{SHORT} digits, as fluffle site studies {site.folder} shows them."
        )
    if len(found) > 1:
        raise UserError(
            f"Several studies have a hash that begins with {digits}. Give it all, and --federation."
        )
    return found[0]


def _review_with_changes(site: SiteFolder, found: _Found) -> Review:
    from fluffle.sites.changes import with_changes

    return with_changes(_review(site, found), found.kept, found.stored.all())


def _as_json(found: _Found) -> dict[str, object]:
    kept = found.kept
    amounts = {"trainings", "evaluations"}
    return {
        "sha256": kept.sha256,
        "state": kept.state,
        "federation": found.federation,
        "asked": kept.asked,
        "seed": kept.seed,
        "packages": kept.packages,
        **(kept.decision.model_dump(include=amounts) if kept.decision else dict.fromkeys(amounts)),
        **kept.study.model_dump(),
    }


def _review(site: SiteFolder, found: _Found) -> Review:
    from fluffle.sites.review import review
    from fluffle.worker.site.policy import SitePolicy

    policy = SitePolicy.read(site.folder / POLICY)
    usage = _usage(found.stored.records)
    in_container = Container.of(site) is not None
    return review(found.kept, site.name, found.federation, policy, usage, in_container)


def _usage(records: Path) -> Usage:
    from fluffle.worker.site import audit
    from fluffle.worker.site.usage import Usage

    usage = Usage()
    log = records / AUDIT
    for entry in audit.read(log) if log.exists() else ():
        usage.add(entry)
    return usage
