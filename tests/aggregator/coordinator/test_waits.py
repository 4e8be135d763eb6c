"""For whom a version waits, how long, and what the run says about it."""

import random
from itertools import accumulate

import pytest

from fluffle.aggregator.coordinator import hang_detection, roster
from fluffle.aggregator.coordinator.effects import MakeVersion, RecordDropouts
from fluffle.aggregator.coordinator.straggler_wait import LAPS
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.observers.live_status import StatusObserver
from fluffle.aggregator.verify import verify
from fluffle.monitor.stall_diagnosis import why_it_waits
from fluffle.schemas import UserError
from fluffle.schemas.wire.pause_header import PauseReport
from tests.aggregator.all_orders import ENDING, SETTINGS, explore
from tests.aggregator.coordinator.driver import Driver, none, only
from tests.aggregator.scripted_sites import SiteFederation

HOUR = 3600
MODES = pytest.mark.parametrize("mode", ["concurrent", "cohort"])


@pytest.mark.parametrize("setting", SETTINGS)
@pytest.mark.parametrize(
    "depth",
    [2, pytest.param(3, marks=pytest.mark.slow), pytest.param(4, marks=pytest.mark.nightly)],
)
def test_in_all_orders_of_events_each_wait_has_a_reason_and_an_end(setting, depth):
    assert explore(SETTINGS[setting], depth, ("declines",) if depth > 2 else ()) > 5**depth


@pytest.mark.parametrize("setting", [*ENDING, "two updates at least"])
@pytest.mark.parametrize(
    ("depth", "without"),
    [
        pytest.param(3, ("hangs", "fails", "dies", "says no"), marks=pytest.mark.slow),
        pytest.param(4, (), marks=pytest.mark.nightly),
    ],
)
def test_in_all_orders_of_events_a_run_ends_exactly_if_it_cannot_go_on(setting, depth, without):
    assert explore((SETTINGS | ENDING)[setting], depth, without) > 2**depth


def test_the_oracle_notices_a_run_that_does_not_end(monkeypatch):
    monkeypatch.setitem(roster.TRANSITIONS, "decline", {})
    with pytest.raises(AssertionError, match="a run waits that cannot go on"):
        explore(ENDING["all sites"], 2)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("table", "name", "value", "fault"),
    [
        (roster.TRANSITIONS, "leave", {}, "no client can answer"),
        (roster.TRANSITIONS, "time out", {}, "no client can answer"),
        (roster.TRANSITIONS, "work", {"asked": "silent"}, "without a client that is at work"),
        (vars(hang_detection), "FIRST_WAIT_WITH_STEPS_S", 1e9, "no client can answer"),
    ],
)
def test_the_oracle_notices_a_wrong_rule(monkeypatch, table, name, value, fault):
    monkeypatch.setitem(table, name, value)
    with pytest.raises(AssertionError, match=fault):
        explore(SETTINGS["sites"], 4, without=("declines",))


def only_c_is_missing(folder, earlier_s=None, examples=50, **tables):
    """earlier_s, examples: of an earlier training of c. The others have 50 examples each."""
    run = SiteFederation(folder, "abc", **tables)
    for site in "abc":
        run.tell(site, "joined")
    if earlier_s is not None:
        run.train("c", train_s=earlier_s, examples=examples)
        others_answer(run)
    leave_c_behind(run)
    return run


def leave_c_behind(run):
    """The others answer until a version waits for c. With a grace period, the first ones do not."""
    for _ in range(LAPS + 1):
        others_answer(run)
        run.wait(0.125)
        if run.coordinator.buffer.size:
            return
    pytest.fail("no version waits for c")


def others_answer(run):
    base = run.coordinator.version
    run.train("a", base=base)
    run.train("b", base=base)


def seconds_until_version(run, report, most_s, every_s=25):
    """report: a function of the seconds so far. Returns None if no version comes."""
    version = run.coordinator.version
    for passed_s in range(0, most_s, every_s):
        report(passed_s)
        run.wait(every_s)
        if run.coordinator.version > version:
            return passed_s + every_s
    return None


def status(run):
    (observer,) = [one for one in run.service.leader._observers if isinstance(one, StatusObserver)]
    return why_it_waits(observer.now())


