"""Well-known networks with convolutions, on random examples."""

from typing import Any

import numpy as np
from gpu import Residual
from keras import Input, Model, Sequential, layers
from parties import SimpleCnn

from fluffle import Examples, Task
from fluffle.worker.tasks.built_in.keras_tasks import CifarCnn, MnistCnn


class Made(Task):
    """A task with 6,000 random images."""

    shape: tuple[int, ...] = (32, 32, 3)
    loss, metrics = "sparse_categorical_crossentropy", ["accuracy"]

    def dataset(self) -> Examples:
        rng = np.random.default_rng(0)
        return Examples(rng.random((6000, *self.shape), dtype="f"), rng.integers(0, 10, 6000))

    def test(self) -> Examples:
        x, y = self.dataset()
        return Examples(x[:100], y[:100])

    def layers(self) -> list[Any]:
        """Returns the layers between the images and the classes."""
        raise NotImplementedError

    def model(self) -> Any:
        return Sequential([Input(self.shape), *self.layers(), layers.Dense(10, "softmax")])


class LeNet5(Made):
    """The network of LeCun et al., 1998, with ReLU."""

    shape = (28, 28, 1)

    def layers(self) -> list[Any]:
        first = layers.Conv2D(6, 5, padding="same", activation="relu")
        second = layers.Conv2D(16, 5, activation="relu")
        dense = [layers.Dense(120, "relu"), layers.Dense(84, "relu")]
        pools = layers.AveragePooling2D(2), layers.AveragePooling2D(2)
        return [first, pools[0], second, pools[1], layers.Flatten(), *dense]


class NiidBench(Made):
    """The network ``SimpleCNNMNIST`` of NIID-Bench (2102.02079)."""

    shape, model = (28, 28), SimpleCnn.model


class Leaf(Made):
    """The network for FEMNIST of McMahan et al. (1602.05629) and LEAF, which mnist-cnn also
    uses.
    """

    shape = (28, 28)

    def model(self) -> Any:
        return Sequential(MnistCnn.layers(self, layers))


class Cifar(Made):
    """The network of Keras's tutorials for CIFAR-10, which cifar-cnn also uses."""

    def model(self) -> Any:
        return Sequential(CifarCnn.layers(self, layers))


class Sound(Made):
    """A network for one second of a sensor that measures 1,000 times a second."""

    shape = (1000, 1)

    def layers(self) -> list[Any]:
        first, second = layers.Conv1D(32, 16, 4, activation="relu"), layers.Conv1D(64, 5)
        return [first, layers.MaxPooling1D(4), second, layers.ReLU(), layers.GlobalMaxPooling1D()]


class MobileNet(Made):
    """A network of depthwise convolutions, each followed by a 1 x 1 convolution."""

    def layers(self) -> list[Any]:
        found: list[Any] = [layers.Conv2D(16, 3, 2, padding="same", activation="relu")]
        for filters, stride in ((32, 1), (64, 2), (64, 1), (128, 2)):
            found.append(layers.DepthwiseConv2D(3, stride, padding="same", activation="relu"))
            found.append(layers.Conv2D(filters, 1, activation="relu"))
        return [*found, layers.GlobalAveragePooling2D()]


class ResNet8(Made):
    """A small residual network with group normalisation."""

    def model(self) -> Any:
        images = Input(self.shape)
        x = layers.Conv2D(16, 3, padding="same")(images)
        for filters, stride in ((16, 1), (32, 2), (64, 2)):
            y = layers.Conv2D(filters, 3, stride, padding="same", use_bias=False)(x)
            y = layers.ReLU()(layers.GroupNormalization(4)(y))
            y = layers.Conv2D(filters, 3, padding="same", use_bias=False)(y)
            y = layers.GroupNormalization(4)(y)
            if x.shape[1:] != y.shape[1:]:
                x = layers.Conv2D(filters, 1, stride, use_bias=False)(x)
            x = layers.ReLU()(layers.Add()([x, y]))
        return Model(images, layers.Dense(10, "softmax")(layers.GlobalAveragePooling2D()(x)))


class ResNet18(Made):
    """The residual network of gpu.py."""

    model = Residual.model
