"""The results of a study's runs at a site, as tables for its page."""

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
from fluffle.site.studies.logged_runs import LoggedRun
from fluffle.site.studies.review import escape_unprintable
from fluffle.site.studies.scope_text import words_for
from fluffle.site.studies.store import StoredStudy
from fluffle.tabular.json import as_json_object
from fluffle.tabular.table import PrintedTable
from fluffle.worker.files.reading_summary import format_count


def results_of(study: SiteStudy) -> list[dict[str, Any]]:
    """Returns the tables of each version that has any: first this one, then the newest.

    What the site has received stays, whatever it has decided about a version since.
    """
    found = []
    for kept in [study.kept, *reversed(study.other_versions)]:
        results = _VersionResults(study, kept)
        stored = results.of_stored_runs()
        is_series = len(stored) > 1  # a summary has them all
        shown = [*results.summaries(), *([] if is_series else stored), *results.of_other_runs()]
        if shown:
            found.append(
                {
                    "sha256": kept.sha256,
                    "state": kept.shown_state,
                    "date": kept.date,
                    "tables": [*map(as_json_object, shown)],
                    "folded": [*map(as_json_object, stored if is_series else [])],
                }
            )
    return found


class _VersionResults:
    """Reads the stored models' reports, and the results in the audit log."""

    def __init__(self, study: SiteStudy, kept: StoredStudy) -> None:
        self._logged = study.disclosures.of_version(kept.sha256)
        self._runs = self._logged.runs.joined
        # The audit log has a run's settings, but not all that its organiser has promised.
        unlogged = (VALIDATORS, "privacy.", "secure_aggregation.")
        self._keys = [key for key in kept.study.varies if not key.startswith(unlogged)]
        self._models = study.stored.records.absolute() / MODELS
        self._stored: dict[str, tuple[dict[str, Any], Comparison | None]] = {}
        for run_id in self._runs:
            with suppress(OSError, ValueError):
                self._stored[run_id] = stored_report(self._models / run_id)

    def of_stored_runs(self) -> list[PrintedTable]:
        """Returns the result of each run whose model the site has stored, the newest first."""
        return [_result(self._models / run, *one) for run, one in reversed(self._stored.items())]

    def of_other_runs(self) -> Iterator[PrintedTable]:
        """Yields the last figures of each run that has left no model, the newest first."""
        for run_id, run in reversed(self._runs.items()):
            if run_id not in self._stored and (run.updates or run.measured):
                yield _last_figures(run_id, run)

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
            terms = single_terms(self._runs.get(one["run_id"], LoggedRun()).settings)
            varied = [term_or_default(terms, key) or "–" for key in self._keys]
            counts = [str(one["version"]), str(one.get("held_out_examples") or "–")]
            values = {name: one["metrics"].get(name) for name in names}
            metrics = [
                "–" if value is None else format_metric(name, value)
                for name, value in values.items()
            ]
            rows.append(map(escape_unprintable, [one["run_id"], *varied, *counts, *metrics]))
        return PrintedTable.from_rows(map(escape_unprintable, heads), rows, title, notes)


def _last_figures(run_id: str, run: LoggedRun) -> PrintedTable:
    title = f"Run {run_id}"
    if sent := run.measured:
        title += f", version {sent.version}, on {_examples(sent.examples)}"
    elif sent := run.trained:
        title += f", the training of version {sent.version}, on this site's training examples"
    metrics = sent.metrics if sent else {}
    rows = [(name, format_metric(name, value)) for name, value in metrics.items()]
    notes = [
        f"The site has sent {format_count(run.updates, 'update')}.",
        "It has no model of this run. It stores one if a run ends while the study is approved.",
    ]
    return PrintedTable.from_rows(("", "last sent"), rows, title, notes)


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
    examples = _examples(report.get("held_out_examples"))
    title = f"Run {report['run_id']}, version {report['version']}, on {examples}"
    return PrintedTable.from_rows(heads, rows, title, notes)


def _examples(count: int | None) -> str:
    """A figure says little without the number of examples, which a task may not have told."""
    examples = format_count(count, "held-out example") if count else "held-out examples"
    return f"this site's {examples}"
