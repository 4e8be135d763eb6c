"""Lengths that were measured where an update was trained."""

from __future__ import annotations

import numpy as np
import pytest

from fluffle.aggregator.coordinator.norms import measure_batch, norms_of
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
    (known,) = measure_batch([SENT], MODEL, sends)
    # The same arrays are the same model, in whichever dict
    assert known.norms(dict(MODEL), sends) == norms_of(SENT, MODEL, sends)
    # For another model, or other values, the update is measured again
    other = {name: array * 2 for name, array in MODEL.items()}
    another = "delta" if sends == "weights" else "weights"
    assert known.norms(other, sends) is None
    assert norms_of(known, other, sends) == norms_of(SENT, other, sends)
    assert norms_of(known, MODEL, another) == norms_of(SENT, MODEL, another)


@pytest.mark.parametrize("sends", ["weights", "delta"])
@pytest.mark.parametrize("dtype", [np.float32, np.float16, np.float64])
def test_updates_that_are_measured_together_have_the_lengths_that_they_have_alone(sends, dtype):
    rng = np.random.default_rng(1)
    shapes = [(), (0,), (1,), (7, 9), (8191,), (8192,), (100, 200)]

    def drawn():
        return {f"trainable/{i}": rng.normal(size=s).astype(dtype) for i, s in enumerate(shapes)}

    model, block = drawn(), [drawn() for _ in range(5)]
    for updates in (block, [*block, drawn() | {"own/count": np.ones(3, dtype)}]):
        found = [one.norms(model, sends) for one in measure_batch(updates, model, sends)]
        assert found == [norms_of(tensors, model, sends) for tensors in updates]


@pytest.mark.parametrize("name", list(MODEL))
@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_an_update_that_is_not_finite_gets_no_length_and_the_others_keep_theirs(name, value):
    broken, huge = ({key: array.copy() for key, array in SENT.items()} for _ in range(2))
    broken[name][-1], huge[name][-1] = value, 1e30  # the square of 1e30 is infinite in float32
    first, second, third = measure_batch([SENT, broken, huge], MODEL, "weights")
    assert first.norms(MODEL, "weights") == norms_of(SENT, MODEL, "weights")
    assert second is None
    assert max(third.norms(MODEL, "weights").values()) == pytest.approx(1e30)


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
        tensors=measure_batch([SENT], MODEL, "weights")[0],
    )
    received = decode(encode(update))
    assert isinstance(received, ClientUpdate)
    assert type(received.tensors) is dict
