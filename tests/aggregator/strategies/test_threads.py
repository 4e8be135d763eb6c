"""Large updates are added up by several threads, with the bytes that one thread gives."""

import os
from types import SimpleNamespace

import numpy as np
import pytest

from fluffle.aggregator.strategies.methods.balanced.strategy import Balanced
from fluffle.aggregator.strategies.methods.fedavg import FedAvg
from fluffle.schemas import tensors_sha256

SHAPES = {"trainable/0": (900, 700), "trainable/1": (5,), "non_trainable/0": (300_000,)}


def after_rounds(strategy):
    rng = np.random.default_rng(0)

    def tensors():
        return {name: rng.standard_normal(shape, np.float32) for name, shape in SHAPES.items()}

    state = strategy.init(tensors())
    for _ in range(2):
        updates = [
            SimpleNamespace(client=str(i), examples=i + 1, tensors=tensors(), metrics={})
            for i in range(6)
        ]
        state = strategy.step(strategy.accept_all(state, [(update, 0) for update in updates]))
    return tensors_sha256(state)


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="only for Linux")
@pytest.mark.parametrize("strategy", [FedAvg("examples"), Balanced(6), Balanced(0)])
def test_the_number_of_cores_changes_no_byte(strategy):
    with_all = after_rounds(strategy)
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    try:
        assert after_rounds(strategy) == with_all
    finally:
        os.sched_setaffinity(0, cores)
