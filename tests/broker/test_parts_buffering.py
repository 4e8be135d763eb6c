"""Bodies in parts on our side of the connection: what they take, and whom they keep waiting."""

import dataclasses
import os
import random
import resource
import sys
import threading
import tracemalloc
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from pika.exceptions import ChannelClosedByBroker

from fluffle.base.sizes import MIB
from fluffle.broker import Delivery, Envelope
from fluffle.broker.parts import PLACE, InMemory, Parts, ReceivedParts, UpdateFiles
from fluffle.broker.rabbitmq.amqp.publisher import Publisher
from fluffle.broker.rabbitmq.transfers.update_receiver import UpdateReceiver
from fluffle.broker.topology import Topology


def link():
    return SimpleNamespace(changed=threading.Condition(), call=lambda callback: None)


def test_parts_that_are_on_the_disk_are_not_in_memory(tmp_path):
    updates, whole = UpdateReceiver(link(), Topology(), tmp_path), Envelope(bytes(16 * MIB))
    tracemalloc.start()
    try:
        for tag, piece in enumerate(Parts.anew(whole.size).cut(whole)):
            updates.keep(Delivery(piece, 0, tag))
        del piece
        assert tracemalloc.get_traced_memory()[0] < 2 * MIB
    finally:
        tracemalloc.stop()
        updates.close()


def test_who_begins_many_updates_ends_neither_others_nor_us(tmp_path):
    # Given an aggregator that has files left to open, and an update that has begun to come
    updates, whole = UpdateReceiver(link(), Topology(), tmp_path), Envelope(bytes(2), user_id="a")

    def begin(user):
        part = next(Parts.anew(whole.size, 1).cut(whole))
        updates.keep(Delivery(dataclasses.replace(part, user_id=user), 0, 1))

    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (800, before[1]))
    try:
        begin("a")
        # When somebody else begins more than that, and goes on with none
        for _ in range(1100):
            begin("b")
    finally:
        updates.close()
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
    # Then the first one may still go on
    assert "a" in {user for user, _ in updates._transfers}


def test_a_limit_that_is_learnt_while_parts_are_made_makes_them_shorter():
    publisher = Publisher(link(), lambda channel: None, None, lambda: None)
    said = "PRECONDITION_FAILED - message size 3000 is larger than configured max size 1000"

    def cut():
        yield Envelope(bytes(3000))
        publisher.lost(ChannelClosedByBroker(406, said))
        yield Envelope(bytes(3000))

    assert not publisher.stream(("exchange", "key"), cut())
    assert publisher.limit == 1000


@pytest.mark.parametrize(("place", "body"), [(2, b"xyz"), (4, b"x"), (-1, b"x"), (2, b"")])
def test_a_part_outside_its_message_is_ignored(place, body):
    parts = Parts.anew(4, 2)
    first, second = parts.cut(Envelope(b"abcd"))
    received = ReceivedParts(parts, InMemory)
    for part in (first, Envelope(body, headers={PLACE: place}), second):
        received.add(part)
    assert received.complete
    assert received.take() == b"abcd"


def gathered(files, body, rng):
    """Returns the body, after its parts have arrived in any order."""
    parts = Parts.anew(len(body), 1000)
    received, pieces = ReceivedParts(parts, files.allocate), [*parts.cut(Envelope(body))]
    for part in rng.sample(pieces, len(pieces)):
        received.add(part)
    return received.take()


def test_no_update_changes_one_that_is_still_read(tmp_path):
    files, rng, read = UpdateFiles(tmp_path), random.Random(0), []
    for _ in range(200):
        body = rng.randbytes(rng.randrange(2, 10_000))
        read.append((np.frombuffer(gathered(files, body, rng), np.uint8)[1:], body[1:]))
        if rng.random() < 0.05:
            files.release()
        if rng.random() < 0.1:
            read = rng.sample(read, len(read) // 2)
        assert all(array.tobytes() == sent for array, sent in read)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_updates_take_turns_in_a_file_until_it_is_released(tmp_path):
    def open_files():
        paths = map(os.path.realpath, Path("/proc/self/fd").iterdir())
        return [path for path in paths if path.startswith(str(tmp_path.resolve()))]

    files, rng = UpdateFiles(tmp_path), random.Random(0)
    gathered(files, bytes(5000), rng)
    (first,) = open_files()
    for size in (3000, 7000):
        gathered(files, bytes(size), rng)
        assert open_files() == [first]
    files.release()
    assert not open_files()
