"""Requests for clients' states, and a leader that answers them."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import numpy as np

from fluffle.broker import Envelope
from tests.broker.conftest import PATIENCE_S


def request(client):
    return Envelope(client.encode(), "state-request")


def state_of(client):
    """Each client's bytes are different, and as many as its number says."""
    return np.random.default_rng(int(client)).bytes(int(client))


@contextmanager
def answering(leader, ignores=0):
    """Inside, the leader answers requests, but not the first ones. Yields the answered clients."""
    answered, stop = [], threading.Event()

    def answer(client):
        answered.append(client)
        return Envelope(state_of(client))

    def serve():
        seen = 0
        while not stop.is_set():
            if (delivery := leader.receive(0.05)) and (seen := seen + 1) > ignores:
                client = bytes(delivery.envelope.body).decode()
                leader.send_state(delivery.envelope, lambda client=client: answer(client))

    assert leader.can_send_states()
    leader.consume(8)
    with ThreadPoolExecutor(1) as pool:
        served = pool.submit(serve)
        try:
            yield answered
        finally:
            stop.set()
            served.result(PATIENCE_S)


def fetched(worker, client):
    return bytes(worker.fetch_state(request(client), lambda: True).body)
