"""What the table of patients contains for people and for programs, and its caption."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import NamedTuple

from fluffle.base.errors import printable
from fluffle.organiser.patient_table.answers import sites_of, stored_answers
from fluffle.organiser.patient_table.pooling import column_of, count_of, moments_of
from fluffle.organiser.study_table.model_selection import ChosenSettings
from fluffle.schemas.metadata.table_encoding import ColumnSummary
from fluffle.schemas.study.patient_table import PatientSummary
from fluffle.schemas.tables.columns import DeclaredColumn, group_of
from fluffle.site.training_process.patient_rows import described
from fluffle.tabular.rows import Row
from fluffle.tabular.table import PrintedCell, PrintedColumn, PrintedTable
from fluffle.worker.data.description_diff import outliers

#: From this share on, missing values are printed in bold, and the caption names them.
_MANY_MISSING = 0.1


class _Group(NamedTuple):
    """One site, or the training sites together."""

    name: str
    has_trained: bool
    sites: Sequence[PatientSummary]
    kind: str = "site"


@dataclass(frozen=True)
class _Figure:
    """One cell. A count is between ``count_low`` and ``count_high``, among ``of_rows``."""

    figure: str
    column: str | None = None
    category: str | None = None
    unit: str | None = None
    count_low: int | None = None
    count_high: int | None = None
    of_rows: int | None = None
    mean: float | None = None
    deviation: float | None = None

    @property
    def is_often_missing(self) -> bool:
        share = (self.count_low or 0) / (self.of_rows or 1)
        return self.figure == "missing" and share >= _MANY_MISSING

    @property
    def label(self) -> str:
        if self.figure == "mean":
            return f"{self.column} ({self.unit})" if self.unit else str(self.column)
        if self.figure == "category":
            return f"{self.column}: {self.category}"
        return f"{self.column} missing" if self.column else self.figure

    def text(self, places: int) -> str:
        low, high = self.count_low, self.count_high
        if self.mean is not None:
            return f"{self.mean:z,.{places}f} ± {self.deviation:,.{places}f}"
        if low is None or high is None:
            return "–" if low is None else f"≥ {low:,}"
        count = f"{low:,}" if low == high else f"{low:,}–{high:,}"
        if not (self.of_rows and high):
            return count
        shares = dict.fromkeys(f"{100 * one / self.of_rows:.0f}" for one in (low, high))
        return f"{count} ({'–'.join(shares)})"


class PatientTable:
    """The stored answers of a study's sites."""

    def __init__(self, choice: ChosenSettings) -> None:
        first, experiment = choice.versions[0], choice.experiment
        self.name = f"patients{choice.suffix}"
        self._columns = experiment.task.columns or ()
        remedy = "--broker" if experiment.residents else "--again"
        unasked = f"no answer is stored. Run fluffle study table with {remedy}"
        self._answers = {**dict.fromkeys(sites_of(first), unasked), **stored_answers(first)}
        trainers = self._answers.keys() - {*experiment.validators}
        if experiment.residents:
            trainers &= {site for version in choice.versions for site in version.trainers}
        groups = [
            _Group(site, site in trainers, [one])
            for site, one in self._answers.items()
            if isinstance(one, PatientSummary)
        ]
        if len(pooled := [one.sites[0] for one in groups if one.has_trained]) > 1:
            some = "" if len(pooled) == len(trainers) else f"{len(pooled)} of {len(trainers)} "
            groups.append(_Group(f"{some}together", True, pooled, "together"))
        groups.sort(key=lambda group: not group.has_trained)
        self._figures = [(one, [*_figures(one.sites, described(self._columns))]) for one in groups]

    @property
    def gaps(self) -> str:
        """Why the table or parts of it are missing, or ""."""
        if not self._columns:
            return "There is no table of patients, because the experiment has no task.columns."
        reasons = " ".join(self._reasons())
        return reasons if self._figures else f"There is no table of patients. {reasons}"

    def differences(self) -> Iterator[str]:
        """Yields a sentence for each column of numbers that differs at a site, as by its unit."""
        sites = [group for group, _ in self._figures if group.kind == "site"]
        for name in (column.name for column in self._columns if column.range):
            summaries = {
                f"“{site.name}”": ColumnSummary(
                    count=count.low, mean=moments[0], deviation=float(f"{moments[1]:.3g}")
                )
                for site in sites
                if (count := count_of(site.sites, name, 0))
                and (moments := moments_of(site.sites, name))
            }
            yield from map(str, outliers(name, summaries))

    def rows(self) -> list[Row]:
        """Returns a row for each cell."""
        return [
            {"site": group.name, "kind": group.kind, "trained": group.has_trained, **asdict(one)}
            for group, figures in self._figures
            for one in figures
        ]

    def printed(self) -> list[PrintedTable]:
        """Returns the table for people, if there is one."""
        if not self._figures:
            return []
        optional = {one.name for one in self._columns if one.may_be_empty}
        lines = [
            line
            for line in zip(*(figures for _, figures in self._figures), strict=True)
            if line[0].figure != "missing" or line[0].column in optional
        ]
        columns = [PrintedColumn("characteristic", ["trained", *(one[0].label for one in lines)])]
        for at, (group, _) in enumerate(self._figures):
            cells = [
                PrintedCell(line[at].text(_places(line)), is_best=line[at].is_often_missing)
                for line in lines
            ]
            trained = PrintedCell("yes" if group.has_trained else "no")
            columns.append(PrintedColumn(group.name, [trained, *cells], is_number=True))
        return [PrintedTable(columns, " ".join(self._caption()), label=self.name)]

    def _caption(self) -> Iterator[str]:
        yield "The patients: mean ± standard deviation, or rows (% of all rows)."
        yield from self.differences()
        for group, figures in self._figures:
            often = [
                f"{one.column} in {one.text(0).removesuffix(')')} %)"
                for one in figures
                if one.is_often_missing
            ]
            if often and group.kind == "site":
                yield f"“{group.name}” lacks {', '.join(often)} of its rows."
        yield from (f"The outcome is {one.name}." for one in self._columns if one.role == "target")
        if meanings := [one for one in described(self._columns) if one.meaning]:
            yield f"Columns: {'; '.join(f'{one.name}, {one.meaning}' for one in meanings)}."
        if not group_of(self._columns):
            yield "No column names the patient, so each row counts as one."
        yield "Rows that lack a required value or have an implausible one are left out."
        yield (
            "Only the declared columns of the sites' files are known, so ask the sites for the "
            "numbers screened, and for dates and treatments that are not shown."
        )
        if any(one.count_low != one.count_high for _, own in self._figures for one in own):
            yield (
                "A range stands for a small count that a site withholds, or for one from which it "
                "would follow. A mean beside a range of missing values is approximate."
            )
        yield from self._reasons()

    def _reasons(self) -> Iterator[str]:
        reasons: dict[str, list[str]] = {}
        for site, answer in self._answers.items():
            if isinstance(answer, str):
                reasons.setdefault(answer, []).append(f"“{site}”")
                continue
            for column in described(self._columns):
                if why := column_of(answer, column.name).why:
                    reasons.setdefault(why, []).append(f"{column.name} at “{site}”")
        for why, names in reasons.items():
            yield f"Not shown: {', '.join(names)}, because {printable(why, 400)}."


