"""The training for a GPU: what it computes, and what it would ask of one.

These tests need no GPU. The CPU plays the GPU, so XLA and all loops really run. Two more tests
count the bytes on the bus (``gpu_bus``) and on a shared GPU (``gpu_workers``). For them, ``make
test-bus`` sets ``FLUFFLE_TEST_GPU_PYTHON`` to a command that starts Python on the stand-in for
NVIDIA's driver.
"""

import json
import logging
import os
import re
import shlex
import subprocess
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.schemas import Plan
from fluffle.schemas.tensors import group, named
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.engines.runtime import configure
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.training.interface import Job
from tests.marks import nightly_case
from tests.node import Node
from tests.simulation.rows import KERAS, SITUATIONS, check_rows
from tests.worker.engines.gpu_tasks import DTYPES, Images, Stream, Tokens, plan_of

configure(2)

import keras  # noqa: E402
import tensorflow as tf  # noqa: E402

from fluffle.worker.engines.tensorflow.batches import TensorFlowBatches  # noqa: E402
from fluffle.worker.engines.tensorflow.custom_train_step import OwnStepTrainer  # noqa: E402
from fluffle.worker.engines.tensorflow.gpu import Gpu  # noqa: E402
from fluffle.worker.engines.tensorflow.gpu_batches import (  # noqa: E402
    GpuBatches,
    HostBatches,
    batches_for,
)
from fluffle.worker.engines.tensorflow.row_device import TensorFlowDevice  # noqa: E402
from fluffle.worker.engines.tensorflow.streaming_trainer import StreamingTrainer  # noqa: E402
from fluffle.worker.engines.tensorflow.trainer import TensorFlowTrainer  # noqa: E402
from tests.worker.engines.played_gpu import (  # noqa: E402
    FULL,
    ROOMY,
    nodes_of,
    without_kernel,
)

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

STANDIN = os.environ.get("FLUFFLE_TEST_GPU_PYTHON", "")


@pytest.fixture(autouse=True)
def unoptimised(monkeypatch: pytest.MonkeyPatch) -> None:
    """XLA compiles quickly, if it has not read its flags yet. A GPU has other machine code."""
    monkeypatch.setenv("XLA_FLAGS", "--xla_backend_optimization_level=0")


def is_compiled(execution: Any) -> bool:
    return execution._step.full is not execution._step.plain


def check_same(plan: Plan, gpu: Gpu, kind: type[TensorFlowTrainer] = TensorFlowTrainer) -> Any:
    """Check that a training and an evaluation give the same as on a CPU. Returns the trainer."""
    on_cpu, on_gpu = kind(plan), kind(plan, gpu)
    base = on_cpu.initial()
    if plan.asks:
        base |= named("control", [np.full_like(a, 0.01) for a in group("trainable", base)])
    for array in base.values():
        array.flags.writeable = False
    for job in (Job("0", 1, state={}), Job("1", 2, state={})):
        expected, trained = on_cpu.train(base, job), on_gpu.train(base, job)
        assert any(np.abs(a - base[name]).max() > 1e-3 for name, a in trained.tensors.items())
        for part in ("tensors", "extra", "state"):
            ours, theirs = getattr(trained, part), getattr(expected, part)
            assert ours.keys() == theirs.keys()
            for name, array in theirs.items():
                np.testing.assert_allclose(ours[name], array, atol=2e-5, rtol=1e-4, err_msg=name)
        assert trained.metrics == pytest.approx(expected.metrics, abs=1e-4)
    assert on_gpu.evaluate(base)[0] == pytest.approx(on_cpu.evaluate(base)[0], abs=1e-4)
    return on_gpu


@pytest.mark.parametrize("gpu", [ROOMY, FULL], ids=["on the GPU", "from the host"])
@pytest.mark.parametrize("dtype", DTYPES)
def test_a_batch_has_the_same_bits_and_needs_only_kernels_of_a_gpu(dtype: str, gpu: Gpu) -> None:
    task = load_task(plan_of(Images, dtype=dtype))
    examples = batches_for(gpu, task, "dataset", trains=True)
    assert type(examples) is (GpuBatches if gpu is ROOMY else HostBatches)

    @tf.function(input_signature=[tf.TensorSpec([None], tf.int32)], autograph=False)
    def batch(indices: Any) -> Any:
        return examples.take(examples.select(examples.placed(indices)))

    for taken, array in zip(batch([5, 0, 139]), task.dataset(), strict=True):
        np.testing.assert_array_equal(taken.numpy(), array[[5, 0, 139]], strict=True)
    traced = batch.get_concrete_function()
    assert not without_kernel(traced)
    # Only a gather reads a whole array, and it runs where the array is.
    assert len(traced.graph.captures) == 2
    for whole, inner in traced.graph.captures:
        (reader,) = inner.consumers()
        assert reader.type == "GatherV2"
        assert (reader.device == "/device:CPU:0") == (gpu is FULL)
        assert gpu is FULL or whole.dtype != tf.int32  # TensorFlow keeps int32 on the host


