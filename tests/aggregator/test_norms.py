"""Lengths that were measured where an update was trained."""

from __future__ import annotations

import numpy as np
import pytest

from fluffle.aggregator.coordinator.norms import Measured, norms_of
from fluffle.schemas import ClientUpdate, RunStamp, Tensors, decode, encode

MODEL: Tensors = {
    "trainable/0": np.full(20_000, 0.5, np.float32),
    "non_trainable/0": np.ones(3, np.float32),
}
SENT: Tensors = {name: array + np.float32(0.25) for name, array in MODEL.items()}


@pytest.mark.parametrize("sends", ["weights", "delta"])
def test_a_measured_length_counts_only_for_the_model_from_which_it_was_measured(
    sends: str,
) -> None:
    measured = Measured(SENT, MODEL, sends)
    # The same arrays are the same model, in whichever dict
    assert measured.norms(dict(MODEL), sends) == norms_of(SENT, MODEL, sends)
    # For another model, or other values, the update is measured again
    other = {name: array * 2 for name, array in MODEL.items()}
    another = "delta" if sends == "weights" else "weights"
    assert measured.norms(other, sends) is None
    assert norms_of(measured, other, sends) == norms_of(SENT, other, sends)
    assert norms_of(measured, MODEL, another) == norms_of(SENT, MODEL, another)


def test_no_message_can_claim_a_length() -> None:
    update = ClientUpdate(
        run=RunStamp(run_id="r", run_started=0, epoch=1),
        update_id="u",
        client="0",
        turn=1,
        base_version=0,
        worker="w",
        sends="weights",
        examples=1,
        tensors=Measured(SENT, MODEL, "weights"),
    )
    received = decode(encode(update))
    assert isinstance(received, ClientUpdate)
    assert type(received.tensors) is dict
