"""With ``[dp_sgd]``, no client trains more often than planned, and the run then finishes."""

import random
from collections import Counter

import pytest

from fluffle.aggregator.ledger.view import open_ledger, read_run_meta
from fluffle.schemas import UserError
from fluffle.schemas.study.proposals import TRAININGS_DONE
from fluffle.worker.services.turn_answers import failed_update
from tests.aggregator.scripted import Federation
from tests.aggregator.scripted_sites import SiteFederation
from tests.aggregator.timed_clients import TimedClients

DP_SGD = {"epsilon": 1.0, "clip_norm": 1.0}
MODES = pytest.mark.parametrize("mode", ["concurrent", "cohort"])


def limited(trainings: int) -> dict:
    return {"experiment": {"versions": 1000}, "dp_sgd": DP_SGD | {"trainings": trainings}}


def arrived_in(folder) -> Counter[str]:
    with open_ledger(folder) as ledger:
        return ledger.arrived_updates()


@pytest.mark.parametrize("seed", range(48))
def test_each_client_trains_as_often_as_planned_and_the_last_buffer_is_used(seed):
    rng = random.Random(seed)
    clients = rng.choice([3, 3, 7, 7, 100])
    sites = [f"s{number}" for number in range(clients)]
    participation = [
        {},
        {"concurrency": 2},
        {"once_per_version": True},
        {"assignment_deadline_s": 4.0},
        {"mode": "cohort"},
        {"mode": "cohort", "sampling_rate": 0.4},
        {"mode": "cohort", "sampling_rate": 0.4, "over_selection": 1.5},
        {"mode": "cohort", "sampling_rate": 0.4, "assignment_deadline_s": 4.0},
        {"residents": sites},
        {"residents": sites, "mode": "cohort"},
    ][seed % 10]
    tables = limited(rng.randint(1, 3)) | {
        "task": {"clients": 0 if "residents" in participation else clients},
        "participation": participation,
        "aggregation": {"on_deadline": rng.choice(["step", "extend"])},
    }
    run = TimedClients([rng.uniform(1, 2) for _ in sites[1:]] + [15], tables)
    assert (run.finish.status, run.coordinator.updates > 0) == ("finished", True)
    assert f"because {clients} of {clients} clients have done" in run.finish.detail
    assert (len(run.arrived), min(run.arrived.values())) == (clients, run.limit)
    assert not run.finish.unused


@pytest.mark.parametrize(
    "tables",
    [
        {},
        {"participation": {"mode": "cohort", "sampling_rate": 0.5}},
        {"participation": {"mode": "cohort", "sampling_rate": 0.5, "over_selection": 2.0}},
        {
            "task": {"clients": 0},
            "participation": {"mode": "cohort", "residents": list("abcdef")},
            "aggregation": {"quorum": 3},
        },
    ],
)
def test_the_default_number_of_trainings_lasts_for_all_versions(tables):
    run = TimedClients([1] * 6, {"experiment": {"versions": 12}, "task": {"clients": 6}} | tables)
    assert run.finish.detail == "12 versions made"


@pytest.mark.parametrize("noise", [0.02, 0.2])
def test_the_model_stays_near_the_optimum_while_only_a_slow_client_trains(noise):
    """Without the last updates of the finished clients, it would go to that client's optimum."""
    tables = limited(20) | {"task": {"clients": 3}}
    rounds = TimedClients([1, 1, 10], tables | {"participation": {"mode": "cohort"}}, noise)
    assert TimedClients([1, 1, 10], tables, noise).error < 1.5 * rounds.error + 0.01


@MODES
def test_a_restart_gives_no_further_trainings(tmp_path, mode):
    run = Federation(tmp_path, participation={"mode": mode}, **limited(2))
    for turns in (1, 5, 3, 2, 3):
        run.answer(turns)
        run.service.pause()
        run.die()
        run.start()
    assert arrived_in(run.finish()) == dict.fromkeys("01234567", 2)
    assert run.service.outcome == "finished"


def test_a_rejected_update_uses_up_a_training_also_after_a_restart(tmp_path):
    run = SiteFederation(tmp_path, "ab", mode="cohort", **limited(2))
    run.train("a", factor=float("nan"))
    run.train("b")
    run.die()
    run.start()
    run.train("a")
    run.train("b")
    assert (run.service.outcome, run.coordinator.version) == ("finished", 2)


def test_a_run_finishes_if_a_site_has_paid_for_an_update_that_never_came(tmp_path):
    run = SiteFederation(tmp_path, "abc", aggregation={"min_updates": 3}, **limited(2))
    for site in "abcab":
        run.train(site)
    run.tell("c", "unable", TRAININGS_DONE)
    run.wait(15)
    assert (run.service.outcome, run.coordinator.version) == ("finished", 1)


def test_a_client_that_always_fails_does_not_fail_the_run(tmp_path):
    class OneIsEmpty(Federation):
        def update(self, turn):
            if turn.client == "1":
                return failed_update(turn, "worker", turn.version, UserError("no examples"))
            return super().update(turn)

    assert read_run_meta(OneIsEmpty(tmp_path, **limited(2)).finish())["status"] == "finished"


@pytest.mark.parametrize(("sites", "versions"), [("abc", 20), ("abcde", 11)])
def test_a_resume_must_keep_the_planned_trainings(tmp_path, sites, versions):
    SiteFederation(tmp_path, "abc", experiment={"versions": 10}, dp_sgd=DP_SGD).die()
    changed = {"experiment": {"versions": versions}}
    with pytest.raises(UserError, match=r"new run with more trainings.*set dp_sgd\.trainings = 10"):
        SiteFederation(tmp_path, sites, dp_sgd=DP_SGD, **changed)
    SiteFederation(tmp_path, sites, **limited(10) | changed).die()


@MODES
def test_later_turns_repeat_a_clients_noisy_count_also_after_a_restart(tmp_path, mode):
    run = Federation(tmp_path, participation={"mode": mode}, **limited(5))

    def told() -> dict[str, int | None]:
        turns = run.service.coordinator.turns.open.values()
        return {turn.client: turn.assignment.noisy_count for turn in turns}

    run.answer()  # version 0
    assert {*told().values()} == {None}
    for _ in range(3):
        run.answer(8)
    before = told()
    run.service.pause()
    run.die()
    run.start()
    with open_ledger(tmp_path) as ledger:
        firsts = "SELECT client, examples, MIN(turn) FROM updates WHERE turn > 0 GROUP BY client"
        sent = {client: count for client, count, _ in ledger.query(firsts)}
    for counts in (before, told()):
        assert counts
        assert counts.items() <= sent.items()
