"""The coordinator's rules for clients that fail or are rejected. No I/O: effects are looked at."""

from typing import Any

import numpy as np
import pytest

from fluffle.aggregator.coordinator.effects import Effect, Finish, MakeVersion, Reject, ResumeState
from fluffle.aggregator.coordinator.failed_trainings import MAX_FAILURES
from fluffle.schemas import Assignment, ClientFailed, Event
from fluffle.schemas.messages import site_update_id
from tests.aggregator.coordinator.driver import RUN, Driver, failure, none, only, weights
from tests.aggregator.coordinator.site_driver import Sites
from tests.aggregator.scripted_sites import SiteFederation

EVERYBODY = {"mode": "cohort"}
#: Synchronous rounds of all sites, as the manual recommends them.
ROUNDS_OF_SITES = {"quorum": 3, "on_deadline": "extend", "max_staleness": 0}


def turn_of(driver: Driver, client: str) -> Assignment:
    (turn,) = [turn for turn in driver.open.values() if turn.client == client]
    return driver.open.pop(turn.assignment_id)


def answer_until_decided(driver: Driver, bad: set[str]) -> MakeVersion | Finish:
    """Answers turns, the oldest first, until there is a version or the run has ended."""
    for _ in range(2000):
        turn = driver.turn()
        effects = driver.give(failure(turn)) if turn.client in bad else driver.give(to=turn)
        for effect in effects:
            if isinstance(effect, MakeVersion | Finish):
                return effect
    pytest.fail("the coordinator decides nothing")


def clients_in(decided: MakeVersion | Finish, driver: Driver) -> set[str]:
    assert isinstance(decided, MakeVersion), decided
    return {record.client for record in driver.coordinator.buffer.closed}


def site_fails(sites: Sites, site: str) -> list[Effect]:
    version = sites.coordinator.version
    update_id = site_update_id("run", site, version, 0)
    return sites.give(
        ClientFailed(
            run=RUN,
            update_id=update_id,
            client=site,
            turn=1,
            base_version=version,
            worker=site,
            reason="no data",
        )
    )


# ---- pooled clients


@pytest.mark.parametrize("on_deadline", ["step", "extend"])
@pytest.mark.parametrize("bad", ["0", "5"])
def test_a_round_goes_on_without_a_failed_client_and_the_next_round_asks_it_again(
    bad: str, on_deadline: str
) -> None:
    driver = Driver(participation=EVERYBODY, aggregation={"on_deadline": on_deadline})
    first = answer_until_decided(driver, {bad})
    assert clients_in(first, driver) == set("012345") - {bad}
    assert first.closed_by == "failures"
    assert [turn.client for turn in driver.assigned(driver.log)] == list("012345" * 2)
    assert clients_in(answer_until_decided(driver, set()), driver) == set("012345")


@pytest.mark.parametrize(
    "flaw",
    [
        {"examples": 0},
        {"examples": 10**9},
        {"tensors": weights(float("nan"))},
        {"tensors": weights(1e12)},
        {"tensors": {"trainable/0": weights()["trainable/0"]}},
    ],
)
def test_a_round_goes_on_without_a_rejected_update(flaw: dict[str, Any]) -> None:
    driver = Driver(participation=EVERYBODY)
    assert not driver.assigned(driver.give(to=turn_of(driver, "2"), **flaw))
    assert clients_in(answer_until_decided(driver, set()), driver) == set("01345")


def test_a_failure_after_the_deadline_ends_the_clients_new_turn_once() -> None:
    driver = Driver(task={"clients": 1}, participation={"assignment_deadline_s": 3.0})
    timed_out = driver.turn()
    assert driver.assigned(driver.wait(4.0))
    # The only client is tried again, and a copy of the same failure costs it no further try
    assert driver.assigned(driver.give(failure(timed_out)))
    for _ in range(5):
        assert not driver.assigned(driver.give(failure(timed_out)))
    assert none(Finish, driver.log)


def test_a_client_outside_the_cohort_replaces_a_failed_one() -> None:
    driver = Driver(participation={**EVERYBODY, "sampling_rate": 0.5})
    bad = next(iter(driver.open.values())).client
    decided = answer_until_decided(driver, {bad})
    assert len(clients_in(decided, driver) - {bad}) == 3
    assert decided.closed_by == "quorum"


