"""The part of a report that shows a study's tables, and the figures beside them."""

from pathlib import Path

from markupsafe import Markup

from fluffle.organiser.patient_table.table import PatientTable
from fluffle.organiser.study_table.columns_and_caption import tables_of
from fluffle.organiser.study_table.model_selection import ChosenSettings
from fluffle.organiser.study_table.rows import StudyResult
from fluffle.report.study_figures import figures_of, save_study_figures
from fluffle.report.style import inline


class StudyPart:
    """What the report shows about one chosen model."""

    def __init__(self, choice: ChosenSettings) -> None:
        self._result = StudyResult(choice)
        self.figure_names = [*figures_of(self._result)]

    def draw(self, out: Path) -> dict[str, object]:
        """Save the figures. Returns what the page's template needs."""
        figures = save_study_figures(self._result, out)
        return {
            "patients": PatientTable(self._result.choice),
            "tables": tables_of(self._result),
            "figures": [(name, Markup(inline(svg, name))) for name, svg in figures],
        }
