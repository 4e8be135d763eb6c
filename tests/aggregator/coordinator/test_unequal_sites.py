"""Sites with default keys: slow, late, broken or withdrawn."""

from itertools import permutations

import numpy as np
import pytest

from fluffle.aggregator.ledger.summary import summarise
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.strategies.arithmetic.state_operations import entry_of
from fluffle.aggregator.strategies.methods.balanced.cache_entries import last_deltas
from fluffle.aggregator.verify import verify
from fluffle.aggregator.verify.replay import replay
from fluffle.monitor.participation_warnings import participation_warnings
from fluffle.schemas import UserError
from fluffle.schemas.study.proposals import WITHDRAWN
from fluffle.schemas.wire.headers import RATIONED
from tests.aggregator.scripted_sites import SiteFederation


def sites(folder, names, **tables):
    return SiteFederation(folder, names, aggregation={"keep_updates": True}, **tables)


def train(run, names, times=1, **how):
    for _ in range(times):
        for name in names:
            run.train(name, **how)


def rounds(run, names, times=1, **how):
    """These sites need a second for each training."""
    for _ in range(times):
        run.wait(1)
        train(run, names, **how)
        run.wait(1)


def ended(run):
    """Stops the run and checks its record. Returns its summary."""
    run.die()
    with open_ledger(run.folder) as ledger:
        assert verify(ledger) == []
        assert replay(ledger).problem is None
        return summarise(ledger)


def rejected(run):
    return [client["client"] for client in ended(run)["failed_clients"]]


@pytest.mark.parametrize("base", [0, None], ids=["slow", "late"])
def test_an_honest_site_counts_when_the_others_have_converged(tmp_path, base):
    run = sites(tmp_path, "abcd")
    train(run, "abc", factor=100)
    train(run, "abc", 25, factor=1e-6)
    run.die()
    run.start()
    run.train("d", factor=300, base=base)
    train(run, "ab", factor=1e-6)
    train(run, "abc", factor=100)  # the model has moved, so these are long again
    assert rejected(run) == []


def test_a_site_that_has_converged_cannot_send_a_long_update(tmp_path):
    run = sites(tmp_path, "abc")
    train(run, "abc", factor=100)
    train(run, "abc", 25, factor=1e-6)
    run.train("a", factor=100)
    assert rejected(run) == ["a"]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("order", ["xab", "axb", "abx"])
def test_an_outlier_among_the_first_updates_is_kept_out(tmp_path, order, restarts):
    run, clean = sites(tmp_path / "run", "abx"), sites(tmp_path / "clean", "abx")
    for site in order:
        run.train(site, factor=1000 if site == "x" else 1)
        if restarts:
            run.service.leader.pause()
            run.die()
            run.start()
    train(clean, "ab")
    for one in (run, clean):
        one.wait(10)
        assert one.coordinator.version == 1
    np.testing.assert_equal(run.coordinator.buffer.model, clean.coordinator.buffer.model)
    assert (rejected(run), rejected(clean)) == (["x"], [])


@pytest.mark.parametrize("order", list(permutations("abx")), ids="".join)
def test_one_very_short_first_update_shuts_nobody_out(tmp_path, order):
    run = sites(tmp_path, "abx")
    for _ in range(2):
        base = run.coordinator.version
        for site in order:
            run.train(site, factor=1e-6 if site == "x" else 100, base=base)
        run.wait(10)
    buffer = run.coordinator.buffer
    assert {update.client for update in [*buffer.closed, *buffer.records]} == set(order)


def test_a_run_that_rejects_most_sites_ends_and_names_the_rollback(tmp_path):
    run = sites(tmp_path, "abc", evaluation={"every_updates": 0})
    train(run, "abc", 5)
    for attempt in range(3):
        train(run, "ab", factor=1e4, attempt=attempt)
    summary = ended(run)
    assert summary["status"] == "failed"
    assert "(a, b)" in summary["detail"]
    assert "fluffle rollback" in summary["detail"]


def test_a_site_whose_updates_are_always_far_longer_is_named(tmp_path):
    run = sites(tmp_path, "abx")
    for _ in range(3):
        train(run, "ab")
        run.train("x", factor=30)
    (warning,) = participation_warnings(ended(run))
    assert "far larger than the others': client x (30 ×)" in warning


def test_a_run_whose_updates_change_nothing_says_so(tmp_path):
    run = sites(tmp_path, "abc")
    train(run, "abc", factor=0)
    (warning,) = participation_warnings(ended(run))
    assert "no update has changed a weight" in warning


def test_the_deadline_waits_for_a_site_at_work_but_not_for_one_that_is_gone(tmp_path):
    run = sites(tmp_path, "ac")
    train(run, "a")
    for _ in range(60):
        run.tell("c", "training")
        run.wait(20)
    assert run.coordinator.version == 0
    run.wait(20)
    assert run.coordinator.version == 1


@pytest.mark.parametrize(
    ("examples", "versions", "headers", "waits"),
    [
        (50, 100, {}, True),
        (None, 100, {}, True),
        (5, 100, {}, False),
        (50, 10_000, {}, False),
        (50, 10_000, {RATIONED: 1}, True),
    ],
)
def test_fast_sites_rest_only_if_a_budget_binds(tmp_path, examples, versions, headers, waits):
    run = sites(tmp_path, "abcd", experiment={"versions": versions})
    if examples:
        run.wait(1)
        run.train("d", examples=examples)
        train(run, "abc")
    run.tell("d", "training")
    before = run.coordinator.version
    for _ in range(8):
        run.tell("d", "training")
        if not run.coordinator.buffer.size:
            rounds(run, "abc", **headers)
    reached = run.coordinator.version
    assert reached - before == (3 if waits else 8)
    run.tell("d", "left")
    run.wait(10)
    assert not waits or run.coordinator.version == reached + 1
    assert rejected(run) == []


@pytest.mark.parametrize("restarts", [False, True])
def test_a_site_that_withdraws_is_forgotten_until_it_answers_again(tmp_path, restarts):
    def remembered():
        entries = last_deltas(run.coordinator.buffer.state)
        return "".join(site for site in "abcd" if entries[entry_of(site)].tensors)

    run = sites(tmp_path, "abcd")
    train(run, "dabc")
    run.tell("d", "unable", "the disk is full")
    train(run, "abc", 10)
    assert remembered() == "abcd"
    run.tell("d", "unable", f"{WITHDRAWN}the study")
    if restarts:
        run.die()
        run.start()
    rounds(run, "abc")
    run.wait(10)
    assert remembered() == "abc"
    rounds(run, "dabc")
    assert remembered() == "abcd"
    assert rejected(run) == []


def test_a_damaged_file_of_a_remembered_update_names_the_remedy(tmp_path):
    run = sites(tmp_path, "abc")
    train(run, "abc")
    run.die()
    next(tmp_path.glob("weights/cache_*")).write_bytes(b"damaged")
    with pytest.raises(UserError, match=f"fluffle rollback {tmp_path} --version 1 --out"):
        run.start()
