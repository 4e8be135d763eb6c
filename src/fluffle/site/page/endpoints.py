"""What the site's page may ask, and the answers. Each one reads the site's folder anew."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, Field

from fluffle.base.errors import UserError, printable
from fluffle.schemas.study.proposals import MAX_USES, Sha256
from fluffle.schemas.tables.columns import has_files
from fluffle.site.page.activity_file import activity_in
from fluffle.site.page.results import SiteRunResults
from fluffle.site.setup.folder import SiteFolder
from fluffle.site.studies import review as parts
from fluffle.site.studies.approval import (
    BEFORE_RELEASE,
    OFFER,
    Inputs,
    SiteStudy,
    find_study,
    studies_of,
)
from fluffle.site.studies.proposal_diff import CHANGED_FILES, CHANGES
from fluffle.site.studies.review import column_cells, escape_unprintable
from fluffle.site.studies.withheld_errors import WithheldErrors
from fluffle.tabular.json import as_json_object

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

    action: Literal["show", "fit", "approve", "reject", "withdraw", "release"]
    sha256: Sha256
    federation: str
    data: str = ""
    mapping: str = ""
    trainings: int | None = Field(None, ge=0, le=MAX_USES)
    evaluations: int | None = Field(None, ge=0, le=MAX_USES)
    #: As in ``Inputs``.
    like: str = ""
    #: For an approval: the time of the last decision that the page has shown; 0 if there was none.
    decided_at: float | None = None
    #: The id of the error to release.
    error: str = ""
    person: str = ""
    reason: str = ""


def overview(folder: Path) -> dict[str, Any]:
    """Returns the site's state, and its studies: first those that wait."""
    site = SiteFolder.read(folder)
    studies = sorted(
        studies_of(site), key=lambda one: (not one.kept.is_retracted, one.kept.state == "waiting")
    )
    approved = [one for one in studies if one.kept.approval]
    return {
        "name": site.name,
        "federations": [
            {"name": name, **activity_in(site.records(name))._asdict()} for name in site.federations
        ],
        "studies": [
            {
                "sha256": one.kept.sha256,
                "federation": one.federation,
                "name": one.kept.study.name,
                "state": one.kept.shown_state,
                "approved_versions": [
                    other.kept.sha256
                    for other in approved
                    if other.federation == one.federation
                    and other.kept.study.name == one.kept.study.name
                ],
                "only_validates": one.kept.only_validates,
                "error_count": len(WithheldErrors(one.stored).of(one.kept.sha256)),
                "purpose": printable(one.kept.study.purpose, 100),
            }
            for one in reversed(studies)
        ],
    }


def answer(folder: Path, question: Question) -> dict[str, Any]:
    """Does what the page asks."""
    study = find_study(SiteFolder.read(folder), question.sha256, question.federation)
    if question.action == "show":
        return _shown(study)
    if question.action == "fit":
        with _inputs(question) as inputs:
            return _checked(study, inputs)
    if not question.person.strip():
        raise UserError("Enter your name. The audit log records who has decided.")
    if question.action == "approve":
        if question.decided_at not in (None, _decided_at(study)):
            raise UserError("Somebody has decided about this study meanwhile. Read it again.")
        with _inputs(question) as inputs:
            lines = study.approve(inputs, question.trainings, question.evaluations, question.person)
    elif question.action == "release":
        lines = study.release(question.error, question.person)
    else:
        decide = study.reject if question.action == "reject" else study.withdraw
        lines = decide(question.reason, question.person)
    return {"lines": lines}


def _decided_at(study: SiteStudy) -> float:
    return study.kept.decision.decided_at if study.kept.decision else 0.0


@contextmanager
def _inputs(question: Question) -> Iterator[Inputs]:
    """Inside this context, other requests can see how far the check of these data is."""

    def note(done: int, total: int) -> None:
        _checks[question.sha256] = (
            f"The check has read the files of {done:,} of {total:,} examples."
        )

    if not question.data:
        raise UserError("Enter the place of the data on the site's machine.")
    mapping = Path(question.mapping).expanduser() if question.mapping else None
    try:
        yield Inputs(Path(question.data).expanduser(), mapping, question.like, note)
    finally:
        _checks.pop(question.sha256, None)


def _checked(study: SiteStudy, inputs: Inputs) -> dict[str, Any]:
    fit = study.fit(inputs)
    slices = []
    if has_files(study.kept.study.columns):
        from fluffle.worker.files.scans.previews import slices_of

        slices = [
            {"caption": escape_unprintable(text), "source": png} for text, png in slices_of(fit)
        ]
    return {
        "lines": [*map(escape_unprintable, [fit.verdict, *fit.notes])],
        "columns": [
            {"fits": one.fits, "text": escape_unprintable(one.text)} for one in fit.columns
        ],
        "faults": [escape_unprintable(fault) for one in fit.columns for fault in one.faults],
        "slices": slices,
    }


def _last_approval(study: SiteStudy) -> dict[str, str] | None:
    """Returns what the form starts from."""
    if (last := study.last_approval) is None:
        return None
    copy = f"a copy of {last.mapping_file}" if last.mapping_file else "a copy of its file"
    mapping = f"as last approved: {copy if last.mapping else 'none'}"
    changed = study.changed_mapping(last)
    note = f"{changed} differs from the approved mapping. To use it, enter it as the mapping."
    return {"data": last.data, "mapping": mapping, "note": note if changed else ""}


def _shown(study: SiteStudy) -> dict[str, Any]:
    kept = study.kept
    review = study.review()
    review.parts.pop(parts.COLUMNS, None)  # the page has a table for them
    review.facts.pop("errors", None)  # and a tab for these
    offer = None
    if study.earlier and (approval := study.earlier.approval):
        offer = {"like": approval.study, "data": approval.data, "text": review.parts.pop(OFFER)[0]}
    last = _last_approval(study)
    trainings, evaluations = study.amounts()
    results = SiteRunResults(study)
    return {
        "state": kept.shown_state,
        "decided_at": _decided_at(study),
        "first": [heading for heading in review.parts if heading.startswith(_FIRST)],
        "isolation": f"{review.parts[parts.ISOLATION][0]} {study.sandbox_note}".rstrip(),
        "packages_note": study.packages_note,
        "budget_note": study.budget_note,
        "last": last,
        "offer": None if last else offer,
        "has_files": has_files(kept.study.columns),
        "progress": _checks.get(kept.sha256, ""),
        "review": asdict(review),
        "columns": [[*map(escape_unprintable, column_cells(one))] for one in kept.study.columns],
        "data": last["data"] if last else study.site.data,
        "trainings": trainings,
        "evaluations": evaluations,
        "report": asdict(study.report()),
        "is_intact": not study.disclosures.damage,
        "results": [*map(as_json_object, results.by_run())],
        "summaries": [*map(as_json_object, results.summaries())],
        "errors": [one._asdict() for one in study.errors()],
        "before_release": BEFORE_RELEASE,
    }
