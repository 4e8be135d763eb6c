"""For whom a round among sites waits."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from fluffle.schemas.studies import REJECTED
from tests.aggregator.scripted_sites import SiteFederation


def two_have_answered(folder: Path, **aggregation: Any) -> SiteFederation:
    run = SiteFederation(folder, "abc", mode="cohort", aggregation=aggregation)
    run.train("a")
    run.train("b")
    return run


@pytest.mark.parametrize("news", [("joined",), ("unable", f"{REJECTED}the study")])
def test_the_first_round_waits_for_a_sites_decision(
    tmp_path: Path, news: tuple[str, ...], said: list[str]
) -> None:
    run = two_have_answered(tmp_path)
    run.tell("c", "unable", "the study waits for the site's decision")
    run.wait(10**5)
    assert run.coordinator.version == 0
    assert any("the first round waits for c to join" in line for line in said)
    run.tell("c", *news)
    run.wait(11)
    assert run.coordinator.version == 1


def test_a_deadline_ends_the_first_round_too(tmp_path: Path) -> None:
    run = two_have_answered(tmp_path, deadline_s=60.0)
    run.wait(60)
    assert run.coordinator.version == 1


def test_a_round_waits_while_a_site_trains_and_takes_it_back_after_a_dropout(
    tmp_path: Path,
) -> None:
    run = two_have_answered(tmp_path)
    run.tell("c", "joined")
    for _ in range(100):
        run.tell("c", "training")
        run.wait(5)
    assert run.coordinator.version == 0
    run.wait(31)
    assert run.coordinator.version == 1
    # Its late update does not count, but shows just before the deadline that it is back
    run.train("a")
    run.train("b")
    run.wait(9)
    run.train("c", base=0)
    run.wait(2)
    run.train("c")
    assert (run.coordinator.version, run.coordinator.updates) == (2, 5)
