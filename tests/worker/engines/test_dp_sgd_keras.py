"""Without clipping and noise, DP-SGD takes the usual step of each Keras model, or refuses it."""

import sys
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

pytest.importorskip("tensorflow")

import tensorflow as tf

from fluffle.schemas import UserError
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.keras_internals import layers_of
from fluffle.worker.training.interface import Job
from tests.marks import nightly_case
from tests.worker.engines.played_gpu import FULL, ROOMY, without_kernel
from tests.worker.models import EXAMPLES, MODELS, WORDS, Kind, _sequential, layers, task_of
from tests.worker.private_tasks import flat, summed, trainer_of
from tests.worker.private_tasks import new_journal as new_journal

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

REFUSED = {
    "LSTM, stateful": "stateful",
    "Conv2D, BatchNormalization, Dropout": "batch normalisation",
    "SpectralNormalization": "without a gradient",
    "mixed_float16": "loss scaling",
}
KINDS = MODELS | {
    "norms": Kind(
        lambda: _sequential(
            layers.Dense(8, kernel_regularizer="l2", activity_regularizer="l2"),
            layers.GroupNormalization(2),
            layers.BatchNormalization(trainable=False),
        )
    )
}
IN_CI = ("enable_lora", "Embedding, LSTM", "norms")


@pytest.mark.parametrize(
    "name", [one if one in IN_CI else nightly_case(one) for one in KINDS if one not in REFUSED]
)
def test_a_step_without_clipping_is_the_usual_one(name: str) -> None:
    def without_dropout() -> object:
        model = KINDS[name].model()
        for layer in layers_of(model):
            if isinstance(layer, layers.Dropout):
                layer.rate = 0.0
        return model

    private = trainer_of(
        task_of(replace(KINDS[name], model=without_dropout)), dp_sgd={"clip_norm": 1e4}
    )
    private.prepare_steps()
    private.check_values()
    training = private.plan.training.model_copy(update={"batch_size": EXAMPLES})
    usual = make_trainer(private.plan.model_copy(update={"dp_sgd": None, "training": training}))
    base = usual.initial()
    step = flat(base) - flat(usual.train(base, Job("0", 1)).tensors)
    np.testing.assert_allclose(
        summed(private) / EXAMPLES, step, atol=0.02 if "16" in name else 1e-5
    )


@pytest.mark.parametrize("name", REFUSED)
def test_layers_that_learn_without_noise_are_refused(name: str) -> None:
    with pytest.raises(UserError, match=REFUSED[name]):
        summed(trainer_of(task_of(KINDS[name])))


def test_optimizers_and_schedules_take_their_usual_steps() -> None:
    training = {"optimizer": "adamw", "learning_rate": 0.1, "optimizer_state": "keep"}
    training |= {"steps": 3, "local_schedule": {"kind": "cosine", "over": 3}}
    private = trainer_of(task_of(KINDS["Sequential"]), dp_sgd={"clip_norm": 1e4}, training=training)
    whole = private.plan.training.model_copy(update={"batch_size": EXAMPLES})
    usual = make_trainer(private.plan.model_copy(update={"dp_sgd": None, "training": whole}))
    base = usual.initial()
    state = usual.train(base, Job("0", 1)).state
    step = flat(base) - flat(usual.train(base, Job("0", 2, state=state)).tensors)
    np.testing.assert_allclose(summed(private, steps=3, state=state) / EXAMPLES, step, atol=1e-4)


def test_a_row_that_comes_alone_counts_in_a_model_with_add() -> None:
    task = task_of(KINDS["functional, shared layers"])
    together, last_alone = (
        summed(trainer_of(task, training={"micro_batch_size": size}))
        for size in (EXAMPLES, EXAMPLES - 1)
    )
    np.testing.assert_allclose(last_alone, together, atol=1e-5)


@pytest.mark.nightly
def test_an_lstm_on_a_gpu_takes_padding_in_front(monkeypatch: pytest.MonkeyPatch) -> None:
    words = WORDS.copy()
    words[:, :2] = 0

    def trained(**lstm: Any) -> Any:
        def model() -> Any:
            embedding = layers.Embedding(20, 4, mask_zero=True)
            return _sequential(embedding, layers.LSTM(4, **lstm), shape=(6,))

        return summed(trainer_of(task_of(Kind(model, words))))

    def cudnn(inputs: Any, _: Any, __: Any, kernel: Any, *others: Any) -> Any:
        """Has Keras's own assertion about the mask, and any formula."""
        rnn._assert_valid_mask(others[2])
        last = tf.reduce_mean(inputs, 1) @ kernel[:, :4]
        return last, last[:, None], [last, last]

    on_cpu = trained()
    rnn = sys.modules["keras.src.backend.tensorflow.rnn"]
    monkeypatch.setattr(rnn, "_is_gpu_available", lambda: True)
    monkeypatch.setattr(rnn, "_cudnn_lstm", cudnn)
    np.testing.assert_allclose(trained(), on_cpu, atol=1e-6)
    with pytest.raises(UserError, match=r"noise alone.*right-padded"):
        trained(use_cudnn=True)


class EmbeddingOfGpu(layers.Embedding):
    """Like a GPU's, it raises no error for a token that is too large."""

    def call(self, tokens: Any) -> Any:
        tokens = tf.cast(tokens, tf.int32)

        @tf.custom_gradient
        def gather(table: Any) -> Any:
            def gradient(upstream: Any) -> Any:
                return tf.IndexedSlices(upstream[0], tokens[0], tf.shape(table))

            return tf.gather(table, tf.minimum(tokens, self.input_dim - 1)), gradient

        return gather(tf.convert_to_tensor(self.embeddings))


def test_a_token_out_of_range_reaches_no_other_patient() -> None:
    words = WORDS.copy()
    words[3, 0] = 25

    def trained(kind: type) -> Any:
        model = Kind(lambda: _sequential(kind(20, 4), layers.Flatten(), shape=(6,)), words)
        return summed(trainer_of(task_of(model)))

    np.testing.assert_allclose(trained(EmbeddingOfGpu), trained(layers.Embedding), atol=1e-5)


@pytest.mark.nightly
def test_a_gpu_has_the_kernels_and_gets_the_same_examples() -> None:
    on_cpu = trainer_of(task_of(KINDS["Sequential"]))
    for gpu in (ROOMY, FULL):
        trainer = type(on_cpu)(on_cpu.plan, gpu)
        np.testing.assert_allclose(summed(trainer), summed(on_cpu), atol=1e-5)
        for function in (trainer._sum_by_owner, trainer._clip, trainer._optimise):
            assert not without_kernel(function)
