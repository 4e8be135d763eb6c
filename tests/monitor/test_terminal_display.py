"""What a person sees during a run."""

import io
import logging
from pathlib import Path

import pytest
from rich.console import Console

from fluffle.aggregator.ledger.summary import summarise
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.base import logs
from fluffle.broker import Envelope
from fluffle.monitor.terminal_display import Display, metric_rows, print_summary
from fluffle.monitor.throughput import ThroughputMeter, expected_end
from fluffle.schemas import Assignment, Evaluation, RunStamp
from fluffle.schemas.settings import ExperimentTable
from fluffle.worker.datasets import Source, cache
from tests.aggregator.scripted import Federation
from tests.worker.dataset_recipes import absent, good, recipe

_log = logging.getLogger("fluffle.test")
TURN = {"assignment_id": "earlier:1:0", "client": "0", "turn": 1, "version": 0, "kind": "train"}


def test_what_others_wrote_is_shown_as_it_is(capfd: pytest.CaptureFixture[str]) -> None:
    # Given a reason for a failure that looks like markup, from somebody's exception
    # When it is logged during a run
    with logs.command_logging("info", "text"), Display("run") as display:
        _log.info("client 3 failed: KeyError: '[/weights]' [red]not in[/] index [0]")
    # Then it is there letter by letter (and did not end the aggregator)
    assert "'[/weights]' [red]not in[/] index [0]" in capfd.readouterr().err
    assert display.console.file.closed  # else scikit-learn's users read a ResourceWarning


@pytest.mark.parametrize(
    ("metrics", "shown"),
    [
        ({"loss": 0.5, "accuracy": 0.75}, [("test accuracy", "75.00%")]),
        (
            {"mean_absolute_error": 12.3456, "loss": 200.0},
            [("test loss", "200"), ("test mean absolute error", "12.35")],
        ),
        (
            {"auc": 0.9, "accuracy": 1.0, "loss": 0.1},
            [("test accuracy", "100.00%"), ("test auc", "0.9")],
        ),
        ({"validation_accuracy": 0.5, "validation_loss": 1.0}, [("validation accuracy", "50.00%")]),
        (
            {"accuracy": 0.5, "validation_accuracy": 0.75, "client_loss_std": 1.0},
            [("test accuracy", "50.00%"), ("validation accuracy", "75.00%")],
        ),
        ({}, []),
    ],
)
def test_a_task_without_an_accuracy_shows_its_loss_and_metrics(
    metrics: dict[str, float], shown: list[tuple[str, str]]
) -> None:
    assert metric_rows(metrics) == shown


def summary_rows(folder: Path) -> dict[str, str]:
    seen = io.StringIO()
    with open_ledger(folder) as ledger:
        print_summary(Console(file=seen), summarise(ledger), folder)
    rows = [line.split("  ", 1) for line in seen.getvalue().split("\n\n")[0].splitlines()]
    return {name: value.strip() for name, value in rows}


@pytest.mark.parametrize(("best_by", "value"), [("auc", "0.875"), ("loss", "0.25")])
def test_all_displays_begin_with_the_metric_that_decides(
    tmp_path: Path, said: list[str], best_by: str, value: str
) -> None:
    tables = {"aggregation": {"quorum": 1}, "evaluation": {"every_updates": 1}}
    federation = Federation(tmp_path, experiment={"best_by": best_by}, **tables)
    federation.answer(1)
    metrics = {"accuracy": 0.5, "loss": 0.25, "auc": 0.875}
    run = federation.service.coordinator.run
    measured = Evaluation(run=run, version=0, worker="e", metrics=metrics, examples=9)
    federation.worker.submit(Envelope.of(measured))
    federation.settle()
    with Display("run", quiet=True) as display:
        assert display.fields(federation.service)[1] == (f"test {best_by}", value)
    federation.now += 1.0
    federation.answer(1)
    assert said[-1].endswith(f"test {best_by} {value} at version 0")
    shown = [row for row in summary_rows(tmp_path).items() if row[0].startswith("test")]
    assert shown[:2] == [(f"test {best_by}", value), ("test accuracy", "50.00%")]


def test_the_summary_sets_leftovers_of_another_run_apart_and_counts_kept_updates(
    tmp_path: Path,
) -> None:
    federation = Federation(tmp_path, experiment={"versions": 3}, aggregation={"quorum": 1})
    earlier = Assignment(run=RunStamp(run_id="earlier", run_started=1, epoch=1), **TURN)
    federation.worker.submit(Envelope.of(federation.update(earlier)))
    federation.finish(turns_at_once=1)
    rows = summary_rows(tmp_path)
    assert rows["updates"].startswith("3 counted, 1 rejected (1 left over from another run), ")
    assert rows["kept updates"].startswith("3 updates, ")


