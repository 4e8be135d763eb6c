"""The commands of ``fluffle site`` with which a site's people decide about studies."""

from __future__ import annotations

import shlex
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fluffle.base.errors import UserError, printable, requires_extra
from fluffle.commands import options
from fluffle.commands.summary import print_json
from fluffle.site.setup.file_writing import write_file
from fluffle.site.setup.folder import POLICY, SiteFolder

if TYPE_CHECKING:
    from fluffle.site.studies.approval import Inputs, SiteStudy
    from fluffle.site.studies.store import StoredStudy
    from fluffle.site.training_process.protocol import TaskSource

Folder = Annotated[Path, typer.Argument(help="The site's folder.")]
_HASH = "The study's hash, or at least its first 12 digits."
Hash = Annotated[str, typer.Argument(metavar="HASH", help=_HASH)]
Reason = Annotated[str, typer.Option(help="A text for the organiser.")]
Federation = Annotated[str, typer.Option(help="Only if several federations have the same study.")]
Amount = Annotated[int | None, typer.Option(min=0)]
Person = Annotated[str, typer.Option(metavar="NAME", help="Who decides, for the audit log.")]
_MAPPING = "The site's own names, codes and units. Default: mapping.toml in the site's folder."
MappingFile = Annotated[Path | None, typer.Option(metavar="FILE", help=_MAPPING)]
_LIKE = "Use the data and the mapping of this study's approval, unless you name others."
Like = Annotated[str, typer.Option(metavar="HASH", help=_LIKE)]
_NO_MAPPING = "Use no mapping, even if an earlier approval or the site's folder has one."
NoMapping = Annotated[bool, typer.Option("--no-mapping", help=_NO_MAPPING)]


def page(
    folder: Folder,
    port: Annotated[int, typer.Option(min=0, max=65535)] = 8090,
    link: Annotated[bool, typer.Option("--link")] = False,
    address: str = "127.0.0.1",
) -> None:
    """Serve the site's page, on which people decide about studies and see what has left.

    Only this machine can open the page, and only with the printed link. A link works once.

    port: The port on this machine. 0: any free port.
    link: Only print the next link to the page that already runs on --port.
    address: The address to listen on. In a container, use 0.0.0.0 and publish the port on
        127.0.0.1.
    """
    with requires_extra("watch", "The page needs {}"):
        from fluffle.base.local_server import ADDRESS
        from fluffle.site.page.authentication import Access
        from fluffle.site.page.server import SiteServer

    site = SiteFolder.read(folder)
    if link and not port:
        raise UserError("--link needs the port on which the page runs. Name it with --port.")
    if link:
        typer.echo(Access(folder).link(f"http://{ADDRESS}:{port}"))
        return
    server = SiteServer(folder, port, address)
    typer.echo(f"Open the page of {site.name} at {server.link}")
    again = ["fluffle", "site", "page", str(folder), "--port", server.url.rpartition(":")[2]]
    typer.echo(f"The link works once. For the next one, run: {shlex.join(again)} --link")
    typer.echo("Whoever has this link can approve code. Ctrl-C stops the page, not the site.")
    signal.signal(signal.SIGTERM, lambda *_: server.end())
    server.serve()


def studies(
    folder: Folder,
    study: Annotated[str, typer.Argument(metavar="[HASH]", help=_HASH)] = "",
    json: options.OneObject = False,
    html: Annotated[Path | None, typer.Option(metavar="FILE")] = None,
    federation: Federation = "",
    data: Path | None = None,
    mapping: MappingFile = None,
    like: Like = "",
    no_mapping: NoMapping = False,
) -> None:
    """List the studies that the organiser has proposed. With a hash, show all that an approval
    covers, and what the organiser may still change. No code is executed.

    html: Write the study to this file, as a page to print and sign.
    data: Show instead whether this table, or this folder of scans, fits the study's columns. If
        not, the exit code is 2.
    """
    from fluffle.base.output_files import check_output_file
    from fluffle.site.studies.approval import Inputs

    if html is not None and (json or not study):
        raise UserError("--html writes one study. Give its hash, and leave out --json.")
    checks = data or mapping or like or no_mapping
    if checks and (json or html or not (study and (data or like))):
        raise UserError("To check a table, give a hash and --data, without --json and --html.")
    found = _chosen(folder, study, federation)
    if json:
        print_json({"studies": [_as_json(one) for one in found]})
    elif html is not None:
        check_output_file(html, [".html"], "--html")
        write_file(html, found[0].review().page())
        typer.echo(f"{html}: open it in a browser, and print it")
    elif data or like:
        _print_fit(found[0], Inputs(data, mapping, like, _show_progress, no_mapping))
    elif study:
        typer.echo("\n".join(found[0].review().lines()))
    elif not found:
        typer.echo("No study was proposed. Proposals arrive while fluffle site join runs.")
    else:
        _print_list(found)