@pytest.mark.slow
@pytest.mark.parametrize("first_bad", [0, 100, 700])
def test_many_bad_clients_in_a_row_do_not_cost_a_round_its_other_clients(first_bad: int) -> None:
    driver = Driver(task={"clients": 1000}, participation=EVERYBODY)
    bad = {str(number) for number in range(first_bad, first_bad + 300)}
    assert len(clients_in(answer_until_decided(driver, bad), driver)) == 700


def test_a_concurrent_run_asks_a_failed_client_once_for_each_version() -> None:
    driver = Driver()
    assert not driver.assigned(driver.give(failure(turn_of(driver, "2"))))
    decided = answer_until_decided(driver, set())
    assert clients_in(decided, driver) == set("01345")
    assert [turn.client for turn in driver.assigned(driver.log)].count("2") == 2


def test_a_trigger_that_counts_clients_does_not_wait_for_a_failed_one() -> None:
    driver = Driver(aggregation={"trigger": "clients", "quorum": 6, "on_deadline": "extend"})
    assert clients_in(answer_until_decided(driver, {"2"}), driver) == set("01345")


def test_a_trigger_that_waits_for_the_deadline_still_does() -> None:
    driver = Driver(aggregation={"trigger": "deadline"})
    driver.give()
    while driver.open:
        driver.give(failure(driver.turn()))
    assert only(MakeVersion, driver.wait(10)).closed_by == "deadline"


NEEDS_ALL = {
    "aggregation.min_updates": {"min_updates": 5},
    "byzantine_updates = 1": {"strategy": "krum"},
    "on_deadline = 'abort'": {"on_deadline": "abort"},
}


@pytest.mark.parametrize("cause", NEEDS_ALL)
def test_a_version_that_needs_a_failed_client_asks_it_again(cause: str) -> None:
    driver = Driver(task={"clients": 5}, participation=EVERYBODY, aggregation=NEEDS_ALL[cause])
    driver.give(failure(turn_of(driver, "2")))
    assert clients_in(answer_until_decided(driver, set()), driver) == set("01234")


@pytest.mark.parametrize("cause", NEEDS_ALL)
def test_a_run_with_too_few_able_clients_fails_and_names_the_key_and_the_client(cause: str) -> None:
    driver = Driver(task={"clients": 5}, participation=EVERYBODY, aggregation=NEEDS_ALL[cause])
    decided = answer_until_decided(driver, {"2"})
    assert isinstance(decided, Finish)
    assert decided.status == "failed"
    assert cause in decided.detail
    assert decided.detail.endswith("has only 4. Client 2 failed: no such data")


def test_krum_withstands_as_many_bad_updates_as_the_user_has_asked_for() -> None:
    aggregation = {"strategy": "krum", "byzantine_updates": 4}
    driver = Driver(task={"clients": 11}, participation=EVERYBODY, aggregation=aggregation)
    decided = answer_until_decided(driver, {"2"})
    assert isinstance(decided, Finish)
    assert "needs 11 updates, for krum to withstand 4 bad ones" in decided.detail


def test_a_deterministic_cohort_repeats_the_failed_turn_itself() -> None:
    aggregation = {"deterministic": True, "on_deadline": "extend", "min_updates": 6}
    driver = Driver(participation=EVERYBODY, aggregation=aggregation)
    failed_turn = turn_of(driver, "2")
    driver.give(failure(failed_turn))
    for _ in range(5):
        effects = driver.give()
    assert driver.assigned(effects) == [failed_turn]


def test_a_run_does_not_try_a_million_clients_that_all_fail() -> None:
    driver = Driver(task={"clients": 10**6}, participation={"concurrency": 4})
    while none(Finish, effects := driver.give(failure(driver.turn()))):
        assert len(driver.log) < 10 * MAX_FAILURES
    assert only(Finish, effects).detail.startswith(f"{MAX_FAILURES} trainings failed in a row")


def test_clients_that_have_failed_on_a_broken_worker_stay_in_the_round() -> None:
    # Given a worker that takes all turns but one, and fails
    driver = Driver(participation=EVERYBODY)
    for name in ("broken", "healthy"):
        driver.coordinator.on_worker(
            Event(run=driver.coordinator.run, kind="joined", worker=name), driver.now
        )
    for _ in range(5):
        slow_turn = driver.turn()
        for _ in range(len(driver.open)):
            driver.give(failure(driver.turn()).model_copy(update={"worker": "broken"}))
        # When another worker can train, then the failed turns are still open
        assert none(MakeVersion, driver.give(to=slow_turn))
    assert len(only(MakeVersion, driver.give()).records) + 4 == 6  # four were saved before
    assert {record.client for record in driver.coordinator.buffer.closed} == set("012345")


