"""The workloads of the race: their sizes, examples and models. Every program gets the same."""

from __future__ import annotations  # pfl-research needs an older Python

from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np


class Workload(NamedTuple):
    name: str
    clients: int
    #: The mean number of a client's examples.
    examples: int
    #: How many clients train in a round.
    cohort: int
    batch_size: int
    epochs: int
    optimizer: str
    rate: float
    rounds: int
    #: equal: sampled rounds of FedAvg. unequal: the same with log-normal sizes. default: only one
    #: cohort of such clients exists, and Fluffle gets no strategy.
    kind: str = "equal"

    @property
    def has_pictures(self) -> bool:
        return self.name in ("cnn", "resnet")

    def parts(self) -> list[slice]:
        """Returns the examples of each client."""
        clients = self.cohort if self.kind == "default" else self.clients
        sizes = np.ones(clients)
        if self.kind != "equal":
            sizes = np.random.default_rng(0).lognormal(0, 0.9, clients)
        sizes = np.maximum(2, np.rint(sizes / sizes.mean() * self.examples)).astype(int)
        return [slice(*pair) for pair in pairwise([0, *sizes.cumsum().tolist()])]

    def data(self) -> tuple[Any, Any, Any, Any]:
        """Returns x, y, test x and test y: noisy patterns with the shapes of MNIST or CIFAR-10."""
        rng = np.random.default_rng(0)
        side, colours = (32, 3) if self.has_pictures else (28, 1)
        patterns = rng.standard_normal((10, 4, 4, colours), np.float32)
        patterns = patterns.repeat(side // 4, 1).repeat(side // 4, 2)
        y = rng.integers(10, size=1000 + self.parts()[-1].stop)
        x = rng.standard_normal((len(y), side, side, colours), np.float32)
        x += 0.3 * patterns[y]
        x /= 3
        return x[1000:], y[1000:], x[:1000], y[:1000]

    def torch_data(self) -> list[Any]:
        import torch

        arrays = (a.transpose(0, 3, 1, 2) if a.ndim == 4 else a for a in self.data())
        return [torch.from_numpy(np.ascontiguousarray(array)) for array in arrays]

    def torch_model(self) -> Any:
        import torch
        from torch import nn

        torch.manual_seed(0)
        if not self.has_pictures:
            hidden = nn.Flatten(), nn.Linear(784, 128), nn.ReLU(), nn.Dropout(0.2)
            return nn.Sequential(*hidden, nn.Linear(128, 10))
        if self.name == "cnn":
            first = nn.Conv2d(3, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2)
            second = nn.Dropout(0.25), nn.Flatten(), nn.Linear(12544, 128), nn.ReLU()
            return nn.Sequential(*first, *second, nn.Dropout(0.5), nn.Linear(128, 10))

        def convolution(inputs: int, outputs: int, stride: int = 1, size: int = 3) -> Any:
            filters = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
            return nn.Sequential(filters, nn.BatchNorm2d(outputs))

        class Block(nn.Module):
            def __init__(self, inputs: int, outputs: int, stride: int) -> None:
                super().__init__()
                self.first = convolution(inputs, outputs, stride)
                self.second = convolution(outputs, outputs)
                self.past = convolution(inputs, outputs, 2, 1) if stride == 2 else nn.Identity()

            def forward(self, x: Any) -> Any:
                return (self.past(x) + self.second(self.first(x).relu())).relu()

        blocks = [Block(a, b, b // a) for a, b in pairwise(_WIDTHS)]
        head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10)
        return nn.Sequential(convolution(3, 64), nn.ReLU(), *blocks, *head)

    def keras_model(self) -> Any:
        import keras
        from keras import layers

        keras.utils.set_random_seed(0)

        def convolution(x: Any, outputs: int, stride: int = 1, size: int = 3) -> Any:
            x = layers.Conv2D(outputs, size, stride, "same", use_bias=False)(x)
            return layers.BatchNormalization(momentum=0.9)(x)

        x = inputs = keras.Input((32, 32, 3) if self.has_pictures else (28, 28, 1))
        if self.name == "resnet":
            x = layers.ReLU()(convolution(x, 64))
            for a, b in pairwise(_WIDTHS):
                past = x if a == b else convolution(x, b, 2, 1)
                x = convolution(layers.ReLU()(convolution(x, b, b // a)), b)
                x = layers.ReLU()(layers.add([past, x]))
            x = layers.GlobalAveragePooling2D()(x)
        else:
            if self.has_pictures:
                x = layers.Conv2D(32, 3, activation="relu")(x)
                x = layers.Conv2D(64, 3, activation="relu")(x)
                x = layers.Dropout(0.25)(layers.MaxPool2D()(x))
            x = layers.Dense(128, "relu")(layers.Flatten()(x))
            x = layers.Dropout(0.5 if self.has_pictures else 0.2)(x)
        return keras.Model(inputs, layers.Dense(10, "softmax")(x))


#: The channels before and after each block of a ResNet-18.
_WIDTHS = 64, 64, 64, 128, 128, 256, 256, 512, 512
WORKLOADS = {
    one.name: one
    for one in (
        Workload("tutorial", 10, 6000, 10, 32, 5, "adam", 0.001, 4),
        Workload("small", 1000, 60, 50, 10, 1, "sgd", 0.1, 30),
        Workload("cnn", 1000, 50, 50, 10, 1, "sgd", 0.1, 12),
        Workload("resnet", 100, 500, 10, 50, 1, "sgd", 0.05, 8),
    )
}