def approve(
    folder: Folder,
    study: Hash,
    data: Path | None = None,
    trainings: Amount = None,
    evaluations: Amount = None,
    federation: Federation = "",
    mapping: MappingFile = None,
    by: Person = "",
    like: Like = "",
    no_mapping: NoMapping = False,
) -> None:
    """Allow exactly this study's code and settings to run on these data. A running site needs no
    restart. Read the study first: without the sandbox, its code can do all that the site's user
    can do. If the study was approved before, all that you do not name stays as it was then.

    data: The file or folder that the study's task reads as self.data_dir; with declared
        columns, the table's file or the folder of scans.
        For a site in a container: its path here or in the container.
    trainings: How many updates may leave from now on. Default: the limit that the site has set for
        any version of the study, or else as many as the proposal asks for.
        With 0, the site only validates, on all its examples.
    evaluations: How many results of measurements may leave. Default: the site's limit, or else as
        many as the proposal asks for; with another positive number of trainings, as many as these.
    """
    from fluffle.site.studies.approval import Inputs

    inputs = Inputs(data, mapping, like, _show_progress, no_mapping)
    lines = _find(folder, study, federation).approve(inputs, trainings, evaluations, by)
    typer.echo("\n".join(lines))


def reject(
    folder: Folder, study: Hash, reason: Reason = "", federation: Federation = "", by: Person = ""
) -> None:
    """Tell the organiser that this site refuses a proposal. Approved versions stay approved."""
    typer.echo("\n".join(_find(folder, study, federation).reject(reason, by)))


def withdraw(
    folder: Folder, study: Hash, reason: Reason = "", federation: Federation = "", by: Person = ""
) -> None:
    """Take back the approvals of all studies of this one's name. The site sends nothing more for
    them, not even the result of a training that has already begun.
    """
    typer.echo("\n".join(_find(folder, study, federation).withdraw(reason, by)))


def report(
    folder: Folder,
    study: Annotated[str, typer.Argument(metavar="[HASH]", help=_HASH)] = "",
    federation: Federation = "",
) -> None:
    """Show what has left the site for each study in all its versions, who has approved them, and
    whether the audit log is intact. If it is not, the exit code is 2.
    """
    from fluffle.site.studies.approval import by_study

    found = [versions[-1] for versions in by_study(_chosen(folder, study, federation))]
    pages = ["\n".join(one.report().lines()) for one in found]
    typer.echo("\n\n\n".join(pages) or "No study was proposed. See fluffle audit export.")
    for one in found:
        if one.disclosures.damage:
            raise UserError(one.disclosures.damage)


def account(
    folder: Folder, add: Annotated[Path | None, typer.Option(metavar="PATH")] = None
) -> None:
    """Show the epsilon that the site's patients have from DP-SGD, over all studies and federations.
    The command also copies all charges from the audit logs into account.jsonl.

    add: Also count the updates in this audit log or account file, or in all those in this folder,
        such as that of an earlier site with the same patients. No update counts twice.
    """
    from fluffle.site.policy.rules import SitePolicy
    from fluffle.site.studies.account_file import AccountFile
    from fluffle.site.studies.privacy_text import whole_account_lines
    from fluffle.worker.files.reading_summary import format_count

    file = AccountFile(SiteFolder.read(folder))
    if add is None:
        file.save()
    else:
        typer.echo(f"added {format_count(file.add(add), 'update')} from {add}")
    typer.echo("\n".join(whole_account_lines(SitePolicy.read(folder / POLICY), file)))


def errors(
    folder: Folder,
    study: Hash,
    release: Annotated[str, typer.Option(metavar="ID")] = "",
    federation: Federation = "",
    by: Person = "",
) -> None:
    """Show a study's newest errors. Their texts stay at the site, unless a person releases one.

    release: Send exactly the text with this id to the organiser, once. Read it first.
    """
    from fluffle.site.studies.approval import BEFORE_RELEASE

    found = _find(folder, study, federation)
    if release:
        typer.echo("\n".join(found.release(release, by)))
        return
    shown = found.errors()
    for one in shown:
        how = "" if one.is_released else f" To send it to the organiser, add --release {one.id}"
        typer.echo(f"{one.title}\n  {one.text}\n{one.state}{how}\n")
    typer.echo(BEFORE_RELEASE if shown else f"The site has kept no error of the {found.kept}.")