@MODES
@pytest.mark.parametrize(
    ("earlier_s", "has_steps", "limit_s"),
    [(2, False, 30), (HOUR, False, 3 * HOUR), (None, True, 600), (None, False, 6 * HOUR)],
)
def test_a_site_that_hangs_holds_one_version_and_counts_when_it_answers(
    tmp_path, mode, earlier_s, has_steps, limit_s
):
    run = only_c_is_missing(tmp_path, earlier_s, mode=mode)
    base = run.coordinator.version
    waited_s = seconds_until_version(run, lambda s: run.report("c", s, has_steps), 7 * HOUR)
    assert limit_s <= waited_s < limit_s + 25
    for version in (base + 2, base + 3):
        run.report("c", waited_s, has_steps)
        others_answer(run)
        assert run.coordinator.version == version
    assert "without c (training, no progress" in status(run)
    run.train("c", base=base)  # late in a round
    if mode == "cohort":
        run.train("c")
    others_answer(run)
    run.die()
    with open_ledger(tmp_path) as ledger:
        assert ledger.count(f"updates WHERE client = 'c' AND version > {base + 3}") == 1
        assert verify(ledger) == []


@pytest.mark.parametrize("seed", range(10))
def test_reports_that_are_rounded_and_delayed_show_no_progress(seed):
    rng = random.Random(seed)
    known = hang_detection.HangDetector()
    known.answered("c", 2.0, now=0.0)
    for sent_s in accumulate(rng.uniform(5, 5.1) for _ in range(100)):
        limit = known.limit_after("c", sent_s + rng.uniform(0, 4), PauseReport(int(sent_s)), 30)
        assert 30 <= limit < 35


@MODES
def test_a_site_that_makes_progress_is_awaited_for_hours_after_trainings_of_seconds(tmp_path, mode):
    run = only_c_is_missing(tmp_path, earlier_s=2, mode=mode)
    assert seconds_until_version(run, lambda _: run.report("c", 0, True), 8 * HOUR) is None
    run.train("c", train_s=8 * HOUR)
    assert len(run.coordinator.buffer.closed) == 3
    # Its steps were counted, so the long training does not make the next hang long
    leave_c_behind(run)
    assert seconds_until_version(run, lambda s: run.report("c", s, True), HOUR) == 50


@MODES
@pytest.mark.parametrize("has_begun", [False, True])
def test_a_site_that_dies_is_not_awaited_as_long_as_its_trainings_take(tmp_path, mode, has_begun):
    run = only_c_is_missing(tmp_path, earlier_s=HOUR, mode=mode)
    if has_begun:
        run.report("c", 0)
    assert seconds_until_version(run, lambda _: None, 100) == (50 if has_begun else 25)


def test_sites_whose_work_ends_at_the_same_moment_are_not_absent(tmp_path):
    run = SiteFederation(tmp_path, "abc")
    for site in "abc":
        run.coordinator.on_work(site, run.now + 60)
    run.wait(60)
    for site in "abc":
        run.train(site, base=0)
    assert len(run.coordinator.buffer.closed) == 3


def test_progress_that_never_ends_is_awaited_for_a_week():
    limits = hang_detection.HangDetector()
    limits.limit_after("c", 0.0, PauseReport(0, True), 30)
    assert limits.limit_after("c", 1e7, PauseReport(0, True), 30) == 7 * 24 * HOUR


def test_a_site_that_crashes_in_each_training_and_restarts_is_given_up(tmp_path, said):
    def restart(_):
        run.tell("c", "joined")
        run.report("c", 0)

    run = only_c_is_missing(tmp_path, earlier_s=100, examples=120)
    assert seconds_until_version(run, restart, HOUR) <= 100
    assert any("without c (restarts" in line for line in said)


def test_a_site_that_never_decides_holds_the_first_round_for_a_week(tmp_path):
    run = SiteFederation(tmp_path, "abc", mode="cohort")
    for site in "ab":
        run.tell(site, "joined")
    others_answer(run)
    run.wait(6 * 24 * HOUR)
    assert "c (has not joined). The wait ends in 24 h" in status(run)
    run.wait(24 * HOUR)
    assert run.coordinator.version == 1


def test_the_first_site_that_starts_does_not_finish_the_run_alone(tmp_path):
    run = SiteFederation(tmp_path, "abc")
    while run.now < 620:
        version = run.coordinator.version
        run.train("a")
        assert run.coordinator.version == version or run.now > 600
        run.wait(10)
    version = run.coordinator.version
    run.train("a")
    assert run.coordinator.version == version + 1


def test_a_restarted_aggregator_knows_how_long_a_site_trains(tmp_path):
    run = only_c_is_missing(tmp_path, earlier_s=100, examples=120)
    run.service.leader.pause()
    run.die()
    run.start()
    assert seconds_until_version(run, lambda s: run.report("c", 200 + s), HOUR) == 100


