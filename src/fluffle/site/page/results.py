"""The results of a study's runs at a site, as tables for its page."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from fluffle.schemas.study.allowed_variation import single_terms, term_or_default
from fluffle.schemas.tables.task_and_partition import VALIDATORS
from fluffle.site.measurements.contribution import format_metric
from fluffle.site.measurements.local_baseline import Comparison
from fluffle.site.service.model_store import MODELS, stored_report
from fluffle.site.studies.approval import SiteStudy
from fluffle.site.studies.review import escape_unprintable
from fluffle.site.studies.scope_text import words_for
from fluffle.tabular.table import PrintedTable


class SiteRunResults:
    """Reads the stored models' reports, and the assessments in the audit log."""

    def __init__(self, study: SiteStudy) -> None:
        self._logged = study.disclosures.studies[study.kept.sha256]
        # The audit log has a run's settings, but not all that its organiser has promised.
        unlogged = (VALIDATORS, "privacy.", "secure_aggregation.")
        self._keys = [key for key in study.kept.study.varies if not key.startswith(unlogged)]
        self._models = study.stored.records.absolute() / MODELS
        self._stored: dict[str, tuple[dict[str, Any], Comparison | None]] = {}
        for run_id in self._logged.runs:
            with suppress(OSError, ValueError):
                self._stored[run_id] = stored_report(self._models / run_id)

    def by_run(self) -> list[PrintedTable]:
        """Returns the result of each run whose model the site has stored, the newest first."""
        return [_result(self._models / run, *one) for run, one in reversed(self._stored.items())]

    def summaries(self) -> Iterator[PrintedTable]:
        """Yields a table of the assessments, and one of the runs if there are several."""
        if assessed := [
            {"run_id": one.run_id, "version": one.version, "metrics": one.findings.metrics}
            | {"held_out_examples": one.findings.examples}
            for one in self._logged.assessments
        ]:
            title = "The models that the organiser has chosen, measured at this site"
            yield self._table(assessed, title, ["These numbers have left."])
        if len(reports := [report for report, _ in self._stored.values()]) > 1:
            title = f"The last versions of {len(reports)} runs, on this site's held-out examples"
            notes = [
                f"The results of {one['run_id']} do not count: {one['overlap']}."
                for one in reports
                if one.get("overlap")
            ]
            yield self._table(reports, title, notes)

    def _table(
        self, reports: Sequence[Mapping[str, Any]], title: str, notes: Sequence[str]
    ) -> PrintedTable:
        names = [*dict.fromkeys(name for one in reports for name in one["metrics"])]
        heads = ["run", *map(words_for, self._keys), "version", "examples", *names]
        rows = []
        for one in reports:
            terms = single_terms(self._logged.runs.get(one["run_id"], {}))
            varied = [term_or_default(terms, key) or "–" for key in self._keys]
            counts = [str(one["version"]), str(one.get("held_out_examples") or "–")]
            values = {name: one["metrics"].get(name) for name in names}
            metrics = [
                "–" if value is None else format_metric(name, value)
                for name, value in values.items()
            ]
            rows.append(map(escape_unprintable, [one["run_id"], *varied, *counts, *metrics]))
        return PrintedTable.from_rows(map(escape_unprintable, heads), rows, title, notes)


def _result(folder: Path, report: Mapping[str, Any], comparison: Comparison | None) -> PrintedTable:
    notes = [f"The model is {folder / report['file']}."]
    if overlap := report.get("overlap"):
        notes.append(f"These results do not count: {overlap}.")
    if comparison is not None:
        heads, *rows = comparison.rows()
    else:
        metrics = {name: value for name, value in report["metrics"].items() if value is not None}
        heads = ("", "federated")
        rows = [(name, format_metric(name, value)) for name, value in metrics.items()]
        notes.append("With [alone] in its policy, the site also trains alone, and compares both.")
    title = f"Run {report['run_id']}, version {report['version']}, on this site's held-out examples"
    return PrintedTable.from_rows(heads, rows, title, notes)
