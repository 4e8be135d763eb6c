"""Updates of a given size."""

import numpy as np

from fluffle.broker import Envelope
from fluffle.schemas import ClientUpdate, RunStamp
from tests.broker.conftest import STARTED


def update_of(size):
    array = np.arange(size // 4, dtype=np.float32)
    run = RunStamp(run_id="run", run_started=STARTED, epoch=1)
    origin = {"update_id": "run:1:0", "client": "0", "turn": 1, "base_version": 0, "worker": "w"}
    tensors = {"trainable/0": array}
    return Envelope.of(ClientUpdate(run=run, **origin, sends="delta", examples=1, tensors=tensors))
