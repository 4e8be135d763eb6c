"""For whom a round among sites waits."""

from pathlib import Path
from typing import Any

import pytest

from fluffle.schemas.study.proposals import ONLY_VALIDATES, REJECTED, USED_UP
from tests.aggregator.scripted_sites import SiteFederation


def two_have_answered(folder: Path, **aggregation: Any) -> SiteFederation:
    run = SiteFederation(folder, "abc", mode="cohort", aggregation=aggregation)
    run.train("a")
    run.train("b")
    return run


@pytest.mark.parametrize(
    "news", [("joined",), *(("unable", text) for text in (REJECTED, ONLY_VALIDATES, USED_UP))]
)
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
    # Its late update does not count, but shows that it is back
    run.train("a")
    run.wait(9)
    run.train("c", base=0)
    run.train("b")
    run.wait(2)
    run.train("c")
    assert (run.coordinator.version, run.coordinator.updates) == (2, 5)


def test_after_a_restart_a_round_gives_sites_time_to_connect(tmp_path: Path) -> None:
    run = two_have_answered(tmp_path)
    run.train("c")
    run.train("a")
    run.die()
    run.start()
    run.settle()
    run.wait(20)
    assert run.coordinator.version == 1
    run.wait(11)
    assert run.coordinator.version == 2


@pytest.mark.parametrize("mode", ["cohort", "concurrent"])
def test_the_log_names_a_site_that_hangs_and_then_dies(
    tmp_path: Path, mode: str, said: list[str]
) -> None:
    run = SiteFederation(tmp_path, "abc", mode=mode, experiment={"versions": 3})
    run.train("c", train_s=100, examples=120)  # more than half of the examples
    for site in "abab":
        run.train(site)
    for _ in range(40):
        run.tell("c", "training")
        run.wait(5)
    run.wait(31)
    run.train("a")
    run.train("b")
    run.wait(11)
    first, second, absent, last = [line for line in said if "c (" in line]
    assert "waited 60 s for c (training" in first
    assert "ends in 240 s" in first
    assert "waited 120 s for c (training" in second
    assert "version 2 goes on without c (is silent)" in absent
    assert "the last version was made without c" in last