def test_a_training_asks_again_for_the_room_that_an_evaluation_did_not_get() -> None:
    task = load_task(plan_of(Images))
    evaluated = batches_for(FULL, task, "dataset", trains=False)
    trained = batches_for(ROOMY, task, "dataset", trains=True, known=evaluated)
    assert (type(evaluated), type(trained)) == (HostBatches, GpuBatches)
    np.testing.assert_array_equal(trained.first(3)[0], task.dataset().x[:3])
    assert batches_for(ROOMY, task, "dataset", trains=False, known=trained) is trained
    # The host needs no second copy either
    assert batches_for(FULL, task, "dataset", True, evaluated).parts is evaluated.parts


def test_the_table_of_kernels_finds_a_gather_that_would_copy_the_data_set() -> None:
    examples = TensorFlowBatches.of(load_task(plan_of(Images)), "dataset")
    traced = tf.function(examples.take).get_concrete_function(tf.TensorSpec([None], tf.int32))
    assert without_kernel(traced) == {"GatherV2"}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("task", "training", "gpu"),
    [
        (Images, {}, ROOMY),
        (Images, {"optimizer": "sgd", "momentum": 0.9, "learning_rate": 0.1, "steps": 7}, FULL),
        (Tokens, {"optimizer_state": "keep"}, ROOMY),
        nightly_case(Images, {"algorithm": "ditto"}, ROOMY),
        nightly_case(Tokens, {}, FULL),
        nightly_case(Images, {"algorithm": "moon"}, ROOMY),
        nightly_case(Images, {"proximal_mu": 0.1, "optimizer": "rmsprop"}, ROOMY),
        nightly_case(Images, {"batch_size": 10}, ROOMY),
        nightly_case(Images, {"local_schedule": {"kind": "cosine", "over": 8}}, ROOMY),
    ],
)
def test_xla_trains_as_a_cpu_does_and_every_operation_has_a_kernel(
    task: Any, training: dict[str, Any], gpu: Gpu
) -> None:
    trainer = check_same(plan_of(task, {"training": training}, count=300), gpu)
    for function, _ in (trainer._training, *trainer._measuring.values()):
        assert not without_kernel(function)
        # TensorFlow would copy floats that are read as int32 to the host.
        casts = [node.attr for node in nodes_of(function) if node.op == "Bitcast"]
        assert not any(cast["T"].type == tf.float32.as_datatype_enum for cast in casts)
    assert is_compiled(trainer._training[1])
    assert is_compiled(trainer._measuring["test"][1])


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["sampled rounds", nightly_case("the default with late clients")])
def test_updates_of_a_simulation_stay_on_the_gpu(name: str, tmp_path: Path) -> None:
    trainers = cache(partial(TensorFlowTrainer, gpu=ROOMY))
    check_rows(tmp_path / "runs", KERAS, SITUATIONS[name], TensorFlowDevice, trainers=trainers)


def test_scaffolds_gradient_is_that_of_a_cpu() -> None:
    plan = plan_of(Images, {"training": {"optimizer": "sgd", "learning_rate": 0.1}})
    trainer = check_same(plan.model_copy(update={"asks": "control-variate-I"}), FULL)
    assert not without_kernel(trainer._full_gradient[0])


@pytest.mark.parametrize("one_hot", [False, True])
def test_the_accuracy_of_masked_sequences_is_that_of_keras(one_hot: bool) -> None:
    class Sequences(Tokens):
        loss = "categorical_crossentropy" if one_hot else "sparse_categorical_crossentropy"
        metrics = ("accuracy",)

        def model(self) -> keras.Model:
            embedding = keras.layers.Embedding(200, 3, mask_zero=True)
            tokens = keras.Input((35,), dtype="int32")
            return keras.Sequential([tokens, embedding, keras.layers.Dense(3, "softmax")])

        def dataset(self) -> Examples:
            x, _ = super().dataset()
            return Examples(x, np.eye(3, dtype="float32")[x % 3] if one_hot else x % 3)

        test = dataset

    plan = plan_of(Sequences)
    on_cpu, on_gpu = TensorFlowTrainer(plan), TensorFlowTrainer(plan, ROOMY)
    base = on_cpu.initial()
    assert on_gpu.evaluate(base)[0] == pytest.approx(on_cpu.evaluate(base)[0], abs=1e-5)