@pytest.mark.parametrize(
    ("aggregation", "key"),
    [
        ({"min_updates": 3}, "aggregation.min_updates"),
        ({"strategy": "median"}, "aggregation.byzantine_updates"),
        ({"on_deadline": "extend", "quorum": 3}, "aggregation.on_deadline"),
    ],
)
def test_the_smallest_number_holds_without_a_site_and_the_status_says_so(
    tmp_path, aggregation, key
):
    run = only_c_is_missing(tmp_path, earlier_s=2, aggregation=aggregation)
    run.tell("c", "left")
    run.wait(HOUR)
    assert run.coordinator.version == 1
    assert "for c (has left)" in status(run)
    assert key in status(run)


@MODES
def test_an_organiser_shortens_a_wait_and_continues_the_run(tmp_path, mode):
    run = only_c_is_missing(tmp_path, mode=mode)
    assert seconds_until_version(run, lambda s: run.report("c", s), HOUR) is None
    for part in (
        "c (training, no progress for 60 min)",
        "in 5 h",
        "aggregation.deadline_s",
    ):
        assert part in status(run)
    run.service.leader.pause()
    run.die()
    table = run.experiment.aggregation.model_copy(update={"deadline_s": 50.0})
    run.experiment = run.experiment.model_copy(update={"aggregation": table})
    version = run.coordinator.version
    run.start()
    for passed_s in (0, 25):
        run.report("c", HOUR + passed_s)
        run.wait(25)
    assert run.coordinator.version == version + 1
    run.die()
    with open_ledger(tmp_path) as ledger:
        assert verify(ledger) == []


def test_a_deadline_that_is_the_trigger_must_not_change(tmp_path):
    aggregation = {"strategy": "fedbuff", "trigger": "deadline"}
    SiteFederation(tmp_path, "abc", aggregation=aggregation).die()
    with pytest.raises(UserError, match=r"aggregation\.deadline_s"):
        SiteFederation(tmp_path, "abc", aggregation=aggregation | {"deadline_s": 5.0})


def test_a_turn_that_hangs_is_a_dropout_although_its_worker_reports_it():
    driver = Driver(task={"clients": 6})
    hung = driver.turn()
    dropped = []
    for still_s in range(0, 1260, 60):
        pause_report = PauseReport(still_s, has_steps=True)
        driver.take(driver.coordinator.on_report(hung.client, driver.now, pause_report))
        dropped += [e.assignments for e in driver.wait(60) if isinstance(e, RecordDropouts)]
    assert any(hung in turns for turns in dropped)


def test_a_round_waits_for_the_turn_that_a_worker_takes_after_a_failed_one():
    driver = Driver(task={"clients": 3}, participation={"mode": "cohort"})
    driver.give()
    slow = driver.turn()
    driver.take(driver.coordinator.on_report(slow.client, driver.now, PauseReport(0)))
    driver.wait(60)
    assert none(MakeVersion, driver.give(to=slow, examples=0) + driver.wait(3))
    assert only(MakeVersion, driver.give()).closed_by == "failures"


@pytest.mark.slow
@MODES
@pytest.mark.parametrize("ending", ["an update", "silence"])
def test_a_pooled_client_gets_no_turn_while_its_training_hangs(mode, ending):
    tables = {"experiment": {"versions": 10**6}, "participation": {"mode": mode}}
    driver = Driver(task={"clients": 4}, **tables)
    coordinator = driver.coordinator
    hung = driver.turn()

    def goes_on(seconds, is_reported):
        """Returns the clients that have had new turns."""
        clients = set()
        for _ in range(seconds // 60):
            if is_reported:
                pause_report = PauseReport(int(driver.now), has_steps=True)
                driver.take(coordinator.on_report(hung.client, driver.now, pause_report))
            for _ in range(12):
                turns = [turn.assignment for turn in coordinator.turns.open.values()]
                turns = [turn for turn in turns if turn != hung]
                clients |= {turn.client for turn in turns}
                for turn in turns:
                    driver.give(to=turn)
                driver.wait(5)
        return clients

    assert hung.client not in goes_on(1500, is_reported=True)
    assert hung.client in coordinator.roster.among("quarantined")
    version = coordinator.version
    assert len(goes_on(60, is_reported=True)) == 3
    assert coordinator.version >= version + 10
    if ending == "an update":
        driver.give(to=hung)
    assert hung.client in goes_on(60 if ending == "an update" else 120, is_reported=False)


def test_an_update_that_arrives_after_its_site_has_left_does_not_bring_it_back(tmp_path):
    run = only_c_is_missing(tmp_path, earlier_s=2)
    base = run.coordinator.version
    run.tell("c", "left")
    run.train("c", base=base)
    version = run.coordinator.version
    for _ in range(3):
        others_answer(run)
    assert run.coordinator.version >= version + 3
    assert "without c (has left)" in status(run)
