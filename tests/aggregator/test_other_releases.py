"""What a leader makes of the messages of other protocols."""

from dataclasses import replace

import pytest

from fluffle.broker import Envelope
from fluffle.broker.transport import refusal_of
from fluffle.schemas import Event
from fluffle.schemas.wire.protocol import PROTOCOL, RELEASE, Mismatch
from tests.aggregator.scripted import Federation

LATER = Mismatch(PROTOCOL + 1, "7.1.0")


def tell(run, envelope):
    run.worker.emit(envelope)
    while run.service.pump(0):
        pass


@pytest.mark.parametrize("is_readable", [True, False])
def test_a_sender_is_named_once_and_not_blamed(tmp_path, said, is_readable):
    run = Federation(tmp_path)
    run.answer(1)
    event = Event(run=run.service.coordinator.run, kind="unable", worker="far", reason="why")
    sent = replace(Envelope.of(event), mismatch=LATER)
    for _ in range(5):
        tell(run, sent if is_readable else replace(sent, content=b"another form"))
    (line,) = [one for one in said if "far" in one]
    assert line.startswith(f"the aggregator has Fluffle {RELEASE}, but far has Fluffle 7.1.0")


def test_a_refusal_from_before_the_aggregators_upgrade_is_forgotten(tmp_path, said):
    run = Federation(tmp_path)
    run.answer(1)
    refusal = refusal_of(replace(run.worker.newest_model(), mismatch=LATER), "far")
    run.die()
    run.start()
    tell(run, refusal)
    assert not any("far" in line for line in said)
