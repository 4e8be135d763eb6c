"""A site that the run does not list cannot act as an evaluator."""

from dataclasses import replace

import pytest

from fluffle.broker import Envelope
from fluffle.schemas import ClientUpdate, Evaluation, Experiment
from tests.aggregator.scripted_sites import MODEL, SiteFederation

TRUSTED = {"trusted_users": ["centre"]}


def send(run, message, user):
    run.worker.submit(replace(Envelope.of(message), user_id=user))
    run.settle()


def evaluates(run, user):
    message = Evaluation(run=run.coordinator.run, version=0, worker=user, metrics={}, examples=9)
    send(run, message, user)
    return run.coordinator.evaluations.newest == message


def test_only_trusted_users_send_first_weights_and_evaluations(tmp_path, said):
    run = SiteFederation(tmp_path, "ab", initial=None, identity="broker", participation=TRUSTED)
    turn = {"update_id": "run:0:0", "client": "0", "turn": 0, "base_version": 0, "worker": "e"}
    first = ClientUpdate(
        run=run.coordinator.run, sends="initial", examples=0, tensors=MODEL, **turn
    )
    for user, phase in [("invited", "initialising"), ("a", "initialising"), ("centre", "running")]:
        send(run, first, user)
        assert run.coordinator.phase == phase
    assert [user for user in ("invited", "a", "centre") if evaluates(run, user)] == ["centre"]
    assert any("of invited" in line and "trusted_users" in line for line in said)


def test_without_the_key_a_removed_site_is_refused_and_an_unknown_user_is_named(tmp_path, said):
    SiteFederation(tmp_path, "ab", identity="broker").die()
    run = SiteFederation(tmp_path, "a", identity="broker")
    assert not evaluates(run, "b")
    assert all(evaluates(run, user) for user in ("evaluator", "centre", "centre"))
    (line,) = [line for line in said if "acts as an evaluator" in line]
    assert "user centre" in line


def test_the_key_needs_verified_senders_that_are_no_sites(said):
    assert Experiment(participation=TRUSTED).participation.trusted_users is None
    assert any("trusted_users has no effect" in line for line in said)
    with pytest.raises(ValueError, match="names the site centre"):
        Experiment(participation={"residents": ["centre"], **TRUSTED})
