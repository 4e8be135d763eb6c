"""A plan with a key that this release does not know: both sides are told its name."""

import numpy as np
import pytest

from fluffle.aggregator.observers.presence import SILENT_S, Presence
from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import Experiment, GlobalModel, Plan, RunStamp, encode
from fluffle.schemas.codec import pack, unpack
from fluffle.worker.services.model_receiver import report_bad_model


def of_a_later_release() -> Envelope:
    """A model whose plan has a key that was not there yet."""
    model = GlobalModel(
        run=RunStamp(run_id="run", run_started=1, epoch=1),
        version=3,
        plan=Plan.of(Experiment(), "delta"),
        tensors={"trainable/0": np.zeros(3, np.float32)},
    )
    head, tensors = unpack(encode(model))
    assert tensors is not None
    head["plan"]["training"]["sharpness"] = 0.1
    return Envelope(pack(head, tensors), model.type, model.message_id, model.headers())


def test_the_aggregator_hears_which_key_a_worker_does_not_know(
    caplog: pytest.LogCaptureFixture,
) -> None:
    # Given a leader, and a worker that gets such a model
    broker = EmbeddedBroker()
    leader, port = broker.aggregator(), broker.worker("old", 1)
    assert leader.lead(1.0)
    leader.consume(1)
    report_bad_model(port, of_a_later_release(), "old")
    assert "plan.training.sharpness" in caplog.text
    caplog.clear()
    # When the leader hears of it, however often
    presence = Presence(lambda: 0.0)
    delivery = leader.receive(1.0)
    assert delivery is not None
    for _ in range(2):
        presence.hear(delivery.envelope.message())
    # Then it says so once, and counts on no such worker
    assert [r.levelname for r in caplog.records] == ["WARNING"]
    assert "worker old cannot take part" in caplog.text
    assert "plan.training.sharpness" in caplog.text
    assert presence.workers == 0


def test_workers_that_take_turns_and_say_nothing_are_told_of_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    now = 0.0
    presence = Presence(lambda: now)
    for now in (0.0, SILENT_S - 1, SILENT_S, 2 * SILENT_S):  # noqa: B007 read by the clock
        presence.watch(2)
    assert [r.levelname for r in caplog.records] == ["WARNING"]
    assert "read the workers' logs" in caplog.text
