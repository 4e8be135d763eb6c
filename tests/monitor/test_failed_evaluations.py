"""An evaluator's errors reach the live page, the status and the report."""

from pathlib import Path

import pytest

from fluffle.aggregator.coordinator.timers import FINAL_WAIT_S
from fluffle.broker import Envelope
from fluffle.monitor.live.run_snapshot import RunReading
from fluffle.report.page import write_report
from fluffle.schemas import Evaluation, Event
from fluffle.schemas.wire.run_status import LIVE, parse_run_status
from tests.aggregator.scripted import Federation
from tests.integration.processes import wait_until
from tests.stored.commands import fluffle

FAILED = "2 evaluations have failed. The last was that of version 2: ValueError: broke"
MISSING = "The test results are missing"


def shown(folder: Path) -> list[str]:
    notices = (RunReading(folder, "run").look() or {})["notices"]
    return [str(notices), " ".join(fluffle("status", folder)[1].split())]


@pytest.mark.nightly
def test_all_displays_name_the_error_and_the_missing_test_results(tmp_path: Path) -> None:
    tables = {"experiment": {"versions": 2}, "evaluation": {"every_updates": 1}}
    run = Federation(tmp_path / "run", aggregation={"quorum": 2}, **tables)
    while run.service.coordinator.phase != "finishing":
        run.answer(2)
    sender = {"run": run.service.coordinator.run, "worker": "e"}
    first = Evaluation(version=0, metrics={"validation_loss": 1.0}, examples=9, **sender)
    run.worker.submit(Envelope.of(first))
    for version in (1, 2):
        failure = Event(kind="evaluating", version=version, reason="ValueError: broke", **sender)
        run.worker.emit(Envelope.of(failure))
    run.settle()
    assert all(FAILED in text and MISSING not in text for text in shown(run.folder))

    def snapshot_tells() -> bool:
        run.settle()
        file = run.folder / LIVE
        live = file.exists() and parse_run_status(file.read_bytes())
        return bool(
            live and live.failed_evaluations == FAILED and "waits" in live.missing_evaluator
        )

    wait_until(snapshot_tells)
    run.wait(FINAL_WAIT_S)
    run.die()
    report = write_report([run.folder], tmp_path / "report").read_text()
    assert all(FAILED in text and MISSING in text for text in [*shown(run.folder), report])
    assert "no failure" not in report
