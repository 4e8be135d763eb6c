"""The arithmetic of ``transfer.bits = "auto"``, for generated models and damaged bytes."""

import copy
import tracemalloc
from compression import zstd

import numpy as np
import pytest

from fluffle.schemas import Experiment, GlobalModel, Plan, RunStamp, decode, encode, transforms
from fluffle.schemas.tensors import DTYPES, spec, tensors_sha256
from fluffle.schemas.transforms.entropy_coding import unpack
from fluffle.schemas.weights.model_differences import DownloadSizes, apply_difference, difference
from fluffle.schemas.weights.rounded_model import as_received, pack_model
from fluffle.worker.services.turn_answers import payload_bytes
from tests.fuzz.promises import PACKED_SHAPE, check_packed

pytestmark = pytest.mark.filterwarnings("error")

W = "trainable/w"
AUTO = {"transfer": {"bits": "auto"}}
PLAN = Plan.of(Experiment.model_validate(AUTO), "delta")
SHAPES = [(16, 16), (2, 700), (70_000, 2), (3, 3, 40, 1), (32, 4, 3, 3), (20_001,), (2, 70_000)]


def model_of(weights, version=0):
    run = RunStamp(run_id="run", run_started=1, epoch=1)
    tensors = {W: weights, "trainable/scale": np.full(512, 1.001), "non_trainable/n": np.arange(3)}
    return GlobalModel(run=run, version=version, plan=PLAN, tensors=tensors)


def rms(array, axis=None):
    return np.sqrt(np.mean(np.square(array.astype(float)), axis))


def sent_update(delta, seed=0, steps=PLAN.update):
    rng = np.random.default_rng(seed)
    return transforms.apply(steps, {W: delta}, transforms.Draws(rng, rng), {})[0]


def arrived(delta, seed=0):
    return transforms.restore(PLAN.update, sent_update(delta, seed), spec({W: delta}))[W]


def history(shape, dtype, rng):
    """Weights that begin at 0, and then drift, jump, vanish, or get an outlier."""
    top = 65504 if dtype == "float16" else 1e29
    weights = np.zeros(shape)
    for _ in range(8):
        yield np.clip(weights, -top, top).astype(DTYPES[dtype])
        weights = weights * rng.choice([1, 1, -1, 0, 1e-6, 3, 1e12])
        weights += rng.normal(size=shape) * rng.choice([0, 1e-20, 1e-3, 1])
        weights.flat[0] += rng.choice([0, 1e6])


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32", "float64"])
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_every_way_to_a_version_gives_the_same_near_weights(shape, dtype):
    rng = np.random.default_rng([*shape, *dtype.encode()])
    bases = [None]
    for weights in history(shape, dtype, rng):
        model = model_of(weights)
        base = bases[rng.integers(len(bases))]
        sent = model.model_copy(update={"tensors": difference(pack_model(model).tensors, base)})
        bases.append(apply_difference(decode(encode(sent)).tensors, base))
        received = as_received(model.model_copy(update={"tensors": bases[-1]})).tensors
        assert tensors_sha256(received) == tensors_sha256(as_received(model).tensors)
        assert [*spec(received).items()] == [*spec(model.tensors).items()]
        assert rms(received[W].astype(float) - weights.astype(float)) <= rms(weights) / 64 + 1e-37
        assert np.array_equal(received["trainable/scale"], model.tensors["trainable/scale"])


@pytest.mark.parametrize("order", [(0, 1, 2, 3), (2, 3, 1, 0)], ids=["PyTorch", "Keras"])
def test_a_small_output_of_a_layer_is_as_precise_as_a_large_one(order):
    sizes = np.logspace(-6, 2, 32).reshape(-1, 1, 1, 1)
    exact = np.random.default_rng(0).normal(size=(32, 8, 3, 3)) * sizes
    received = as_received(model_of(exact.transpose(order))).tensors[W]
    error = received.transpose(np.argsort(order)) - exact
    assert (rms(error, (1, 2, 3)) < rms(exact, (1, 2, 3)) / 64).all()


def test_updates_are_right_in_the_mean_and_need_few_bits():
    delta = np.random.default_rng(0).laplace(size=(64, 64)).astype(np.float32)
    mean = np.mean([arrived(delta, seed) for seed in range(400)], axis=0)
    assert rms(mean - delta) < rms(delta) / 30
    assert 8 * payload_bytes(sent_update(delta)) < 4 * delta.size
    assert not arrived(0 * delta).any()


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_rounding_does_not_hide_that_an_update_is_not_finite(value, dtype):
    delta = np.ones((16, 16), dtype)
    delta[3, 3] = value
    assert not np.isfinite(arrived(delta)).all()