def test_the_pace_is_steady_if_a_version_takes_a_minute() -> None:
    pace = ThroughputMeter()
    for second in range(500):
        version = second // 60
        pace.see(second, version, updates=3 * version)
        expected = pytest.approx((3 / 60, 600 - second)) if version else None
        assert pace.rates(second, last_version=10) == expected


def test_the_pace_falls_while_a_version_is_overdue_and_forgets_a_slow_beginning() -> None:
    pace = ThroughputMeter()
    pace.see(0, 0, updates=0)
    for version in range(1, 31):
        pace.see(100 + version, version, updates=version)
    assert pace.rates(130, last_version=40) == pytest.approx((1, 10))
    assert pace.rates(146, last_version=40) == pytest.approx((0.5, 19))


@pytest.mark.parametrize(("minutes", "end"), [(None, 1000), (4.0, 40), (400.0, 1000)])
def test_the_time_left_ends_with_the_versions_or_the_minutes(minutes, end) -> None:
    table = ExperimentTable(versions=1000, max_minutes=minutes)
    assert expected_end(table, version=10, elapsed_s=60.0) == end


def test_a_run_that_was_stopped_says_so_and_its_report_line_can_be_pasted(tmp_path: Path) -> None:
    # Given the summary of a stopped run, in a folder whose name a shell would take apart
    folder = tmp_path / "my run [1]"
    summary = {
        **dict.fromkeys(("updates_counted", "dropouts", "failures", "versions"), 3),
        **{"status": "stopped", "detail": "", "updates_rejected": {}, "metrics": {}},
        **{"wall_s": 1.0, "updates_per_s": 3.0, "virtual_s": None, "train_fraction": None},
        **{"peak_rss_mb": 100.0, "result_version": 3},
        **dict.fromkeys(("evaluated_version", "lacks_test", "lost_best", "needs_client")),
    }
    # When a person sees it
    seen = io.StringIO()
    print_summary(Console(file=seen, width=40), summary, folder)
    # Then nothing is empty, and nothing of the name is missing, unquoted or on another line
    rows = dict(line.strip().split("  ", 1) for line in seen.getvalue().splitlines())
    assert rows["status"].strip() == "stopped"
    assert rows["run folder"].strip() == str(folder)
    assert rows["report"].strip() == f"fluffle report '{folder}'"


def test_a_data_set_that_only_its_last_source_has_is_fetched_with_one_line(
    said: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLUFFLE_DATA", str(tmp_path))
    sources = (Source("first", absent), Source("second", absent), Source("third", good))
    with Display("run") as display:
        cache.ensure_cached(recipe(*sources), display.fetching)
    assert said == ["fetching the data set small"]


def test_the_last_line_has_the_last_evaluation(tmp_path: Path, said: list[str]) -> None:
    tables = {"aggregation": {"quorum": 1}, "evaluation": {"every_updates": 1}}
    federation = Federation(tmp_path, experiment={"versions": 1}, **tables)

    def evaluate(version: int, loss: float) -> None:
        run = federation.service.coordinator.run
        found = Evaluation(run=run, version=version, worker="e", metrics={"loss": loss}, examples=9)
        federation.worker.submit(Envelope.of(found))
        federation.settle()

    federation.answer(1)
    evaluate(0, 0.5)
    federation.answer(1)
    with Display("run") as display:
        display.show(federation.service)
        evaluate(1, 0.25)
        display.rest()
    assert [line.split("  updates/s")[0] for line in said if "updates/s" in line] == [
        "version 1 of 1  test loss 0.5 at version 0",
        "version 1 of 1  test loss 0.25",
    ]


def test_the_last_line_has_no_figure_of_a_version_that_is_not_the_result(
    tmp_path: Path, said: list[str]
) -> None:
    tables = {"aggregation": {"quorum": 1}, "evaluation": {"every_updates": 1}}
    federation = Federation(tmp_path, experiment={"versions": 2, "patience": 5}, **tables)
    federation.answer(1)  # the first weights
    run = federation.service.coordinator.run
    with Display("run") as display:
        display.show(federation.service)
        for version, loss in ((1, 0.25), (2, 0.5)):
            federation.answer(1)
            metrics = {"loss": loss}
            found = Evaluation(run=run, version=version, worker="e", metrics=metrics, examples=9)
            federation.worker.submit(Envelope.of(found))
            federation.settle()
    last = [line for line in said if "updates/s" in line][-1]
    assert last.startswith("version 2 of 2  result version 1  updates/s")
