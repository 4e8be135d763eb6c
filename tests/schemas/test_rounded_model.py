"""A model in fewer bits, and the header with the progress of a transfer."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fluffle.schemas import Experiment, GlobalModel, Plan, RunStamp, UserError, decode, encode
from fluffle.schemas.tensors import DTYPES, spec, tensors_sha256
from fluffle.schemas.weights.rounded_model import as_received, pack_model, saved_bytes
from fluffle.schemas.wire.transfer_progress import TransferProgress
from fluffle.worker.services.turn_answers import payload_bytes


def model_in(bits):
    values = np.random.default_rng(0).normal(size=(4, 8, 16))
    dtypes = ("float16", "bfloat16", "float32", "float64", "int32")
    tensors = {f"trainable/{dtype}": values.astype(DTYPES[dtype]) for dtype in dtypes}
    tensors |= {"trainable/huge": 1e20 * values, "trainable/zeros": np.zeros(300)}
    tensors |= {"trainable/bias": values[0, 0], "non_trainable/variance": values**2}
    plan = Plan.of(Experiment.model_validate({"transfer": {"bits": bits}}), "delta")
    run = RunStamp(run_id="run", run_started=1, epoch=1)
    return GlobalModel(run=run, version=3, plan=plan, tensors=tensors)


@pytest.mark.parametrize("bits", [8, 16])
def test_clients_get_the_same_near_weights_on_every_way(bits):
    model = model_in(bits)
    sent = decode(encode(pack_model(model)))
    received = as_received(sent).tensors
    assert tensors_sha256(received) == tensors_sha256(as_received(model).tensors)
    assert [*spec(received).items()] == [*spec(model.tensors).items()]
    assert saved_bytes(model) == payload_bytes(model.tensors) - payload_bytes(sent.tensors) > 0
    for name, exact in model.tensors.items():
        error = np.abs(received[name].astype(float) - exact.astype(float)).max()
        is_exact = name.endswith(("int32", "bias", "variance"))
        assert error <= (0 if is_exact else np.ptp(exact.astype(float)) / 128)


def test_an_outlier_leaves_distant_weights_precise():
    exact = np.append(np.linspace(-1, 1, 1000), 1e4)
    model = model_in(8).model_copy(update={"tensors": {"trainable/0": exact}})
    assert np.allclose(as_received(model).tensors["trainable/0"][:800], exact[:800], atol=1e-3)


def test_tensors_that_do_not_fit_are_refused():
    sent = pack_model(model_in(8))
    for name in ("", "range/", "rounded_from/"):
        wrong = sent.tensors | {f"{name}trainable/float32": np.zeros((0, 2**31), np.uint8)}
        with pytest.raises(UserError, match="do not fit"):
            as_received(sent.model_copy(update={"tensors": wrong}))


@settings(derandomize=True, max_examples=50, deadline=None)
@given(st.integers() | st.text() | st.from_regex(r"uploading \d{1,3} \d+", fullmatch=True))
def test_any_header_gives_a_possible_progress_or_none(header):
    progress = TransferProgress.of({"transfer": header})
    assert progress is None or (progress.percent <= 100 and len(str(progress)) < 50)


@given(st.sampled_from(["downloading", "uploading"]), st.integers(0, 100), st.integers(0, 10**11))
def test_a_progress_is_read_from_its_header(activity, percent, bytes_a_second):
    progress = TransferProgress(activity, percent, bytes_a_second)
    assert TransferProgress.of(progress.headers()) == progress
