"""Differences between models on RabbitMQ. The oracle is the rounding of the exact model."""

# ruff: noqa: F811

import numpy as np
import pytest

from fluffle.broker import Envelope
from fluffle.schemas import Experiment, GlobalModel, Plan, tensors_sha256, transforms
from fluffle.schemas.messages import model_order
from fluffle.schemas.tensors import spec
from fluffle.schemas.weights.rounded_model import as_received
from fluffle.site.gate.gate import Gate
from fluffle.site.service.service import SiteService
from tests.broker.conftest import PATIENCE_S
from tests.broker.far_worker import RUN, SIZE, TABLES, announce, answer, far, leader, running  # noqa: F401

pytestmark = pytest.mark.rabbitmq

W = "trainable/w"
PLAN = Plan.of(Experiment.model_validate(TABLES | {"transfer": {"bits": "auto"}}), "delta")
#: A whole model needs nearly a quarter of the exact bytes, and a few differences less than this.
FEW = SIZE / 8


def version(number, run=RUN, **fields):
    first, drift = np.random.default_rng(0).standard_normal((2, SIZE // 4), np.float32)
    tensors = {W: first + number * drift / 1000}
    return Envelope.of(GlobalModel(run=run, version=number, plan=PLAN, tensors=tensors, **fields))


def fetch(port, model):
    """Check that the port gets this model. Returns the bytes that it has needed."""
    before = port.bytes_down
    *first, attempt = model_order(model.headers)
    received = port.wait_model((*first, attempt - 1), PATIENCE_S)
    hashes = {tensors_sha256(as_received(one.model()).tensors) for one in (received, model)}
    assert len(hashes) == 1
    return port.bytes_down - before


@pytest.mark.slow
def test_only_a_worker_that_is_new_or_far_behind_gets_a_whole_model(far, announce):
    is_whole = {}
    for number in range(17):
        announce(model := version(number))
        if number in (0, 1, 4, 15, 16):
            is_whole[number] = fetch(far, model) > FEW
    assert is_whole == {0: True, 1: False, 4: False, 15: True, 16: False}


@pytest.mark.slow
def test_missed_deadlines_do_not_put_a_worker_further_behind(far, announce):
    announce(version(0))
    fetch(far, version(0))
    for attempt in range(10):
        announce(version(1, attempt=attempt))
    announce(version(2))
    assert fetch(far, version(2)) < FEW


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2))
def test_no_order_of_events_leads_to_another_model(seed, leader, far, proxy, ports, rabbit):
    rng = np.random.default_rng(seed)
    events = ["skip", "skip", "next", "again", "reset", "leader", "backup", "rollback", "restart"]
    run, number = RUN, 20
    for attempt, event in enumerate(rng.permutation(events * 2)):
        number += {"again": 0, "leader": 0, "backup": -2, "rollback": -5}.get(event, 1)
        if event in ("leader", "backup"):
            leader.close()
            leader = ports.leader(rabbit.broker)
            run = run.model_copy(update={"epoch": run.epoch + 1})
        if event == "rollback":
            run = run.model_copy(
                update={"run_id": f"r{attempt}", "run_started": run.run_started + 1}
            )
        if event == "reset":
            proxy.reset_at(down=[proxy.down + 10_000])
        if event == "restart":
            far.drop_download()
        leader.publish_model(model := version(number, run, attempt=attempt))
        if event != "skip":
            fetch(far, model)
    assert proxy.resets


def test_a_model_with_a_wrong_hash_is_replaced_by_the_whole_one(far, announce, said):
    announce(version(0))
    far.wait_model(None, PATIENCE_S).model().tensors[W][7] += 100  # as by faulty memory
    announce(version(1))
    assert fetch(far, version(1)) > FEW
    assert any("hash" in line and "whole model" in line for line in said)


def test_differences_that_the_broker_has_lost_are_replaced_by_the_whole_model(
    leader, far, announce
):
    announce(version(0))
    fetch(far, version(0))
    announce(version(1))
    assert leader._models._parts.clear()
    announce(version(2))
    assert fetch(far, version(2)) > FEW


@pytest.mark.slow
def test_a_site_sends_its_own_change_and_keeps_the_exact_model(
    leader, far, announce, ports, rabbit, tmp_path, until
):
    evaluator = ports.worker(rabbit.broker, "evaluator")
    evaluator.want_exact_models()
    with running(SiteService(Gate(far), "far", models_folder=tmp_path)):
        for model in (version(1), version(2)):
            announce(model)
            update = answer(leader)
        until(lambda: evaluator.wait_notice(model_order(version(1).headers), 0))
        assert evaluator.wait_model(None, PATIENCE_S).sha256() == model.sha256()
        announce(version(2, attempt=1, final=True))
        until((tmp_path / "run/report.json").exists)
    exact = model.content.tensors
    assert update.received_bytes + update.tensors[W].nbytes < FEW
    # A change is 1 up to float32's error, so its random rounding rarely gives 0 or 2.
    change = transforms.restore(PLAN.update, update.tensors, spec(exact))[W]
    assert np.count_nonzero(change != 1) < 10
    assert np.array_equal(np.load(tmp_path / "run/model.npz")["w"], exact[W])
