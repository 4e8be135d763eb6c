"""``fluffle report``: the numbers of known runs, in the tables and in what is drawn."""

import os
import re
import shutil
import subprocess
import sys
import xml.etree.ElementTree as ElementTree
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
import pytest
from click.testing import Result
from typer.testing import CliRunner

import fluffle as fl
from fluffle.aggregator.ledger.summary import summarise
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.commands.app import app
from fluffle.report import client_figures, figures, style, tables
from fluffle.report.costs import cost_at_version, target_of, version_at_target, worker_hours
from fluffle.report.curves import by_client, progress
from fluffle.report.entry_points import plot
from fluffle.report.interactive import INTERACTIVE
from fluffle.report.page import write_report
from fluffle.report.run_data import RunData, _labels, read_runs
from fluffle.report.style import RC, EmptyFigure, digits
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.tabular.table import PrintedCell
from tests.report.conftest import BY_CLIENT
from tests.runs import write_run
from tests.toy import write_toy

#: What every run has; only runs of their kind have the others.
SPECIAL = ("privacy", "accuracy-by-client", "by-site", "confusion")
ORDINARY = [picture for picture in figures.PICTURES if picture.name not in SPECIAL]

PRICED = {"cost": {"price_per_worker_hour": 3600.0, "currency": "EUR"}}
TARGET = {"experiment": {"target_accuracy": 0.5}}
PRIVATE = {"privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}}


def fluffle(*arguments: object) -> Result:
    return CliRunner().invoke(app, [str(argument) for argument in arguments])


@pytest.fixture
def real(tmp_path: Path) -> RunData:
    return read_runs([write_run(tmp_path / "real")])[0]


@pytest.fixture
def virtual(tmp_path: Path) -> RunData:
    folder = write_run(tmp_path / "virtual", clock="virtual", **PRICED, **TARGET)
    return read_runs([folder])[0]


# ---- what is read


def test_a_run_is_read_as_it_was_recorded(real: RunData) -> None:
    # What had been spent at each version: updates so far, and 1,100 bytes for each
    assert real.versions.made_s.tolist() == [1, 10, 20]
    assert real.versions.updates.tolist() == [0, 2, 5]
    assert real.versions.bytes.tolist() == [0, 2200, 5500]
    assert real.evaluations.of("accuracy").tolist() == [0.125, 0.5, 0.75]
    assert real.updates.staleness.tolist() == [0, 0, 1, 0, 1]
    assert real.updates.version.tolist() == [1, 1, 2, 2, 2]
    assert (real.dropouts, real.rejected, real.failures) == (
        *(1, {"late": 2, "too stale": 1}),
        {"no data": 1},
    )
    # Only the virtual clock writes who trained when
    assert real.turns is None


def test_a_private_run_has_a_report_where_nobody_can_count_its_epsilon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    # Given a machine without the library for it, as our images are
    monkeypatch.setitem(sys.modules, "dp_accounting", None)
    # Then all the rest is read, and what is missing is said
    (run,) = read_runs([write_run(tmp_path / "run", **PRIVATE)])
    assert run.versions.updates.tolist() == [0, 2, 5]
    assert not len(run.epsilon)
    assert "pip install 'fluffle[privacy]'" in caplog.text


def test_turns_are_joined_from_their_events(virtual: RunData) -> None:
    assert virtual.turns is not None
    assert virtual.turns.client.tolist() == list("0102034")
    assert virtual.turns.start_s.tolist() == [0, 1, 2, 3, 4, 5, 6]
    # Then the one that was still training ends with the run, at 20 s
    assert virtual.turns.end_s.tolist() == [2.5, 3.5, 4.5, 5.5, 6.5, 9, 20]
    assert virtual.turns.outcome.tolist() == ["arrived"] * 5 + ["lost", "open"]


def test_a_version_that_two_evaluators_measured_is_one_evaluation(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "run")
    ledger = Ledger(folder)
    ledger.query("INSERT INTO evaluations SELECT version, 'f', metrics, 9, 0, 99 FROM evaluations")
    ledger.close()
    assert read_runs([folder])[0].evaluations.version.tolist() == [0, 1, 2]


def test_a_run_under_the_virtual_clock_is_read_whole(tmp_path: Path) -> None:
    # Given a simulated run in which turns are lost
    run_folder = fl.run(
        write_toy(tmp_path),
        **{"assignment_deadline_s": 20.0, "dropout": 0.3, "out": tmp_path / "run"},
        **{"clock": "virtual", "progress": False},
    ).folder
    # When it is read
    (run,) = read_runs([run_folder])
    # Then its sums are the summary's, and its turns add up
    ledger = Ledger(run_folder)
    summary = summarise(ledger)
    ledger.close()
    assert run.virtual
    assert run.versions.updates[-1] == summary["updates_counted"] > 20
    assert run.evaluations.of("accuracy")[-1] == summary["accuracy"]
    assert run.turns is not None
    outcomes = dict(zip(*np.unique(run.turns.outcome, return_counts=True), strict=True))
    assert outcomes["lost"] > 0
    assert outcomes["arrived"] >= summary["updates_counted"]
    assert np.all(run.turns.end_s >= run.turns.start_s)
    # And every figure of such a run can be drawn
    for picture in ORDINARY:
        assert picture.draw([run]).axes


# ---- what it cost


def test_without_a_record_of_workers_each_counts_from_its_first_turn_to_its_last(
    real: RunData,
) -> None:
    # w1 is there from 10 - 4 = 6 s to 20 s, w2 from 10 - 8 = 2 s to 10 s
    assert (worker_hours(real) * 3600).tolist() == pytest.approx([0, 12, 22])


def test_under_the_virtual_clock_each_client_in_flight_has_a_worker(virtual: RunData) -> None:
    # Five clients, all in flight; an hour costs 3,600
    there = cost_at_version(virtual, 1)
    assert there.worker_hours * 3600 == pytest.approx(50)
    assert there.cost == pytest.approx(50)


def test_the_target_is_reached_when_its_version_was_made_not_when_it_was_measured(
    virtual: RunData,
) -> None:
    assert version_at_target(virtual, 0.5) == 1
    assert version_at_target(virtual, 0.76) is None
    assert cost_at_version(virtual, 1).time_s == 10
    assert target_of([virtual]) == 0.5


def test_the_table_to_the_target_compares_with_the_first_run(
    tmp_path: Path, virtual: RunData
) -> None:
    # Given a run that reaches the target a version later than the first, and one that never does
    later = {1: {"accuracy": 0.49}, 2: {"accuracy": 0.51}}
    never = {1: {"accuracy": 0.1}}
    folders = [
        write_run(tmp_path / "later", clock="virtual", metrics=later, **PRICED),
        write_run(tmp_path / "never", clock="virtual", metrics=never, **PRICED),
    ]
    rows = tables.to_target([virtual, *read_runs(folders)])
    # Then each measure says what it took, and how much more than the first
    assert rows["updates"][:2] == [PrintedCell("2"), PrintedCell("5", remark="2.5 ×")]
    assert rows["time"][:2] == [PrintedCell("10.0 s"), PrintedCell("20.0 s", remark="2.0 ×")]
    assert rows["sent"][:2] == [PrintedCell("2.20 kB"), PrintedCell("5.50 kB", remark="2.5 ×")]
    assert rows["cost"][:2] == [PrintedCell("50.0 EUR"), PrintedCell("100 EUR", remark="2.0 ×")]
    assert rows["time"][2] == PrintedCell("not reached, best 10.00%")


def test_virtual_seconds_are_not_compared_with_real_ones(real: RunData, virtual: RunData) -> None:
    rows = tables.to_target([virtual, real])
    assert rows["time"][1] == PrintedCell("10.0 s")
    assert rows["updates"][1] == PrintedCell("2", remark="1.0 ×")
    assert rows["cost"][1] == PrintedCell("–")


def test_numbers_have_three_digits() -> None:
    values = (0, 0.012345, 4.5, 99.96, 739.2, 12345)
    assert [digits(v) for v in values] == ["0", "0.0123", "4.50", "100", "739", "12,300"]


# ---- what is drawn


def test_progress_is_drawn_by_time_updates_bytes_and_cost(virtual: RunData) -> None:
    expected = {
        "time": [1, 10, 20],
        "updates": [0, 2, 5],
        "bytes": [0, 2.2, 5.5],  # kB
        "cost": [5, 50, 100],  # EUR
    }
    for by, x in expected.items():
        accuracy, loss = progress([virtual], by).axes
        assert accuracy.lines[0].get_xdata().tolist() == pytest.approx(x)
        assert accuracy.lines[0].get_ydata().tolist() == [12.5, 50, 75]
        assert loss.lines[0].get_ydata().tolist() == [2, 1, 0.5]
    assert progress([virtual], "cost").axes[-1].get_xlabel() == "cost (EUR)"
    assert progress([virtual], "time").axes[-1].get_xlabel() == "virtual time (s)"


def test_without_a_common_price_cost_is_worker_hours(real: RunData, virtual: RunData) -> None:
    axes = progress([real, virtual], "cost").axes[-1]
    assert axes.get_xlabel() == "worker-hours"
    assert axes.lines[1].get_xdata()[-1] == pytest.approx(100 / 3600)


def test_a_task_without_accuracy_has_its_loss_alone(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "run", metrics={1: {"loss": 1.0}, 2: {"loss": 0.5}})
    (axes,) = progress(read_runs([folder]), "updates").axes
    assert axes.get_ylabel() == "test loss"


def test_a_curve_of_what_was_measured_at_the_end_alone_is_of_validation_examples(
    tmp_path: Path,
) -> None:
    measured = {v: {"validation_accuracy": v / 4} for v in range(3)}
    measured[2]["accuracy"] = 0.6  # as a run does by default
    (axes,) = plot([write_run(tmp_path / "run", metrics=measured)], "accuracy", "time").axes
    assert axes.get_ylabel().startswith("validation accuracy")


def test_what_was_measured_once_is_a_point_or_in_the_table_and_no_empty_panel(
    tmp_path: Path,
) -> None:
    # Given two seeds that measured the test accuracy at their end only, at different times
    often = {v: {"validation_accuracy": v / 4} for v in range(3)}
    folders = []
    for seed, last in ((1, 1), (2, 2)):
        metrics = often | {last: often[last] | {"accuracy": 0.5 + seed / 10}}
        folders.append(write_run(tmp_path / f"{seed}", metrics=metrics, experiment={"seed": seed}))
    # Then the figure has the curve alone
    (axes,) = progress(read_runs(folders), "updates").axes
    assert axes.get_ylabel() == "validation accuracy (%)"
    # And without curves, the mean of both is a point
    for folder, seed in zip(folders, (1, 2), strict=True):
        once = {seed: {"accuracy": 0.5 + seed / 10}}
        folders[seed - 1] = write_run(folder / "once", metrics=once, experiment={"seed": seed})
    (axes,) = progress(read_runs(folders), "updates").axes
    assert axes.lines[0].get_ydata().tolist() == pytest.approx([65])
    assert axes.get_ylim()[1] <= 101


def test_a_legend_has_all_words_within_the_figure(real: RunData, virtual: RunData) -> None:
    # Given long names that differ in their last word
    runs = [replace(run, name=f"{'quite ' * 12}long {run.label}") for run in (real, virtual)]
    with mpl.rc_context(RC):
        figure = progress(runs, "updates")
        figure.draw_without_rendering()
        texts = figure.legends[0].get_texts()
        assert [text.get_text().split()[-1] for text in texts] == ["real", "virtual"]
        assert all(text.get_window_extent().x1 <= figure.bbox.x1 for text in texts)


def test_a_regression_is_shown_by_its_own_metrics(tmp_path: Path) -> None:
    # Given a run that measures errors and no accuracy
    measured = {
        1: {"loss": 4.0, "mean_absolute_error": 1.5},
        2: {"loss": 1.0, "mean_absolute_error": 0.5},
    }
    (run,) = read_runs([write_run(tmp_path / "run", metrics=measured)])
    # Then figure and table have the loss and these, and nothing claims an accuracy
    loss, error = progress([run], "updates").axes
    assert (loss.get_ylabel(), error.get_ylabel()) == ("test loss", "test mean absolute error")
    assert error.lines[0].get_ydata().tolist() == [1.5, 0.5]
    table = tables.facts([run])
    assert (table["test loss at the end"], table["test mean absolute error at the end"]) == (
        ["1"],
        ["0.5"],
    )
    assert not [name for name in table if "accuracy" in name]


def test_staleness_is_a_share_of_the_counted_updates(real: RunData) -> None:
    axes = figures.staleness([real]).axes[0]
    shares = axes.patches[0].get_data()
    assert shares.values.tolist() == pytest.approx([60, 40])
    assert shares.edges.tolist() == [-0.5, 0.5, 1.5]


def test_response_times_are_means_by_client_and_version_from_fast_to_slow(real: RunData) -> None:
    axes = client_figures.response_times([real]).axes[0]
    # Client 0 takes (4 + 2) / 2 on version 0 and 6 on version 1; client 1 takes 8, client 2 takes 9
    cells = axes.images[0].get_array()
    assert cells.filled(-1).tolist() == [[3, 6], [8, -1], [9, -1]]
    assert [label.get_text() for label in axes.get_yticklabels()] == ["0", "1", "2"]


def test_participation_shows_who_counts_more_often(real: RunData) -> None:
    # Given three updates of the fastest client, and one each of the others: 5/3 on average
    figure = client_figures.participation([real])
    (axes,) = figure.axes
    heights = [bar.get_height() for bar in axes.patches]
    assert heights == pytest.approx([9 / 5, 3 / 5, 3 / 5])
    # Between two groups, a bar would hide that of another run
    assert [bar.get_center()[0] for bar in axes.patches] == pytest.approx([1, 2, 3])
    (label,) = figure.legends[0].get_texts()
    assert label.get_text() == "real: 3 of 5 clients have a counted update"


def test_the_timeline_has_a_bar_for_each_turn(virtual: RunData) -> None:
    axes = client_figures.timeline([virtual]).axes[0]
    lanes = [label.get_text() for label in axes.get_yticklabels()]
    bars = {
        (lanes[round(bar.get_y() + bar.get_height() / 2)], bar.get_x())
        for bar in axes.patches
        if bar.get_width()
    }
    assert bars == {("0", 0), ("1", 1), ("0", 2), ("2", 3), ("0", 4), ("3", 5), ("4", 6)}
    assert lanes[-1] == "4"  # the slowest


def test_losses_are_counted_by_reason(virtual: RunData) -> None:
    axes = figures.losses([virtual]).axes[0]
    kinds = [label.get_text() for label in axes.get_yticklabels()]
    counts = [int(text.get_text()) for text in axes.texts]
    assert dict(zip(kinds, counts, strict=True)) == {
        **{"rejected: late": 2, "rejected: too stale": 1, "failed: no data": 1},
        **{"dropouts": 1, "lost by a simulated device": 1},
    }


def test_turns_that_took_no_time_are_not_drawn(virtual: RunData) -> None:
    assert virtual.turns is not None
    nothing = np.zeros(len(virtual.turns.end_s))
    instant = replace(virtual, turns=replace(virtual.turns, start_s=nothing, end_s=nothing))
    with pytest.raises(
        EmptyFigure, match=r"all turns took 0 s\. To simulate slow devices, set devices\.preset"
    ):
        client_figures.timeline([instant])
    assert len(client_figures.timeline([instant, virtual]).axes) == 1


def test_a_notebook_shows_a_plot_by_itself(real: RunData) -> None:
    formatters = pytest.importorskip("IPython.core.formatters")
    shown, _ = formatters.DisplayFormatter().format(plot([real.folder], None, "time"))
    assert shown["image/png"].startswith(b"\x89PNG")


def test_what_cannot_be_drawn_says_why(tmp_path: Path, real: RunData) -> None:
    with pytest.raises(EmptyFigure, match="writes only under the virtual clock"):
        client_figures.timeline([real])
    quiet = read_runs([write_run(tmp_path / "quiet", metrics={}, losses=False)])
    with pytest.raises(EmptyFigure, match="no dropout, no rejected message and no failure"):
        figures.losses(quiet)
    with pytest.raises(EmptyFigure, match=r"no evaluator .* has measured a version"):
        progress(quiet, "time")


def test_a_thousand_clients_share_the_rows_of_a_heat_map(tmp_path: Path) -> None:
    # Given more clients than rows, each with its own response time
    folder = write_run(tmp_path / "run", task={"clients": 1000})
    ledger = Ledger(folder)
    for client in range(1000):
        ledger.query(
            "INSERT INTO updates VALUES"
            " (?, 'counted', 2, 0, ?, ?, 0, 0, 1, 'w1', '{}', 1, ?, 1, 1, '{}')",
            *(f"many:{client}", f"c{client}", 100 + client, 1.0 + client),
        )
    ledger.close()
    cells = client_figures.response_times(read_runs([folder])).axes[0].images[0].get_array()
    # Then each row is the mean of some neighbours, from fast to slow
    assert cells.shape[0] == 80
    assert np.all(np.diff(cells[:, 0].compressed()) > 0)


# ---- how clients differ, and what is taken for what


def test_a_run_that_was_evaluated_by_client_shows_how_they_differ(tmp_path: Path) -> None:
    # Given two runs, one of them evaluated by client
    metrics = {1: {"accuracy": 0.75, **BY_CLIENT}}
    folders = [write_run(tmp_path / "fair", metrics=metrics), write_run(tmp_path / "plain")]
    figure = by_client(read_runs(folders))
    # Then there are panels for the worst tenth, the worst client and the deviation
    assert [axes.lines[0].get_ydata().tolist() for axes in figure.axes] == [[50], [25], [12.5]]


@pytest.mark.slow
def test_the_page_says_how_clients_differ(report: Path) -> None:
    html = report.read_text()
    assert '<figure id="accuracy-by-client" ' in html
    assert "<td>25.00%</td>" in html
    assert "<td>12.5 points</td>" in html


def test_the_confusion_matrix_of_the_last_version_is_drawn(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "run")
    counted = folder / "confusion.json"
    counted.write_text('{"version": 2, "counts": [[3, 1], [0, 0]]}')
    (run,) = read_runs([folder])
    figure = figures.confusion([run])
    assert np.asarray(figure.axes[0].images[0].get_array()).tolist() == [[0.75, 0.25], [0, 0]]
    assert [text.get_text() for text in figure.axes[0].texts] == ["75", "25"]
    # One that is of an earlier version is none of this run's as it stands
    counted.write_text('{"version": 1, "counts": [[3, 1], [0, 0]]}')
    with pytest.raises(EmptyFigure, match="fluffle export"):
        figures.confusion(read_runs([folder]))
    # And one that somebody has broken is said
    counted.write_text('{"version": 2, "counts": [1]}')
    with pytest.raises(UserError, match="is not a confusion matrix"):
        read_runs([folder])


# ---- the page and the command


@pytest.mark.slow
def test_the_report_is_one_page_with_the_figures_beside_it_as_svg_and_pdf(report: Path) -> None:
    html = report.read_text()
    for name in {picture.name for picture in figures.PICTURES} - {"by-site", "confusion"}:
        assert f'<figure id="{name}" ' in html
        root = ElementTree.parse(report.parent / f"{name}.svg").getroot()
        assert root.tag == "{http://www.w3.org/2000/svg}svg"
        assert (report.parent / f"{name}.pdf").read_bytes().startswith(b"%PDF-")
    # Then it needs nothing from anywhere, and no id stands for two things
    assert not re.findall(
        r'(?:src|href)="(?!#|data:|[a-z-]+\.(?:svg|pdf)|interactive\.html")[^"]*"', html
    )
    assert "<script" not in html
    # (equal images, as these runs' response times, have equal ids)
    ids = re.findall(r'\bid="((?!response-times-image)[^"]*)"', html)
    assert len(ids) == len(set(ids))


@pytest.mark.nightly
def test_a_report_that_is_written_again_has_the_same_bytes(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "run", clock="virtual", **PRICED, **TARGET)
    written = []
    for _ in range(2):
        assert fluffle("report", folder).exit_code == 0
        files = [path for path in (folder / "report").iterdir() if path.name != INTERACTIVE]
        written.append({path.name: path.read_bytes() for path in files})
    assert len(written[0]) >= 5
    assert written[0] == written[1]


@pytest.mark.nightly
def test_several_runs_are_laid_over_each_other_beside_the_first(report: Path) -> None:
    html = report.read_text()
    assert "<h2>To 50 % accuracy</h2>" in html
    assert "1.00 USD" in html  # 50 worker-seconds
    assert "2 <small>1.0 ×</small>" in html


@pytest.mark.slow
def test_a_name_that_looks_like_markup_is_only_a_name(report: Path) -> None:
    html = report.read_text()
    assert "&lt;b&gt;&amp;$x_1$" in html
    assert "<b>" not in html
    assert ">_b</text>" in html  # Matplotlib would leave a label out that begins with _


@pytest.mark.nightly
def test_figures_of_an_earlier_report_do_not_stay(report: Path, tmp_path: Path) -> None:
    # Given the report of a run under the virtual clock
    out = Path(shutil.copytree(report.parent, tmp_path / "out"))
    assert (out / "timeline.svg").exists()
    # When that of a run under the real clock takes its place
    fluffle("report", write_run(tmp_path / "real"), "--out", out)
    assert not (out / "timeline.svg").exists()
    assert "Turns over time: this figure needs events.jsonl" in (out / "report.html").read_text()


def test_a_report_that_was_interrupted_is_written_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a report that somebody interrupted when its first figure was drawn
    def interrupted(runs: list[RunData], out: Path) -> None:
        style.save(style.NotebookFigure(), out, "staleness")
        raise KeyboardInterrupt

    folder = write_run(tmp_path / "run")
    monkeypatch.setattr("fluffle.report.page._draw", interrupted)
    with pytest.raises(KeyboardInterrupt):
        write_report([folder], folder / "report")
    # When it is asked for again
    monkeypatch.setattr("fluffle.report.page._draw", lambda runs, out: ([], []))
    made = write_report([folder], folder / "report")
    # Then the figure is known for ours, and the page is there
    assert "<h1>" in made.read_text()


def test_a_mistake_is_one_line(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "begun").mkdir()
    Ledger(tmp_path / "begun").close()
    torn = write_run(tmp_path / "torn", clock="virtual")
    (torn / "events.jsonl").write_text('{"at": 0, "event": "start", "cli')
    run = write_run(tmp_path / "run")
    for arguments, says in (
        ((tmp_path / "empty",), "is not a run folder: it has no ledger.sqlite"),
        ((tmp_path / "begun",), "has no run yet: its ledger is empty"),
        ((torn,), r"events.jsonl: line 1 is not an event"),
        ((run, "--target", "95"), "above 0 and at most 1"),
        ((run, "--price", "inf"), "the price must be a finite number"),
        ((run, "--out", run / "ledger.sqlite"), "Cannot write the report"),
    ):
        result = fluffle("report", *arguments)
        assert isinstance(result.exception, UserError)
        assert says in str(result.exception)
        assert "\n" not in str(result.exception)


def test_a_price_may_change_when_a_run_is_resumed_and_travels_to_nobody(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "run")
    ledger = Ledger(folder)
    ledger.open_run(Experiment.model_validate({"task": {"clients": 5}, **PRICED}), "x", 1)
    ledger.close()
    assert read_runs([folder])[0].experiment.cost is not None
    assert "cost" not in Plan.model_fields


@pytest.mark.slow
def test_neither_the_aggregator_nor_the_command_line_loads_what_only_the_report_needs() -> None:
    script = (
        "import sys, fluffle.commands.app, fluffle.runner.services, fluffle.commands.service\n"
        "import fluffle.aggregator.service, typer\n"
        "dict(typer.main.get_command(fluffle.commands.app.app).commands)\n"
        "print([m for m in ('matplotlib', 'jinja2', 'tensorflow') if m in sys.modules])"
    )
    command = [sys.executable, "-c", script]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "[]\n"


def test_a_folder_whose_name_is_no_text_has_a_label_that_can_be_drawn() -> None:
    assert _labels([Path(os.fsdecode(b"/runs/caf\xe9"))]) == ["caf\ufffd"]


@pytest.mark.filterwarnings("error:constrained_layout")
@pytest.mark.parametrize("draw", [client_figures.response_times, client_figures.timeline])
def test_long_names_of_runs_leave_room_for_their_panels(virtual: RunData, draw: Any) -> None:
    runs = [replace(virtual, label=f"lr 0.1 & 50% {'very_long_name_' * 15}{end}") for end in "AB"]
    with mpl.rc_context(RC):
        figure = draw(runs)
        figure.draw_without_rendering()
    assert figure.axes[0].get_position().width > 0.5


def test_a_curve_marks_the_version_that_has_diverged(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "run", metrics={0: {"loss": 2.0}, 1: {"loss": 1.0}})
    (axes,) = progress([replace(read_runs([folder])[0], diverged_at=2)], "time").axes
    (cross,) = [line for line in axes.lines if line.get_marker() == "X"]
    assert cross.get_xdata()[0] == 20.0 < axes.get_xlim()[1]


@pytest.mark.parametrize("first", [19.0, 50_000.0, 1e12])
def test_the_labels_of_a_logarithmic_axis_do_not_overlap(tmp_path: Path, first: float) -> None:
    metrics = {v: {"accuracy": 0.5, "loss": loss} for v, loss in enumerate((first, 1.0, 0.1))}
    with mpl.rc_context(RC):
        figure = progress(read_runs([write_run(tmp_path, metrics=metrics)]), "time")
        figure.draw_without_rendering()
    (axes,) = (one for one in figure.axes if one.get_yscale() == "log")
    low, high = axes.get_ylim()
    labels = [one for one in axes.get_yticklabels() if low <= one.get_position()[1] <= high]
    boxes = [one.get_window_extent() for one in labels]
    assert len(boxes) > 2
    assert all(lower.y1 <= upper.y0 for lower, upper in pairwise(boxes))


def test_sites_are_not_in_flight(tmp_path: Path) -> None:
    at_sites = {"task": {"clients": 0}, "participation": {"residents": ["north", "south"]}}
    (strategy,) = tables.facts(read_runs([write_run(tmp_path, **at_sites)]))["strategy"]
    assert "2 sites" in strategy
    assert "in flight" not in strategy