def _figures(sites: Sequence[PatientSummary], columns: list[DeclaredColumn]) -> Iterator[_Figure]:
    patients, rows = sum(one.patients for one in sites), sum(one.rows for one in sites)
    yield _Figure("patients", count_low=patients, count_high=patients)
    yield _Figure("rows", count_low=rows, count_high=rows)
    # Few patients can have any number of rows.
    left_out = sum(1 if one.left_out == "few" else one.left_out for one in sites)
    is_exact = all(one.left_out != "few" for one in sites)
    yield _Figure("rows left out", count_low=left_out, count_high=left_out if is_exact else None)
    for column in columns:
        if column.range:
            mean, deviation = moments_of(sites, column.name) or (None, None)
            yield _Figure("mean", column.name, unit=column.unit, mean=mean, deviation=deviation)
        for place, word in enumerate([*(column.categories or ()), None], 1 if column.range else 0):
            low, high = count_of(sites, column.name, place) or (None, None)
            figure = "missing" if word is None else "category"
            yield _Figure(figure, column.name, word, count_low=low, count_high=high, of_rows=rows)


def _places(line: Sequence[_Figure]) -> int:
    """Returns the decimal places that show two digits of each deviation, or of a constant."""
    sizes = [one.deviation or abs(one.mean or 0) for one in line]
    return min(12, max(0, 1 - math.floor(math.log10(min(filter(None, sizes), default=1)))))
