"""``fluffle status`` and the metrics of sites: who is there, and what became of what each sent."""

import json
import os
import time
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from fluffle.broker import Envelope
from fluffle.commands.app import app
from fluffle.monitor.prometheus import AggregatorMetrics, new_registry
from fluffle.monitor.terminal_display import Display
from fluffle.schemas import ClientFailed, ClientUpdate, Event, UserError
from fluffle.schemas.messages import site_update_id
from tests.aggregator.scripted import Federation, noise

RESIDENTS = {"residents": ["lab-1", "lab-2"], "identity": "none"}


def sent_by(federation: Federation, client: str, base: int) -> ClientUpdate:
    coordinator = federation.service.coordinator
    assert coordinator is not None
    return ClientUpdate(
        run=coordinator.run,
        update_id=site_update_id("run", client, base, 0),
        **{"client": client, "turn": 1, "base_version": base, "worker": client, "examples": 5},
        **{"sends": federation.sends, "tensors": noise(federation.shapes[False], base)},
    )


@pytest.fixture
def federation(tmp_path: Path) -> Federation:
    """A run with two sites, of which one has sent an update, another again, and one failure."""
    began = Federation(
        tmp_path / "run",
        participation=RESIDENTS,
        aggregation={"quorum": 1, "strategy": "fedbuff"},
        experiment={"versions": 50},
    )
    began.answer(1)
    update = sent_by(began, "lab-1", 0)
    again = update.model_copy(update={"update_id": site_update_id("run", "lab-1", 0, 1)})
    failed = ClientFailed(
        run=update.run,
        update_id=site_update_id("run", "lab-1", 1, 0),
        **{
            "client": "lab-1",
            "turn": 1,
            "worker": "lab-1",
            "base_version": 1,
            "reason": "ValueError",
        },
    )
    for message in (update, again, failed):
        began.worker.submit(Envelope.of(message))
        began.settle()
    return began


def test_each_site_is_told_with_what_became_of_what_it_sent(federation: Federation) -> None:
    # When its folder is looked at, while it is led
    done = CliRunner().invoke(app, ["status", str(federation.folder), "--json"])
    assert done.exit_code == 0, done.output
    run = json.loads(done.output)["run"]
    # Then every name of the allow-list is there
    one, other = run["sites"]
    assert (one["name"], one["counted"], one["failed"], one["version"]) == ("lab-1", 1, 1, 0)
    assert abs(time.time() - one["seen_at"]) < 3600
    assert (other["name"], other["counted"], other["seen_at"]) == ("lab-2", 0, None)
    # And a person can read it
    shown = CliRunner().invoke(app, ["status", str(federation.folder)]).output
    assert "lab-2" in shown
    assert "s ago" in shown


def test_a_site_that_is_mostly_rejected_is_named_with_the_key_to_change(
    federation: Federation,
) -> None:
    ledger = federation.service._ledger
    for number in range(3):
        ledger.record_rejection(f"{number}", f"{number}", "too_stale", sender="lab-1")
    # When a person asks for the status
    shown = CliRunner().invoke(app, ["status", str(federation.folder)]).output
    told = " ".join(shown.split())
    # Then it says how many were rejected, and why
    assert "lab-1: 3 of 4 updates were rejected. The most common reason is too_stale" in told
    assert "aggregation.max_staleness allows; to count such updates, increase this key" in told
    assert "lab-2: " not in told


def test_sites_have_series_of_their_own_and_strangers_none(federation: Federation) -> None:
    # Given the metrics of that aggregator
    registry = new_registry()
    metrics = AggregatorMetrics(registry, federation.folder)
    metrics.service = federation.service
    # When a site that has sent nothing yet says it is here, and so does a stranger
    run = sent_by(federation, "lab-2", 0).run
    for name in ("lab-2", "stranger"):
        federation.worker.emit(Envelope.of(Event(run=run, kind="joined", worker=name, slots=1)))
    federation.settle()
    # Then it has been seen
    seen = "fluffle_site_last_seen_timestamp_seconds"
    assert (registry.get_sample_value(seen, {"site": "lab-2"}) or 0) > 1e9
    assert registry.get_sample_value(seen, {"site": "stranger"}) is None
    counted = "fluffle_site_updates_counted_total"
    assert registry.get_sample_value(counted, {"site": "lab-1"}) == 1.0
    assert registry.get_sample_value("fluffle_site_failures_total", {"site": "lab-1"}) == 1.0


def test_a_run_of_sites_alone_shows_no_turns_in_flight(tmp_path: Path) -> None:
    federation = Federation(tmp_path, task={"clients": 0}, participation=RESIDENTS)
    with Display("run", quiet=True) as display:
        shown = dict(display.fields(federation.service))
    assert shown["buffer"] == "0 updates"
    assert "in flight" not in shown
    registry = new_registry()
    AggregatorMetrics(registry, federation.folder).service = federation.service
    assert registry.get_sample_value("fluffle_quorum_updates") == 2
    assert registry.get_sample_value("fluffle_in_flight_clients") is None
    assert Federation(tmp_path / "pool").service.coordinator is not None


def test_who_names_nothing_is_told_what_to_name() -> None:
    with pytest.raises(UserError, match="Give a run folder, a broker"):
        CliRunner().invoke(app, ["status"], catch_exceptions=False)


def test_files_that_go_while_they_are_counted_cost_no_answer(
    federation: Federation, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a file that its leader takes away as soon as somebody has looked at it
    passing, stat = federation.folder / "live.tmp", os.stat
    passing.touch()

    def seen_and_gone(path: Any, **more: Any) -> os.stat_result:
        found = stat(path, **more)
        if str(path) == str(passing):
            passing.unlink()
        return found

    monkeypatch.setattr(os, "stat", seen_and_gone)
    # When somebody asks how the run stands
    result = CliRunner().invoke(app, ["status", str(federation.folder), "--json"])
    # Then the run's other files are counted
    assert result.exception is None
    assert json.loads(result.stdout)["run"]["folder_bytes"] > 0
