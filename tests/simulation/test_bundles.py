"""Trainings that share a step: which do never depends on the real clock."""

import random
import time
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from fluffle.simulation.bundles import Bundles
from fluffle.simulation.job_pool import Pool
from fluffle.worker.engines.registry import make_trainer


def bundles_for(pool, work, lanes):
    pool.lanes = lanes
    return Bundles(pool, lambda whats: lambda trainers: work(whats))


@pytest.fixture(params=[1, 3])
def pool(request: pytest.FixtureRequest) -> Iterator[Pool]:
    pool = Pool(make_trainer, request.param)
    yield pool
    pool.close()


def test_what_has_gathered_is_bundled_by_key_in_the_order_in_which_it_is_due(pool: Pool) -> None:
    seen: list[tuple[str, ...]] = []

    def work(whats: Sequence[str]) -> list[Any]:
        time.sleep(random.random() / 500)  # whoever is first
        seen.append(tuple(whats))
        return [what.upper() for what in whats]

    bundles = bundles_for(pool, work, lanes=2)
    # Given trainings of two keys, and one that comes once the loop has waited
    members = {
        name: bundles.submit(due, key, name)
        for name, due, key in [("c", 3, 1), ("a", 1, 1), ("x", 2, 2), ("b", 2, 1)]
    }
    assert bundles.wait(members["x"]) == "X"
    late = bundles.submit(1.5, 1, "d")
    # Then each gets its own result
    assert [bundles.wait(members[name]) for name in "bca"] == ["B", "C", "A"]
    assert bundles.wait(late) == "D"
    # And who shared with whom is a function of the order of events
    assert sorted(seen) == [("a", "b"), ("c",), ("d",), ("x",)]


def test_trainings_begin_early_only_if_no_other_can_join_them(pool):
    bundles = bundles_for(pool, lambda whats: ["".join(whats)] * len(whats), lanes=8)
    first = bundles.submit(2.0, "same", "a")
    bundles.begin_if_due(1.0)  # the event at 1.0 may submit a training
    bundles.submit(3.0, "same", "b")
    bundles.begin_if_due(2.0)
    assert first.bundle is not None
    assert bundles.wait(first) == "ab"


def test_one_that_fails_fails_alone(pool: Pool) -> None:
    def work(whats: Sequence[int]) -> list[Any]:
        return [ValueError("no") if what == 1 else what for what in whats]

    bundles = bundles_for(pool, work, lanes=8)
    members = [bundles.submit(0.0, "same", what) for what in range(3)]
    assert bundles.wait(members[0]) == 0
    with pytest.raises(ValueError, match="no"):
        bundles.wait(members[1])
    assert bundles.wait(members[2]) == 2


def test_a_step_that_fails_fails_all_that_shared_it(pool: Pool) -> None:
    def work(whats: Sequence[int]) -> list[Any]:
        raise ValueError("all")

    bundles = bundles_for(pool, work, lanes=8)
    members = [bundles.submit(0.0, "same", what) for what in range(2)]
    for member in members:
        with pytest.raises(ValueError, match="all"):
            bundles.wait(member)


def test_who_is_abandoned_keeps_nobody_waiting(pool: Pool) -> None:
    def work(whats: Sequence[int]) -> list[Any]:
        return list(whats)

    bundles = bundles_for(pool, work, lanes=2)
    members = [bundles.submit(0.0, "same", what) for what in range(6)]
    # Given one that had not been bundled, one whose bundle is done, and a whole bundle
    bundles.abandon(members[5])
    assert bundles.wait(members[0]) == 0
    bundles.abandon(members[1])
    for member in members[2:4]:
        bundles.abandon(member)
    # Then the rest come, and no result lies about
    assert bundles.wait(members[4]) == 4
    until = time.monotonic() + 30
    while pool._uncollected and time.monotonic() < until:
        time.sleep(0.01)
    assert pool._uncollected == 0


def test_what_is_left_of_a_bundle_runs_in_a_step_of_its_old_size(pool: Pool) -> None:
    bundles = bundles_for(pool, lambda whats: [(what, len(whats)) for what in whats], lanes=4)
    left, new = (bundles.submit(1, "key", name) for name in ("left", "new"))
    bundles.regroup([left], 3)
    assert [bundles.wait(left), bundles.wait(new)] == [("left", 3), ("new", 1)]
