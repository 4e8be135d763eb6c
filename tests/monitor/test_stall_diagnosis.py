"""Why a run does not progress, as ``fluffle status`` and the live page say it."""

import time
from typing import Any

import pytest

from fluffle.aggregator.ledger.run_life import Life, life_of
from fluffle.monitor.stall_diagnosis import (
    why_it_waits,
    why_no_progress,
    why_no_room,
    why_rejected,
)
from fluffle.schemas.wire.run_status import Participant, QueueDepth
from tests.monitor.snapshots import IDLE, snapshot

AT_WORK = Participant(name="far", slots=1, heard_at=0.0)


@pytest.mark.parametrize(
    ("what", "says"),
    [
        ({}, ""),
        ({"depths": {"assignments": QueueDepth(ready=3, consumers=0)}}, "No worker is connected"),
        ({"turns": IDLE}, "3 turns wait, but no worker has started any of them"),
        ({"turns": IDLE, "virtual": True}, ""),
        ({"in_flight": None, "turns": [], "workers": 0}, "No site is connected"),
        (
            {"in_flight": None, "turns": [], "phase": "initialising"},
            "An evaluator or a site without a policy must make",
        ),
        ({"broker": "the broker has no memory left"}, "The aggregator waits for RabbitMQ: the"),
        ({"failed_in_a_row": 2, "failure": "KeyError"}, ""),
        ({"failed_in_a_row": 3, "failure": "KeyError"}, "The last 3 trainings have failed"),
        ({"in_flight": None, "pause_s": 200.0, "longest_pause_s": 90.0}, ""),
        ({"in_flight": None, "pause_s": 600.0, "longest_pause_s": 90.0}, "No site has answered"),
        ({"in_flight": None, "pause_s": 600.0, "present": [AT_WORK]}, ""),
        ({"in_flight": None, "missing_sites": "Version 2 has waited"}, "Version 2 has waited"),
        ({"busy": {"commit": 0.9}}, ""),
        ({"busy": {"commit": 0.5}, "depths": {"updates": QueueDepth(ready=9)}}, ""),
        (
            {"busy": {"fold": 0.2, "commit": 0.7}, "depths": {"updates": QueueDepth(ready=9)}},
            "The aggregator is the bottleneck: 9 updates wait, and it works 90% of the time",
        ),
        ({"broker": "", "ended": "finished", "turns": IDLE}, ""),
    ],
)
def test_what_a_run_waits_for(what: dict[str, Any], says: str) -> None:
    found = why_it_waits(snapshot(**what))
    assert found.startswith(says)
    assert bool(found) == bool(says)


@pytest.mark.parametrize(
    ("is_there", "ago_s", "virtual", "word"),
    [
        (True, -3600.0, False, "running"),
        (True, 3600.0, False, "silent"),
        (True, 3600.0, True, "running"),
        (None, -3600.0, False, "running"),
        (None, 3600.0, False, "interrupted"),
        (False, -3600.0, False, "interrupted"),
    ],
)
def test_only_a_living_leaders_snapshot_says_what_the_run_waits_for(
    is_there: bool | None, ago_s: float, virtual: bool, word: str
) -> None:
    last = snapshot(depths={"assignments": QueueDepth(ready=3, consumers=0)}, virtual=virtual)
    life = life_of("running", time.time() - ago_s, is_there, last)
    said = {"running": "No worker", "silent": "is silent since", "interrupted": "is gone since"}
    assert life.word == word
    assert [one for one in said if said[one] in why_no_progress(life)] == [word]
    assert not why_no_progress(life_of("finished", life.heard_at, is_there, last))


def test_only_an_aggregator_that_ended_in_order_has_logged_the_reason() -> None:
    assert "last line" in why_no_progress(Life("stopped", 0.0))
    killed = why_no_progress(Life("running", 0.0, "interrupted"))
    assert "last line" not in killed
    assert "kill -9" in killed


def test_a_full_disk_is_named() -> None:
    assert why_no_room(free=5_000_000, needed=5_000_000) == ""
    assert why_no_room(free=4_999_999, needed=5_000_000).startswith("The disk of the run folder is")
    assert why_no_room(free=0, needed=0)


def test_updates_that_are_mostly_rejected_are_reported_with_the_reason() -> None:
    assert why_rejected(257, {"late": 3}) == ""
    assert why_rejected(0, {"unknown_run": 30}) == ""
    found = why_rejected(257, {"too_stale": 340, "late": 3})
    assert found.startswith(
        "343 of 600 updates were rejected. The most common reason is too_stale: "
    )
    assert "aggregation.max_staleness" in found