def approved_source(
    site: SiteFolder, study: str, federation: str
) -> tuple[TaskSource, StoredStudy]:
    """Returns a study's code and data, and this study. Raises: UserError unless it is approved."""
    from fluffle.site.studies.task_choice import study_source

    found = _find(site.folder, study, federation)
    data = found.here(found.kept.decision.data if found.kept.decision else "")
    return study_source(found.stored, found.kept, data), found.kept


def _find(folder: Path, digits: str, federation: str) -> SiteStudy:
    from fluffle.site.studies.approval import find_study
    from fluffle.site.studies.site_state import SiteState

    return find_study(SiteState(SiteFolder.read(folder)), digits, federation)


def _chosen(folder: Path, digits: str, federation: str) -> list[SiteStudy]:
    """Returns one study, or all without digits."""
    from fluffle.site.studies.approval import studies_of
    from fluffle.site.studies.site_state import SiteState

    if digits:
        return [_find(folder, digits, federation)]
    return studies_of(SiteState(SiteFolder.read(folder)), federation)


def _print_list(found: list[SiteStudy]) -> None:
    from fluffle.site.studies.approval import by_study
    from fluffle.worker.tasks.task_hash_check import SHORT

    width = max(len(one.kept.study.name) for one in found)
    for one in (one for versions in by_study(found) for one in versions):
        kept = one.kept
        about = f"{kept.study.name:{width}}  {printable(kept.study.purpose, 60)}"
        about += "  (only validates)" if kept.only_validates else ""
        about += "  (has run)" if one.has_run else ""
        where = f"  (federation {one.federation})" if len(one.site.federations) > 1 else ""
        typer.echo(f"{kept.sha256[:SHORT]}  {one.state:9}  {kept.date}  {about}{where}")


def _show_progress(done: int, total: int) -> None:
    """A terminal gets one line that changes, and a log a line for each hundred examples."""
    text = f"read the files of {done:,} of {total:,} examples"
    if sys.stderr.isatty():
        typer.echo(f"\r{text}", nl=done == total, err=True)
    elif done and not done % 100:
        typer.echo(text, err=True)


def _print_fit(found: SiteStudy, inputs: Inputs) -> None:
    from fluffle.site.studies.approval import WARNING
    from fluffle.site.studies.review import escape_unprintable

    fit, shortage = found.check(inputs)
    for fault in (fault for one in fit.columns for fault in one.faults):
        typer.echo(escape_unprintable(fault))
    width = max(len(one.column.name) for one in fit.columns)
    for one in fit.columns:
        typer.echo(
            escape_unprintable(
                f"{one.column.name:{width}}  {'ok' if one.fits else 'NO'}  {one.text}"
            )
        )
    typer.echo("\n".join(map(escape_unprintable, [*fit.notes, fit.verdict])))
    if shortage:
        typer.echo(WARNING + shortage)
    if fit.misfits:
        raise typer.Exit(2)


def _as_json(found: SiteStudy) -> dict[str, object]:
    from fluffle.schemas.study.allowed_variation import single_terms
    from fluffle.site.studies.proposal_diff import differences
    from fluffle.site.studies.protection_text import protection_lines
    from fluffle.site.studies.scope_text import role_of, varied_lines

    kept = found.kept
    study = kept.study.model_dump()
    for part in ("settings", "promises") if kept.study.varies else ():
        terms = single_terms(study[part])
        study[part] = {key: text for key, text in terms.items() if key not in kept.study.varies}
    earlier = next(iter(found.compared), None)
    amounts = {"trainings", "evaluations"}
    return {
        "sha256": kept.sha256,
        "state": kept.shown_state,
        "federation": found.federation,
        "asked": kept.asked,
        "seed": kept.seed,
        "packages": kept.packages,
        **(kept.decision.model_dump(include=amounts) if kept.decision else dict.fromkeys(amounts)),
        **study,
        "asked_evaluations": kept.asked_amounts.evaluations,
        "role": role_of(kept, found.site.name),
        "may_vary": [*varied_lines(kept)],
        "protection": [*protection_lines(kept.study)],
        "compared_with": earlier.sha256 if earlier else None,
        "changes": differences(earlier, kept, found.site.name) if earlier else None,
    }
