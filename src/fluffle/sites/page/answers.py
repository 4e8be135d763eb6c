"""What the site's page may ask, and the answers. Each one reads the site's folder anew."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, Field

from fluffle.base.errors import UserError, printable
from fluffle.schemas.studies import MAX_USES, Sha256
from fluffle.sites.activity import activity_in
from fluffle.sites.decisions import SiteStudy, find_study, studies_of
from fluffle.sites.folder import SiteFolder
from fluffle.sites.review import COLUMNS, column_cells, visible
from fluffle.worker.site.contribution import shown
from fluffle.worker.site.kept_model import MODELS, stored_report


class Question(BaseModel, extra="forbid"):
    """A request about the study with exactly the hash that the page has shown."""

    action: Literal["show", "fit", "approve", "reject", "withdraw"]
    sha256: Sha256
    federation: str
    data: str = ""
    mapping: str = ""
    trainings: int | None = Field(None, ge=0, le=MAX_USES)
    person: str = ""
    reason: str = ""


def overview(folder: Path) -> dict[str, Any]:
    """Returns the site's state, and its studies: first those that wait. Raises: UserError."""
    site = SiteFolder.read(folder)
    studies = sorted(studies_of(site), key=lambda one: one.kept.state == "waiting")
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
                "state": one.kept.state,
                "purpose": printable(one.kept.study.purpose, 100),
            }
            for one in reversed(studies)
        ],
    }


def answer(folder: Path, question: Question) -> dict[str, Any]:
    """Does what the page asks. Raises: UserError."""
    study = find_study(SiteFolder.read(folder), question.sha256, question.federation)
    if question.action == "show":
        return _shown(study)
    if question.action == "fit":
        fit = study.fit(*_paths(question))
        columns = [{"fits": one.fits, "text": visible(one.text)} for one in fit.columns]
        return {"lines": [*map(visible, [fit.verdict, *fit.notes])], "columns": columns}
    if not question.person.strip():
        raise UserError("Enter your name. The audit log records who has decided.")
    if question.action == "approve":
        lines = study.approve(*_paths(question), question.trainings, None, question.person)
    else:
        decide = study.reject if question.action == "reject" else study.withdraw
        lines = decide(question.reason, question.person)
    return {"lines": lines}


def _paths(question: Question) -> tuple[Path, Path | None]:
    if not question.data:
        raise UserError("Enter the place of the data on the site's machine.")
    mapping = Path(question.mapping).expanduser() if question.mapping else None
    return Path(question.data).expanduser(), mapping


def _shown(study: SiteStudy) -> dict[str, Any]:
    kept = study.kept
    review = study.review()
    review.parts.pop(COLUMNS, None)  # the page has a table for them
    return {
        "state": kept.state,
        "review": asdict(review),
        "columns": [[*map(visible, column_cells(one))] for one in kept.study.columns],
        "data": (kept.decision and kept.decision.data) or study.site.data,
        "trainings": kept.asked,
        "report": asdict(study.report()),
        "is_intact": not study.outflow.damage,
        "results": [*_results(study)],
    }


def _results(study: SiteStudy) -> Iterator[dict[str, Any]]:
    """Yields the result of each run whose model the site has stored, the newest first."""
    for run_id in reversed(study.outflow.studies[study.kept.sha256].runs):
        folder = study.stored.records.absolute() / MODELS / run_id
        with suppress(OSError, ValueError):
            yield _result(folder)


def _result(folder: Path) -> dict[str, Any]:
    report, comparison = stored_report(folder)
    notes = [f"The model is {folder / report['file']}."]
    if overlap := report.get("overlap"):
        notes.append(f"These results do not count: {overlap}.")
    if comparison is not None:
        rows = comparison.rows()
    else:
        metrics = {name: value for name, value in report["metrics"].items() if value is not None}
        rows = [("", "federated"), *((name, shown(name, value)) for name, value in metrics.items())]
        notes.append("With [alone] in its policy, the site also trains alone, and compares both.")
    title = f"Run {report['run_id']}, version {report['version']}, on this site's held-out examples"
    return {"title": title, "rows": rows, "notes": notes}
