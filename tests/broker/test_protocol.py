"""The protocol's number on a real broker, with a later release at the other end."""

from contextlib import closing
from dataclasses import replace

import pytest

from fluffle.broker import Envelope
from fluffle.schemas import Assignment, RunStamp
from fluffle.schemas.wire.headers import PASSED
from fluffle.schemas.wire.protocol import PROTOCOL, RELEASE, Mismatch
from tests.broker.conftest import PATIENCE_S

LATER = {"protocol": PROTOCOL + 1, "release": "7.1.0"}
RUN = RunStamp(run_id="run", run_started=1, epoch=1)
TURN = Assignment(run=RUN, assignment_id="run:1:0", client="0", turn=1, version=0)


@pytest.mark.parametrize(
    ("headers", "theirs"),
    [
        ({}, "Fluffle 0.9.0 or older"),
        (LATER, "Fluffle 7.1.0"),
        ({"protocol": 99}, "protocol 99"),
        ({"protocol": 99, "release": RELEASE}, "protocol 99"),
        ({"protocol": 99, "release": "\x1b[2J"}, "protocol 99"),
        ({"protocol": str(PROTOCOL)}, "protocol 0"),
    ],
)
def test_the_line_names_both_ends(headers, theirs):
    line = Mismatch.of(headers).contrast("a", "b")
    assert line.startswith(f"a has Fluffle {RELEASE}")
    assert line.endswith(f"but b has {theirs}")


def test_only_the_number_is_compared():
    assert Mismatch.of({"protocol": PROTOCOL}) is None
    assert Mismatch.of({"protocol": PROTOCOL, "release": "7.1.0"}) is None


@pytest.mark.rabbitmq
def test_a_plain_client_finds_the_number_and_the_release_in_the_headers(rabbit, ports, update):
    ports.leader(rabbit.broker)
    ports.worker(rabbit.broker).submit(update("one"))
    with closing(rabbit.connect()) as connection:
        _, properties, _ = connection.channel().basic_get(rabbit.topology.updates.name)
    assert (properties.headers["protocol"], properties.headers["release"]) == (PROTOCOL, RELEASE)


@pytest.mark.rabbitmq
@pytest.mark.parametrize("is_readable", [True, False])
def test_a_worker_hands_on_a_turn_and_works_again_after_the_upgrade(
    is_readable, rabbit, ports, model, until, said
):
    leader = ports.leader(rabbit.broker)
    leader.consume(8)
    worker = ports.worker(rabbit.broker)
    turn = Envelope.of(TURN, LATER)
    leader.assign([turn if is_readable else replace(turn, content=b"another form")], 600)

    def has_refused():
        assert worker.receive_assignment(0.1) is None
        return any(f"{RELEASE}, but the last aggregator has Fluffle 7.1.0" in one for one in said)

    until(has_refused)
    heard = [leader.receive(PATIENCE_S).envelope for _ in range(1 + is_readable)]
    (event,) = [one.message() for one in heard if PASSED not in one.headers]
    assert (event.kind, event.run) == ("unable", RUN)
    assert f"{RELEASE}, but the aggregator has Fluffle 7.1.0" in event.reason
    until(lambda: rabbit.ready("assignments") == (0 if is_readable else 1))
    # When an aggregator with the worker's protocol takes over
    leader.purge_assignments()
    leader.publish_model(model(0))
    leader.assign([Envelope.of(TURN)], 600)
    assert worker.receive_assignment(PATIENCE_S).envelope.message() == TURN
