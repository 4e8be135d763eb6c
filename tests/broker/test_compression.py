"""On slow links, fewer bytes travel, and every message arrives as it was sent."""

import numpy as np
import pytest

from fluffle.base.sizes import MIB
from fluffle.broker import Envelope
from fluffle.broker.compression import compress
from fluffle.broker.parts import COMPRESSED, MAX_PART_BYTES, PLACE, InMemory, Parts, ReceivedParts
from fluffle.broker.rabbitmq.transfers.model_differences import CHAIN
from fluffle.broker.rabbitmq.transfers.parts_download import Download
from fluffle.schemas import GlobalModel
from fluffle.schemas.messages import model_order
from fluffle.schemas.tensors import DTYPES
from tests.broker.conftest import PATIENCE_S
from tests.broker.far_worker import PLAN, RUN, SIZE
from tests.broker.far_worker import announce as announce
from tests.broker.far_worker import far as far
from tests.broker.far_worker import leader as leader
from tests.broker.sized_updates import update_of

BODIES = {
    "floats": np.random.default_rng(0).standard_normal(50_001, np.float32).tobytes(),
    "zeros": bytes(200_003),
    "masked": np.random.default_rng(0).bytes(200_002),
}


@pytest.mark.parametrize("kind", BODIES)
def test_compressed_parts_give_the_same_bytes_and_are_never_longer(kind):
    body = BODIES[kind]
    parts = Parts("name", len(body), length=50_000, compresses=True)
    sent = [*parts.cut(Envelope(body))]
    received = ReceivedParts(parts, InMemory)
    for part in reversed(sent):
        received.add(part)
    assert received.take() == body
    assert max(part.size for part in sent) <= parts.length
    assert (sum(part.size for part in sent) < 0.9 * len(body)) == (kind != "masked")


@pytest.mark.parametrize(
    ("body", "size"),
    [
        (b"not compressed" * 100, 1000),
        (compress(BODIES["floats"])[:-1000], len(BODIES["floats"])),
        (compress(bytes(1000)), 1001),
        (compress(bytes(1000)), -1),
        (compress(bytes(MIB)).rstrip(b"\0"), MIB),
        (compress(bytes(MAX_PART_BYTES + 1)), MAX_PART_BYTES + 1),
    ],
    ids=["other bytes", "cut", "too short", "negative", "shrunk too much", "too long"],
)
def test_a_part_that_does_not_give_its_size_is_ignored(body, size):
    received = ReceivedParts(Parts("name", 8 * MIB), InMemory)
    received.add(Envelope(body, headers={PLACE: 0, COMPRESSED: size}))
    assert received.prefix == 0


def trained(number):
    """Each version changes the weights by about a thousandth."""
    weights = np.random.default_rng(0).standard_normal(SIZE // 4, np.float32)
    weights += 1e-3 * np.random.default_rng(number).standard_normal(SIZE // 4, np.float32)
    others = {
        f"non_trainable/{name}": np.full((2, 3), number % 2, one) for name, one in DTYPES.items()
    }
    others |= {"non_trainable/empty": np.zeros(0), "non_trainable/scalar": np.array(number)}
    tensors = {"trainable/w": weights} | others
    return Envelope.of(GlobalModel(run=RUN, version=number, plan=PLAN, tensors=tensors))


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_after_a_slow_upload_less_travels_in_both_directions(leader, far, proxy, announce, rabbit):
    def uploaded(update):
        before = proxy.up
        far.submit(update)
        delivery = leader.receive(PATIENCE_S)
        assert delivery.envelope.sha256() == update.sha256()
        leader.ack([delivery])
        return (proxy.up - before) / SIZE

    def downloaded(model):
        before, held = far.bytes_down, far.wait_model(None, 0)
        announce(model)
        arrived = far.wait_model(held and model_order(held.headers), PATIENCE_S)
        assert arrived.sha256() == model.sha256()
        assert not any(array.flags.writeable for array in arrived.model().tensors.values())
        return (far.bytes_down - before) / SIZE

    # Given that nobody has had a slow link, the leader offers no difference
    assert downloaded(trained(1)) > 1
    assert CHAIN not in far.newest_model().headers
    # When an upload is slow
    proxy.limit(2 * SIZE)
    assert uploaded(update_of(SIZE)) > 1
    # Then the next one is compressed, and so are the differences between models
    assert uploaded(update_of(SIZE)) < 0.7
    proxy.limit(1e9)
    assert downloaded(trained(2)) > 1
    assert downloaded(trained(3)) < 0.7
    # And who has missed a version gets the whole model
    announce(trained(4))
    assert downloaded(trained(5)) > 1
    # And a client that knows nothing of differences finds the usual message
    parts, link = Parts.of(far.newest_model().headers), far._consuming
    with link.changed:
        whole = Download(link, rabbit.topology.model_parts.name, ReceivedParts(parts, InMemory))
        assert whole.body(lambda: True) == trained(5).body
