"""Messages of a newer Fluffle: said in a line, and left to who can read them."""

from __future__ import annotations

import msgpack
import pytest

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import SCHEMA_VERSION, Assignment, RunStamp, UserError, encode
from fluffle.worker.services.model_receiver import why_no_model
from fluffle.worker.services.worker import WorkerService
from tests.worker.sharing import shared

TURN = Assignment(
    run=RunStamp(run_id="run", run_started=1, epoch=1),
    **{"assignment_id": "run:1:c", "client": "c", "turn": 1, "version": 0},
)


def newer(message: Assignment) -> Envelope:
    """The same, as a later schema may have it."""
    body = msgpack.packb({**msgpack.unpackb(encode(message)), "schema": SCHEMA_VERSION + 1})
    return Envelope(body, message.type, message.message_id, message.headers())


@pytest.mark.timeout(30)
def test_a_worker_leaves_a_turn_that_it_cannot_read_to_others() -> None:
    # Given a turn of a later schema
    broker = EmbeddedBroker()
    aggregator = broker.aggregator()
    assert aggregator.lead(1.0)
    aggregator.assign([newer(TURN)], expires_s=1e6)
    # When a worker takes it
    port = broker.worker("old", 1)
    with pytest.raises(
        UserError, match=r"\(the message has schema 2, .* up to 1\), because this worker is old"
    ):
        WorkerService(shared(port, "old"), 1).run()
    port.close()
    # Then another gets it
    delivery = broker.worker("new", 1).receive_assignment(0.0)
    assert delivery is not None
    assert delivery.envelope.message_id == TURN.message_id


def test_a_model_that_cannot_be_read_says_which_side_may_be_old() -> None:
    assert why_no_model(newer(TURN)) == (
        "cannot read a model from the aggregator (the message has schema 2, but this Fluffle "
        "reads only schemas up to 1). If this Fluffle is older than the aggregator's, install the "
        "same release here."
    )
