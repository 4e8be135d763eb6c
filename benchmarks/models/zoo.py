"""Common Keras models as tasks with random data."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from fluffle import Examples, Task

CLASSES = 10
WORDS = 5_000
LENGTH = 64


@dataclass(frozen=True)
class Kind:
    """The parts of a task: its model and its data."""

    model: Callable[[], Any]
    #: Draws random inputs: receives a generator and the number of inputs.
    inputs: Callable[[np.random.Generator, int], Any]
    #: The number of examples of each client, which trains one epoch.
    examples: int = 640
    batch: int = 32


def images(size: int, channels: int) -> Callable[[np.random.Generator, int], Any]:
    """Returns random images, with values from 0 to 1."""
    shape = size, size, channels
    return lambda rng, count: rng.random((count, *shape), np.float32)


def words(rng: np.random.Generator, count: int) -> Any:
    """Returns random texts, as numbers that stand for words."""
    return rng.integers(1, WORDS, size=(count, LENGTH)).astype(np.int32)


def table(rng: np.random.Generator, count: int) -> Any:
    """Returns two random inputs by name."""
    wide = rng.normal(50, 20, (count, 40)).astype(np.float32)
    return {"numbers": wide, "kind": rng.integers(100, size=(count, 1)).astype(np.int32)}


def _sequential(shape: tuple[int | None, ...], *inner: Any, **inputs: Any) -> Any:
    import keras

    last = keras.layers.Dense(CLASSES, activation="softmax", dtype="float32")
    return keras.Sequential([keras.Input(shape, **inputs), *inner, last])


def mlp() -> Any:
    """Returns a network with one hidden layer, 784-128-10, as in the trainer's benchmark."""
    from keras import layers

    inner = layers.Flatten(), layers.Dense(128, activation="relu"), layers.Dropout(0.2)
    return _sequential((28, 28, 1), *inner)


def own_step() -> Any:
    """Returns the network 784-128-10 with its own ``train_step``."""
    import keras
    import tensorflow as tf

    class Own(keras.Sequential):
        def train_step(self, data: Any) -> Any:
            x, y = data
            with tf.GradientTape() as tape:
                predicted = self(x, training=True)
                loss = self.compute_loss(x, y, predicted)
            weights = self.trainable_weights
            self.optimizer.apply(tape.gradient(loss, weights), weights)
            return self.compute_metrics(x, y, predicted) | {"loss": loss}

    return Own(mlp().layers)


def mixed() -> Any:
    """Returns the convolutional network in float16."""
    return _convolutions("mixed_float16")


def cnn() -> Any:
    """Returns a network with convolutions, batch normalisation and dropout."""
    return _convolutions("float32")


def _convolutions(policy: str) -> Any:
    from keras import layers

    inner: list[Any] = []
    for filters in (16, 32):
        inner += [
            layers.Conv2D(filters, 3, padding="same", use_bias=False, dtype=policy),
            layers.BatchNormalization(dtype=policy),
            layers.ReLU(dtype=policy),
            layers.MaxPooling2D(dtype=policy),
        ]
    inner += [layers.Flatten(), layers.Dense(64, activation="relu", dtype=policy)]
    return _sequential((28, 28, 1), *inner, layers.Dropout(0.3))


def text() -> Any:
    """Returns a network that averages embeddings."""
    from keras import layers

    inner = layers.Embedding(WORDS, 64), layers.GlobalAveragePooling1D()
    return _sequential((LENGTH,), *inner, dtype="int32")


def lstm() -> Any:
    """Returns a network with embeddings and an LSTM."""
    from keras import layers

    inner = layers.Embedding(WORDS, 32), layers.LSTM(64)
    return _sequential((LENGTH,), *inner, dtype="int32")


def transformer() -> Any:
    """Returns a transformer with two blocks of four heads and a width of 64."""
    import keras
    from keras import layers

    inputs = keras.Input((LENGTH,), dtype="int32")
    places = layers.Embedding(LENGTH, 64)(np.arange(LENGTH)[None])
    o = layers.add([layers.Embedding(WORDS, 64)(inputs), places])
    for _ in range(2):
        normal = layers.LayerNormalization()(o)
        o = layers.add([o, layers.MultiHeadAttention(4, 16, dropout=0.1)(normal, normal)])
        hidden = layers.Dense(256, activation="gelu")(layers.LayerNormalization()(o))
        o = layers.add([o, layers.Dense(64)(hidden)])
    o = layers.GlobalAveragePooling1D()(o)
    return keras.Model(inputs, layers.Dense(CLASSES, activation="softmax")(o))


def two_inputs() -> Any:
    """Returns a network with two inputs: normalised numbers, and a category with an embedding."""
    import keras
    from keras import layers

    numbers = keras.Input((40,), name="numbers")
    kind = keras.Input((1,), dtype="int32", name="kind")
    scaled = layers.Normalization(mean=50.0, variance=400.0)(numbers)
    o = layers.concatenate([scaled, layers.Flatten()(layers.Embedding(100, 8)(kind))])
    o = layers.Dense(64, activation="relu")(o)
    last = layers.Dense(CLASSES, activation="softmax")(o)
    return keras.Model({"numbers": numbers, "kind": kind}, last)


def application(name: str) -> Callable[[], Any]:
    """Returns a network of ``keras.applications`` with random weights."""

    def model() -> Any:
        import keras

        make = getattr(keras.applications, name)
        return make(weights=None, input_shape=(32, 32, 3), classes=CLASSES)

    return model


SMALL = {"inputs": images(32, 3), "examples": 96, "batch": 16}
KINDS: dict[str, Kind] = {
    "Sequential, 784-128-10": Kind(mlp, images(28, 1)),
    "own train_step, 784-128-10": Kind(own_step, images(28, 1)),
    "dict of inputs, Normalization": Kind(two_inputs, table),
    "Embedding, mean": Kind(text, words),
    "Embedding, LSTM": Kind(lstm, words, 160),
    "Transformer": Kind(transformer, words, 160),
    "Conv2D, BatchNormalization": Kind(cnn, images(28, 1), 320),
    "the same in mixed_float16": Kind(mixed, images(28, 1), 160),
    "MobileNetV3Small": Kind(application("MobileNetV3Small"), **SMALL),
    "EfficientNetB0": Kind(application("EfficientNetB0"), **SMALL),
    "ResNet50V2": Kind(application("ResNet50V2"), **SMALL),
}


def task_of(kind: Kind, clients: int) -> type[Task]:
    """Returns a task with this many clients, who all have the same number of examples."""

    class Drawn(Task):
        """The labels are random, too, because only the speed matters."""

        def model(self) -> Any:
            return kind.model()

        def dataset(self) -> Examples:
            return self._drawn(clients * kind.examples)

        def test(self) -> Examples:
            return self._drawn(2 * kind.batch)

        def _drawn(self, count: int) -> Examples:
            rng = np.random.default_rng(0)
            x = kind.inputs(rng, count)
            return Examples(x, rng.integers(CLASSES, size=count).astype(np.int32))

    return Drawn
