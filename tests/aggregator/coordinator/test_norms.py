"""Lengths that were measured where an update was trained."""

import numpy as np
import pytest

from fluffle.aggregator.coordinator.norms import measured, norms_of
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
    known = measured(SENT, MODEL, sends)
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
def test_each_value_counts_once_in_a_tensor_of_any_size(sends, dtype):
    rng = np.random.default_rng(1)
    for shape in [(), (0,), (1,), (7, 9), (8191,), (8192,), (100, 200), (2**18,), (2**18 + 8195,)]:
        # Small whole numbers add up without rounding.
        sent, base = rng.integers(-9, 9, size=(2, *shape))
        moved = sent if sends == "delta" else sent - base
        update, model = ({"trainable/0": np.asarray(one, dtype)} for one in (sent, base))
        assert norms_of(update, model, sends) == {"trainable": np.sqrt(np.sum(moved**2))}


@pytest.mark.parametrize("size", [0, 1, 4, 9000])
def test_an_extra_may_have_the_name_of_a_received_one_with_another_shape(size):
    received = MODEL | {"own/means": np.full(5, 7, np.float32)}
    known = measured(SENT | {"own/means": np.ones(size, np.float32)}, received, "delta")
    assert known.norms(received, "delta")["own"] == np.sqrt(size)


@pytest.mark.parametrize("name", list(MODEL))
@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_only_an_update_that_is_not_finite_gets_no_length(name, value):
    broken, huge = ({key: array.copy() for key, array in SENT.items()} for _ in range(2))
    broken[name][-1], huge[name][-1] = value, 1e30  # the square of 1e30 is infinite in float32
    assert measured(broken, MODEL, "weights") is None
    norms = measured(huge, MODEL, "weights").norms(MODEL, "weights")
    assert max(norms.values()) == pytest.approx(1e30)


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
        tensors=measured(SENT, MODEL, "weights"),
    )
    received = decode(encode(update))
    assert isinstance(received, ClientUpdate)
    assert type(received.tensors) is dict
