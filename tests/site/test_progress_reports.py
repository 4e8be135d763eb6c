"""What a site tells about its progress, and how it leaves."""

import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from fluffle.base.signals import stop_from_thread, stop_on_signal
from fluffle.broker import Envelope
from fluffle.schemas import Event
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.site import audit_log
from fluffle.worker.tasks import registry as tasks
from tests.site.gate_harness import RUN, Site
from tests.site.scripted_leader import Scripted, experiment

TASK = """
import time
import numpy as np
from fluffle import ArrayTask

class Site(ArrayTask):
    def weights(self):
        return {"0": np.zeros((4, 3), np.float32), "1": np.zeros(3, np.float32)}

    def train(self, weights, client, rng, state):
        while (self.data_dir / "hang").exists():
            (self.data_dir / "hangs").touch()
            time.sleep(0.01)
        return {name: array + 1 for name, array in weights.items()}, 9, {}, None

    def evaluate(self, weights):
        return {"loss": 1.0}
"""
#: Its process takes long to end.
UNREADABLE = """
import atexit, time
from fluffle import Task

class Site(Task):
    model = test = None

    def dataset(self):
        atexit.register(time.sleep, 0.5)
        raise OSError("the drive is gone")
"""
PRIVATE = {"steps": {"clip_norm": 1.0, "noise_std": 1.0}, "privacy": {"epsilon": 50.0}}


@pytest.fixture
def hanging(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A site whose first training hangs."""
    for pause in ("LONG_S", "OFTEN_S"):
        monkeypatch.setattr(f"fluffle.site.service.progress_reports.{pause}", 0.01)
    (tmp_path / "site_task.py").write_text(TASK)
    (tmp_path / "hang").touch()
    tasks.set_local_task(f"{tmp_path / 'site_task.py'}:Site", tmp_path)
    site = Scripted()
    abandoned = threading.Event()
    site.start(abandon=abandoned.set, launches=None)
    site.publish(0, experiment=experiment(training={}))
    while not (tmp_path / "hangs").exists():
        assert site.thread.is_alive(), site.error
        site.thread.join(0.01)
    yield site, abandoned
    (tmp_path / "hang").unlink(missing_ok=True)
    site.service.stop()
    site.thread.join()
    tasks.set_local_task(None, None)


def until(site: Scripted, kind: str) -> list[Envelope]:
    """Returns what arrives up to an event of this kind."""
    found: list[Envelope] = []
    while not found or getattr(found[-1].message(), "kind", "") != kind:
        found.append(site.leader.receive(60).envelope)
    return found


def test_a_site_that_is_stopped_sends_its_update_and_then_leaves(
    hanging: Any, tmp_path: Path
) -> None:
    site, abandoned = hanging
    site.service.stop()
    assert PauseReport.of(until(site, "training")[-1].headers) is not None
    (tmp_path / "hang").unlink()
    site.thread.join()
    assert [answer.examples for answer in site.sent] == [9]
    assert until(site, "left")
    assert not abandoned.is_set()


@pytest.mark.slow
def test_a_site_that_has_given_up_is_no_longer_at_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for pause in ("LONG_S", "OFTEN_S"):
        monkeypatch.setattr(f"fluffle.site.service.progress_reports.{pause}", 0.01)
    (tmp_path / "site_task.py").write_text(UNREADABLE)
    tasks.set_local_task(f"{tmp_path / 'site_task.py'}:Site", tmp_path)
    site = Scripted()
    site.start(stay=True, launches=None)
    site.publish(0)
    assert site.take().type == "client-failed"
    while site.leader.receive(0.001):  # the failure may have overtaken earlier reports
        pass
    site.service.stop()
    assert len(until(site, "left")) <= 2  # one report may have been on its way
    site.thread.join()


@pytest.mark.slow
def test_a_hung_site_says_where_it_stands_and_leaves_when_it_is_stopped(
    hanging: Any, said: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    site, abandoned = hanging
    monkeypatch.setattr("fluffle.worker.services.hang_watchdog.FIRST_WARNING_S", 0.02)
    while not any("(train)" in line for line in said):
        until(site, "training")
    assert all(part in said[-1] for part in ("version 0", "trains", "site_task.py:"))
    assert "(train)" in site.service.activity
    assert not abandoned.is_set()
    site.service.stop()
    arrived = until(site, "left")
    assert abandoned.wait(60)
    assert not any("site_task" in f"{one.headers} {one.message()}" for one in arrived)


@pytest.mark.parametrize(
    ("policy", "told"), [({}, PauseReport(5, True)), (PRIVATE, PauseReport(60))]
)
def test_with_a_privacy_budget_a_report_tells_nothing_about_the_computation(
    tmp_path: Path, policy: dict[str, Any], told: PauseReport
) -> None:
    site = Site(tmp_path, policy)
    event = Event(run=RUN, kind="training", worker="lab", client="lab")
    assert site.gate.report(event, PauseReport(5, True), PauseReport(60), is_logged=False)
    assert PauseReport.of(site.leader.receive(60).envelope.headers) == told
    assert [*audit_log.read(site.path)][-1]["tells_pauses"] == (not policy)


def test_a_signal_is_heard_without_the_main_thread() -> None:
    heard = threading.Event()
    with stop_on_signal(lambda: None), stop_from_thread(heard.set):
        os.kill(os.getpid(), signal.SIGTERM)
        assert heard.wait(60)
