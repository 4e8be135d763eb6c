"""What the site's page may ask, and the answers. Each one reads the site's folder anew."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from itertools import chain, pairwise
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, Field

from fluffle.base.errors import UserError, describe, printable
from fluffle.schemas.study.proposals import MAX_USES, Sha256
from fluffle.schemas.tables.columns import has_files
from fluffle.site.page.activity_file import activity_in
from fluffle.site.page.results import results_of
from fluffle.site.setup.earlier import path_in
from fluffle.site.setup.folder import SITE, SiteFolder
from fluffle.site.studies import review as parts
from fluffle.site.studies.approval import (
    APPROVED_MAPPING,
    BEFORE_RELEASE,
    OFFER,
    WARNING,
    Inputs,
    SiteStudy,
    by_study,
    find_study,
    studies_of,
)
from fluffle.site.studies.mapping_text import mapping_lines
from fluffle.site.studies.named_paths import BadPath
from fluffle.site.studies.proposal_diff import CHANGED_FILES, CHANGES, changed_parts
from fluffle.site.studies.review import column_cells, escape_unprintable
from fluffle.site.studies.scope_text import limits_note
from fluffle.site.studies.site_state import SiteState
from fluffle.site.studies.store import Decision
from fluffle.site.studies.withheld_errors import WithheldErrors
from fluffle.worker.files.study_columns.mapping_file import MAPPING

#: How the headings begin that the page shows at once. It folds the others away.
_FIRST = (
    parts.PURPOSE,
    CHANGES,
    CHANGED_FILES,
    parts.NEEDS,
    parts.VARIES,
    parts.LEAVES,
    parts.AMOUNT,
    parts.PROTECTION,
    parts.ISOLATION,
)
#: How far each running check of files is, by the hash of its study.
_checks: dict[str, str] = {}


class Question(BaseModel, extra="forbid"):
    """A request about the study with exactly the hash that the page has shown."""

    action: Literal["paths", "fit", "approve", "reject", "withdraw", "release"]
    sha256: Sha256
    federation: str
    data: str = ""
    mapping: str = ""
    trainings: int | None = Field(None, ge=0, le=MAX_USES)
    evaluations: int | None = Field(None, ge=0, le=MAX_USES)
    #: As in ``Inputs``.
    like: str = ""
    without_mapping: bool = False
    #: For an approval: the time of the last decision that the page has shown; 0 if there was none.
    decided_at: float | None = None
    #: The id of the error to release.
    error: str = ""
    person: str = ""
    reason: str = ""


def page_state(folder: Path, sha256: str = "", federation: str = "") -> dict[str, Any]:
    """Returns all that the page shows: the site, its studies, and the details of the chosen one.

    The newest study comes first. Without a hash, the newest version that waits is chosen.
    """
    state = SiteState(SiteFolder.read(folder))
    site = state.site
    studies = by_study(studies_of(state))[::-1]
    studies.sort(key=lambda versions: all(one.kept.is_retracted for one in versions))
    versions = [one for of_study in studies for one in reversed(of_study)]
    by_key = {(one.kept.sha256, one.federation): one for one in versions}
    usual = [one for one in versions if one.state == "waiting"] or [*map(_leading, studies)]
    chosen = by_key.get((sha256, federation)) if sha256 else next(iter(usual), None)
    return {
        "name": site.name,
        "folder": escape_unprintable(str(folder.resolve())),
        "warning": _warning(state),
        "federations": [
            {"name": name, **activity_in(site.records(name))._asdict()} for name in site.federations
        ],
        "studies": [*map(_study_entry, studies)],
        "study": chosen and _entry(chosen) | _details_or_cause(chosen),
    }


def _warning(state: SiteState) -> str:
    try:
        return state.sandbox_warning
    except UserError as error:
        return f"Nothing leaves until the site's files are repaired: {describe(error)}"


def _leading(versions: list[SiteStudy]) -> SiteStudy:
    """Returns the version that stands for its study: if possible, the newest approved one."""
    newest_first = versions[::-1]
    approved = (one for one in newest_first if one.kept.approval)
    not_retracted = (one for one in newest_first if not one.kept.is_retracted)
    return next(chain(approved, not_retracted, newest_first))


def _study_entry(versions: list[SiteStudy]) -> dict[str, Any]:
    """Returns a study for the list, with its newest version first."""
    changes = [[], *(changed_parts(old.kept, new.kept) for old, new in pairwise(versions))]
    listed = [_entry(one) | {"changes": new} for one, new in zip(versions, changes, strict=True)]
    return _entry(_leading(versions)) | {"versions": listed[::-1]}


def _entry(study: SiteStudy) -> dict[str, Any]:
    kept = study.kept
    return {
        "sha256": kept.sha256,
        "federation": study.federation,
        "name": kept.study.name,
        "state": study.state,
        "date": kept.date,
        "has_run": study.has_run,
        "decided_at": _decided_at(study),
        "approved_versions": [one.sha256 for one in study.approved_versions],
        "only_validates": kept.only_validates,
        "error_count": len(WithheldErrors(study.stored).of(kept.sha256)),
        "purpose": printable(kept.study.purpose, 100),
    }


def _details_or_cause(study: SiteStudy) -> dict[str, Any]:
    try:
        return _details(study)
    except Exception as error:  # no error may hinder a withdrawal
        return {"cause": describe(error)}


def answer(folder: Path, question: Question) -> dict[str, Any]:
    """Does what the page asks."""

    def find() -> SiteStudy:
        return find_study(SiteState(SiteFolder.read(folder)), question.sha256, question.federation)

    study = find()
    if question.action == "paths":
        return {"bad_paths": _bad_paths(folder, study, question)}
    if question.action == "fit":
        with _inputs(folder, question) as inputs:
            return _checked(study, inputs)
    if not question.person.strip():
        raise UserError("Enter your name. The audit log records who has decided.")
    if question.action == "approve":
        if question.decided_at not in (None, _decided_at(study)):
            raise UserError("Somebody has decided about this study meanwhile. Read it again.")
        with _inputs(folder, question) as inputs:
            lines = study.approve(inputs, question.trainings, question.evaluations, question.person)
    elif question.action == "release":
        lines = study.release(question.error, question.person)
    else:
        decide = study.reject if question.action == "reject" else study.withdraw
        lines = decide(question.reason, question.person)
    warns = any(line.startswith(WARNING) for line in lines)
    return {"lines": lines, "warns": warns, "decided_at": _decided_at(find())}


def _decided_at(study: SiteStudy) -> float:
    return study.kept.decision.decided_at if study.kept.decision else 0.0


def _path(folder: Path, typed: str) -> Path | None:
    """A person in a browser does not know where the page was started, so a relative path begins in
    the site's folder. As in a shell, ~name stays as it is unless there is such a user.
    """
    with suppress(ValueError):  # the check of the path names a forbidden character
        typed = os.path.expanduser(typed)
    return Path(os.path.normpath(folder.resolve() / typed)) if typed else None


def _bad_paths(folder: Path, study: SiteStudy, question: Question) -> dict[str, str]:
    """Returns what is wrong with each typed path."""
    lines: dict[str, str] = {}
    data, mapping = (_path(folder, typed) for typed in (question.data, question.mapping))
    for inputs in (Inputs(data), Inputs(None, mapping)):
        try:
            study.check_paths(inputs)
        except BadPath as error:
            lines[error.named] = describe(error)
    return lines


@contextmanager
def _inputs(folder: Path, question: Question) -> Iterator[Inputs]:
    """Inside this context, other requests can see how far the check of these data is."""

    def note(done: int, total: int) -> None:
        _checks[question.sha256] = (
            f"The check has read the files of {done:,} of {total:,} examples."
        )

    if not question.data:
        raise BadPath("data", "Enter the place of the data on the site's machine.")
    data, mapping = (_path(folder, typed) for typed in (question.data, question.mapping))
    try:
        yield Inputs(data, mapping, question.like, note, question.without_mapping)
    finally:
        _checks.pop(question.sha256, None)


def _checked(study: SiteStudy, inputs: Inputs) -> dict[str, Any]:
    fit, shortage = study.check(inputs)
    slices = []
    if has_files(study.kept.study.columns):
        from fluffle.worker.files.scans.previews import slices_of

        slices = [
            {"caption": escape_unprintable(text), "source": png} for text, png in slices_of(fit)
        ]
    return {
        "lines": [*map(escape_unprintable, filter(None, [shortage, fit.verdict, *fit.notes]))],
        "tone": "bad" if fit.misfits else "warn" if shortage else "good",
        "columns": [
            {"fits": one.fits, "text": escape_unprintable(one.text)} for one in fit.columns
        ],
        "faults": [escape_unprintable(fault) for one in fit.columns for fault in one.faults],
        "slices": slices,
    }


def _earlier_approval(study: SiteStudy, approval: Decision) -> dict[str, Any]:
    """Returns the data and the mapping that the form can use again."""
    copy = f"a copy of {approval.mapping_file or 'its file'}" if approval.mapping else "none"
    change = study.changed_mapping(approval)
    return {
        "like": approval.study,
        "data": approval.data,
        "mapping": escape_unprintable(f"as last approved: {copy}"),
        "mapping_lines": mapping_lines(approval.mapping),
        "change": change
        and {"file": str(change.file.absolute()), "heading": change.heading, "lines": change.lines},
    }


def _usual_data(site: SiteFolder) -> str:
    """Returns the place of the data in ``site.toml``, so that the form finds the same ones."""
    with suppress(UserError, OSError):
        if site.data:
            return str(path_in(site.folder / SITE, "data", site.data).absolute())
    return site.data


def _details(study: SiteStudy) -> dict[str, Any]:
    kept = study.kept
    review = study.review()
    review.parts.pop(parts.COLUMNS, None)  # the page has a table for them
    review.facts.pop("errors", None)  # and a tab for these
    review.parts.pop(APPROVED_MAPPING, None)  # and the form shows these
    offered = review.parts.pop(OFFER, [""])[0]
    last = kept.last_approval
    earlier = last or study.offer
    has_mapping = os.path.exists(study.site.folder / MAPPING)
    isolation = review.parts[parts.ISOLATION][0]
    if review.warning:  # the page begins with it
        del review.parts[parts.ISOLATION]
    return {
        "first": [heading for heading in review.parts if heading.startswith(_FIRST)],
        "isolation": f"{isolation} {study.sandbox_note}".rstrip(),
        "packages_note": study.packages_note,
        "budget_note": study.budget_note,
        "limits_note": limits_note(kept),
        "earlier": earlier and _earlier_approval(study, earlier),
        "offer": "" if last else offered,
        "usual_mapping": f"{MAPPING} in the site's folder" if has_mapping else "",
        "has_files": has_files(kept.study.columns),
        "progress": _checks.get(kept.sha256, ""),
        "review": asdict(review),
        "columns": [[*map(escape_unprintable, column_cells(one))] for one in kept.study.columns],
        "data": last.data if last else _usual_data(study.site),
        **kept.amounts()._asdict(),
        "report": asdict(study.report()),
        "is_intact": not study.disclosures.damage,
        "results": results_of(study),
        "errors": [one._asdict() for one in study.errors()],
        "before_release": BEFORE_RELEASE,
    }