def test_rounding_comes_after_clipping_and_noise():
    own = [{"kind": "clip", "norm": 1e-3}, {"kind": "noise", "std": 2.0}]
    steps = Experiment.model_validate(AUTO | {"update": own}).update_steps
    delta = np.full((64, 64), 1e6, np.float32)
    restored = transforms.restore(steps, sent_update(delta, steps=steps), spec({W: delta}))
    assert [step.kind for step in steps] == ["clip", "noise", "quantise"]
    assert 2 < rms(restored[W]) < 2.4


def test_a_median_of_updates_keeps_their_small_values_and_zeros():
    steps = Experiment.model_validate(AUTO | {"aggregation": {"strategy": "median"}}).update_steps
    delta = np.random.default_rng(99).choice([-0.03, 0, 1e-6, 0.001, 0.05], (64, 64))
    sent = [sent_update(delta, seed, steps) for seed in range(9)]
    median = np.median([transforms.restore(steps, one, spec({W: delta}))[W] for one in sent], 0)
    np.testing.assert_allclose(median, delta, rtol=0.01)


@pytest.mark.parametrize("share", [1e-6, 0.25])
def test_sparse_values_are_packed_however_few_they_are(share):
    steps = Experiment.model_validate(
        AUTO | {"update": [{"kind": "top_k", "share": share}]}
    ).update_steps
    delta = np.random.default_rng(0).normal(size=(64, 64))
    sent = sent_update(delta, steps=steps)
    assert sent["sparse/values"].nbytes < 40 + share * delta.size / 2
    assert np.vdot(transforms.restore(steps, sent, spec({W: delta}))[W], delta) > 0


def test_a_client_is_charged_its_differences_or_a_whole_model():
    rng = np.random.default_rng(0)
    walk = rng.normal(size=(64, 64)) + np.cumsum(rng.normal(0, 0.003, (30, 64, 64)), axis=0)
    sizes, before, chain, held = DownloadSizes(), None, [], {}
    for version, weights in enumerate(walk):
        model = model_of(weights, version).model_copy(update={"tensors": {W: weights}})
        earlier, chain_then = copy.copy(sizes), list(sizes._chain)
        received = as_received(sizes.add(model, before))
        assert encode(received) == encode(as_received(model))
        assert earlier._chain == chain_then
        levels = pack_model(model).tensors
        whole = payload_bytes(difference(levels))
        chain.append(payload_bytes(difference(levels, before and pack_model(before).tensors)))
        for every in (n for n in (1, 3, 12) if version % n == 0):
            missed = chain[held.get(every, -1) + 1 :]
            assert sizes.fetch(str(every)) == (whole if every == 12 else sum(missed))
            assert sizes.fetch(str(every)) == 0
            held[every] = version
        before = model
    assert max(chain[1:]) < whole / 4


def test_damaged_bytes_are_refused_or_give_the_right_shape():
    rng = np.random.default_rng(0)
    good = sent_update(rng.normal(size=PACKED_SHAPE))[W].tobytes()
    inner = zstd.decompress(good)
    outcomes = set()
    for body in [good, inner] * 1000:
        damaged = bytearray(body)
        place = rng.integers(len(body))
        damaged[place : place + rng.choice([0, 1, 1, 500])] = rng.bytes(rng.integers(3))
        outcomes.add(check_packed(bytes(damaged)))
    assert outcomes == {False, True}


def test_bytes_that_claim_too_much_are_refused_in_little_memory():
    def zeros(window_log):
        stream = zstd.ZstdCompressor(options={zstd.CompressionParameter.window_log: window_log})
        parts = [stream.compress(bytes(2**20)) for _ in range(100)]
        return np.frombuffer(b"".join(parts) + stream.flush(), np.uint8)

    bombs = {"too many values": zeros(17), "too much memory": zeros(24)}
    huge = {W: bombs["too many values"], f"rounded_from/{W}": np.empty((0, 2**20, 2**20), "f4")}
    tracemalloc.start()
    try:
        for cause, bomb in bombs.items():
            with pytest.raises(ValueError, match=cause):
                list(unpack(bomb, (16, 16)))
        with pytest.raises(ValueError, match="1,000,000,000 bytes"):
            apply_difference(huge)
        assert tracemalloc.get_traced_memory()[1] < 2**20
    finally:
        tracemalloc.stop()