@pytest.mark.parametrize("text", [nightly_case(False), True])
def test_named_inputs_with_and_without_text_train_as_on_a_cpu(text: bool) -> None:
    words = ["a", "b", "c"]

    class Named(Images):
        def model(self) -> keras.Model:
            word = keras.Input((1,), dtype="string" if text else "int16", name="word")
            image = keras.Input((5, 7), name="image")
            code = keras.layers.StringLookup(vocabulary=words)(word) if text else word
            parts = [keras.layers.Embedding(4, 2)(code), image]
            flat = keras.layers.concatenate([keras.layers.Flatten()(part) for part in parts])
            outputs = keras.layers.Dense(3, "softmax")(flat)
            return keras.Model({"word": word, "image": image}, outputs)

        def dataset(self) -> Examples:
            x, y = super().dataset()
            word = np.array(words)[y] if text else y.astype("int16")
            return Examples({"word": word[:, None], "image": x / np.float32(100)}, y)

        test = dataset

        def preprocess(self, x: Any) -> Any:
            return x

    trainer = check_same(plan_of(Named), ROOMY)
    assert type(trainer._examples("dataset", trains=True)) is (HostBatches if text else GpuBatches)


def test_a_stream_trains_as_on_a_cpu() -> None:
    check_same(plan_of(Stream), ROOMY, StreamingTrainer)


def test_a_second_slot_uses_the_compiled_step_with_its_own_variables() -> None:
    plan = plan_of(Images)
    first, second = TensorFlowTrainer(plan, ROOMY), TensorFlowTrainer(plan, ROOMY)
    base = first.initial()
    expected = first.train(base, Job("0", 1)).tensors
    first.train(base, Job("1", 2))
    np.testing.assert_equal(second.train(base, Job("0", 1)).tensors, expected)
    assert second._training[1] is first._training[1]


class Outside(keras.layers.Layer):
    """Uses an operation that XLA does not have, and does not say so."""

    def call(self, x: Any) -> Any:
        return x + 0 * tf.stop_gradient(tf.strings.to_number(tf.strings.as_string(x)))


class Refusing(keras.layers.Identity):
    def __init__(self) -> None:
        super().__init__(name="refusing")
        self.supports_jit = False


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("layer", "cause"),
    [(Outside, "XLA cannot compile the step .*AsString"), (Refusing, "the layer refusing does")],
)
def test_without_xla_the_training_is_the_same_and_the_log_says_why(
    layer: Any, cause: str, caplog: pytest.LogCaptureFixture
) -> None:
    def model(task: Images) -> keras.Model:
        return keras.Sequential([keras.Input((5, 7)), layer(), *Images.model(task).layers])

    with caplog.at_level(logging.INFO, "fluffle"):
        trainer = check_same(plan_of(Images, model=model), ROOMY)
    assert not is_compiled(trainer._training[1])
    (line,) = [text for text in caplog.messages if "without XLA" in text]
    assert re.search(cause, line)


class Own(keras.Sequential):
    def train_step(self, data: Any) -> Any:
        return super().train_step(data)


@pytest.mark.parametrize("gpu", [ROOMY, nightly_case(FULL)])
def test_a_models_own_step_gets_its_examples(gpu: Gpu) -> None:
    def model(task: Images) -> keras.Model:
        return Own([keras.Input((5, 7)), *Images.model(task).layers])

    check_same(plan_of(Images, model=model), gpu, OwnStepTrainer)


@pytest.mark.nightly
@pytest.mark.skipif(not STANDIN, reason="make test-bus runs this test")
@pytest.mark.timeout(900)
def test_on_a_stand_in_at_most_three_models_cross_the_bus() -> None:
    cases = ["uint8", "int16", "int32", "tokens", "stream", "fedprox", "adam"]
    command = [*shlex.split(STANDIN), "-m", "tests.worker.engines.gpu_bus", *cases]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True)
    results = [json.loads(line) for line in done.stdout.splitlines()]
    assert [result["case"] for result in results] == cases, done.stderr[-2000:]
    for result in results:
        for counts in (result["update"], result["evaluation"]):
            assert counts["kernels"] > 0
            assert counts["to_gpu_bytes"] + counts["to_host_bytes"] <= 3 * result["model"], result


@pytest.mark.nightly
@pytest.mark.skipif(not STANDIN, reason="make test-bus runs this test")
@pytest.mark.timeout(900)
def test_on_a_stand_in_ten_workers_fit_on_one_gpu(
    rabbitmq: Node, federation: str, tmp_path: Path
) -> None:
    script = ["-m", "tests.worker.engines.gpu_workers", rabbitmq.url, federation, str(tmp_path)]
    command = [*shlex.split(STANDIN), *script]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    print(done.stdout)
    gpu = json.loads(done.stdout)
    assert gpu["contexts"] <= 12  # ten workers, the evaluator, and one trial of XLA
    assert gpu["refused_allocations"] == 0
    assert 1 < gpu["with_examples"] < 10
    assert gpu["new_worker_has_examples"]