# ---- sites


def test_a_round_of_sites_goes_on_without_one_that_has_failed_once() -> None:
    sites = Sites(aggregation=ROUNDS_OF_SITES)
    for site in ("hospital-7", "clinic-2", "lab-3", "hospital-7", "clinic-2"):
        sites.send(site)
    assert only(MakeVersion, site_fails(sites, "lab-3")).closed_by == "failures"
    # The next round waits for it again.
    sites.send("hospital-7")
    assert none(MakeVersion, sites.send("clinic-2"))
    assert only(MakeVersion, sites.send("lab-3")).closed_by == "quorum"


def test_a_round_of_sites_goes_on_without_a_rejected_update() -> None:
    sites = Sites(aggregation=ROUNDS_OF_SITES)
    sites.send("lab-3", tensors=weights(float("nan")))
    sites.send("hospital-7")
    assert only(MakeVersion, sites.send("clinic-2")).closed_by == "failures"


def test_no_round_waits_for_a_site_that_could_never_train_until_it_is_back() -> None:
    # Given a site whose first training fails, after which its service ends
    sites = Sites(aggregation=ROUNDS_OF_SITES)
    site_fails(sites, "lab-3")
    for version in (1, 2):
        sites.send("hospital-7")
        assert only(MakeVersion, sites.send("clinic-2")).version == version
    # When it is repaired, even if its first update is too late
    sites.send("lab-3", base_version=1)
    # Then rounds wait for it again
    sites.send("hospital-7")
    assert none(MakeVersion, sites.send("clinic-2"))


def test_a_restarted_aggregator_does_not_wait_for_such_a_site_either() -> None:
    state = Sites().coordinator.buffer.state
    checkpoint = ResumeState(state=state, failed_sites=["lab-3"])
    sites = Sites(checkpoint=checkpoint, aggregation=ROUNDS_OF_SITES)
    sites.send("hospital-7")
    assert only(MakeVersion, sites.send("clinic-2")).closed_by == "failures"


def test_a_run_that_needs_a_failed_site_waits_for_its_repair() -> None:
    sites = Sites(aggregation={**ROUNDS_OF_SITES, "min_updates": 3})
    site_fails(sites, "lab-3")
    sites.send("hospital-7")
    sites.send("clinic-2")
    sites.wait(10)
    assert none(Finish, sites.log)
    assert only(MakeVersion, sites.send("lab-3", attempt=1)).version == 1


def test_a_bad_pooled_client_does_not_end_a_run_of_slow_sites() -> None:
    sites = Sites(task={"clients": 1})
    for _ in range(5):
        sites.give(failure(sites.turn()))
        sites.wait(10)
    assert none(Finish, sites.log)


def test_an_update_whose_nan_shows_only_when_it_is_restored_is_rejected() -> None:
    driver = Driver(update=[{"kind": "cast", "dtype": "bfloat16"}])
    bits_of_nan = np.full((2, 3), 0x7FC0, np.uint16)
    effects = driver.give(tensors=weights() | {"trainable/0": bits_of_nan})
    assert only(Reject, effects).reason == "not_finite"


def test_a_round_with_just_enough_updates_goes_on_without_a_failed_site() -> None:
    sites = Sites(aggregation={**ROUNDS_OF_SITES, "min_updates": 2})
    site_fails(sites, "lab-3")
    sites.send("hospital-7")
    assert only(MakeVersion, sites.send("clinic-2")).closed_by == "failures"


@pytest.mark.parametrize(("factors", "ends"), [([1e6] * 3, True), ([1e6, 1e6, 1] * 2, False)])
def test_a_run_ends_only_if_most_sites_are_rejected_three_times_in_a_row(tmp_path, factors, ends):
    run = SiteFederation(tmp_path, "abc", aggregation={"quorum": 1, "strategy": "fedbuff"})
    for factor in [1, 1, 1, *factors]:
        run.train("c")
        for site in "ab":
            run.train(site, factor)
    assert (run.coordinator.phase != "running") == ends
    run.die()
