"""Names that mean something elsewhere: to a spreadsheet, to Matplotlib, to LaTeX, to Markdown."""

import csv
import warnings
from html import escape
from pathlib import Path

import pytest
from markdown_it import MarkdownIt
from matplotlib.lines import Line2D

import fluffle as fl
from fluffle.report.style import NotebookFigure, legend_above, save
from fluffle.sweeps import results
from tests.toy import write_toy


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


@pytest.mark.parametrize(
    ("name", "written"),
    [
        ("μ ≥ 0.1", r"$\mu$ $\geq$ 0.1"),
        ("[1] FedAvg", "{[}1] FedAvg"),
        ("*ours", "{*}ours"),
        ("L₂ café", "L$_2$ café"),
    ],
)
def test_latex_gets_only_what_it_can_print(name: str, written: str) -> None:
    table = str(results.write_rows([{"case": name, "seeds": 1, "loss": 1.0}], "latex", None))
    assert f"\n{written} & " in table


def test_characters_that_pdflatex_lacks_are_named(caplog: pytest.LogCaptureFixture) -> None:
    results.write_rows([{"case": "联邦", "seeds": 1, "loss": 1.0}], "latex", None)
    assert "pdfLaTeX cannot print 联邦" in caplog.text


@pytest.mark.parametrize(
    "name", ["*ours*", "<b>", "_a_ b_c", "[a](b)", "`a|b`", r"a\|b", "&amp;", "~~a~~", "x" * 60]
)
def test_markdown_prints_what_a_run_is_called(name: str) -> None:
    rows = [{"case": name, "seeds": 1, "loss": 1.0}]
    table = results.write_rows(rows, "markdown", None, caption=name)
    page = MarkdownIt().enable(["table", "strikethrough"]).render(str(table))
    assert f"<td>{escape(name)}</td>" in page
    assert f"<p>{escape(name)}</p>" in page


@pytest.mark.slow
def test_a_chinese_name_causes_no_warnings_of_matplotlib(tmp_path: Path) -> None:
    figure = NotebookFigure()
    figure.subplots()
    with warnings.catch_warnings(action="error"):
        # Matplotlib 3.8 uses old names of pyparsing. Python does not show this to users.
        warnings.filterwarnings("ignore", r"'\w+' deprecated - use '", DeprecationWarning)
        legend_above(figure, ["联邦平均"], [Line2D([], [])])
        assert ">联邦平均<" in save(figure, tmp_path, "legend")


def test_each_metric_and_each_case_keeps_its_value(tmp_path: Path) -> None:
    toy = write_toy(tmp_path)
    metrics = '"p<0.05": 1, "p>0.05": 2, "seed": 3, "loss_std": 4, "quorum": 5, "a!": 6, "a?": 7'
    code = tmp_path / "clouds.py"
    code.write_text(code.read_text().replace('{"loss": float(loss)', f'{{{metrics}, "loss": 1'))
    cases = {"FedAvg": {"quorum": 2}, "FedAvg*": {"quorum": 3}, "fedavg": {"quorum": 4}}
    for count in (1, 3):  # the further cases join a sweep that has the first one
        chosen = dict([*cases.items()][:count])
        sweep = fl.sweep(toy, chosen, out=tmp_path / "s", versions=2, progress=False)
    for rows in (sweep.rows(), results.rows_of([sweep.folder])):
        assert [(row["case"], row["aggregation.quorum"]) for row in rows] == [
            (name, settings["quorum"]) for name, settings in cases.items()
        ]
        names = ("p_lt_0.05", "p_gt_0.05", "metric_seed", "metric_loss_std", "quorum", "seed")
        assert [rows[0][name] for name in names] == [1, 2, 3, 4, 5, 42]
        assert sorted(value for name, value in rows[0].items() if name[:2] == "a_") == [6, 7]
