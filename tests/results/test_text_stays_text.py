"""Names that mean something elsewhere: to a spreadsheet, to Matplotlib, to LaTeX."""

from __future__ import annotations

import csv
from pathlib import Path

import pytest
from matplotlib.lines import Line2D

from fluffle.results.report.style import NotebookFigure, legend_above, save
from fluffle.sweeps import results


@pytest.mark.parametrize("name", ["=1+1", "@SUM(A1)", "+1", "-x"])
def test_no_cell_of_a_table_is_a_formula(tmp_path: Path, name: str) -> None:
    results.write_rows([{"run": name, "loss": -0.5, name: 1}], "csv", tmp_path / "runs.csv")
    with (tmp_path / "runs.csv").open(newline="") as file:
        head, row = csv.reader(file)
    assert (head[2], row) == (f"'{name}", [f"'{name}", "-0.5", "1"])


def test_a_legend_has_names_as_they_are(tmp_path: Path) -> None:
    figure = NotebookFigure()
    figure.subplots()
    names = ["_hidden", "__twice", "plain"]
    legend_above(figure, names, [Line2D([], []) for _ in names])
    drawn = save(figure, tmp_path, "legend")
    assert all(f">{name}<" in drawn for name in names)


def test_latex_prints_what_a_run_is_called() -> None:
    row = {"case": "<a>|b--c_d 'e''", "loss": 1.0}
    table = str(results.write_rows([row], "latex", None))
    assert r"\textless{}a\textgreater{}\textbar{}b-{}-c\_d 'e'{}'" in table
