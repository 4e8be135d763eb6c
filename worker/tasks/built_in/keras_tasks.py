"""Fluffle's own Keras tasks on data sets that are fetched once into the cache, such as MNIST."""

from __future__ import annotations

from abc import abstractmethod
from functools import cache
from types import ModuleType
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.datasets import Dataset, Progress, fetch, load, recipe
from fluffle.worker.tasks.task import Task
from fluffle.worker.type_aliases import Nested

if TYPE_CHECKING:
    import keras


#: All tasks of a process share the arrays of a data set.
_opened = cache(load)


class OnDataSet(Task):
    """A task on one of Fluffle's own data sets."""

    #: The data set's name.
    data: ClassVar[str]

    @classmethod
    def prepare(cls, progress: Progress) -> None:
        fetch(cls.data, progress)

    @property
    def arrays(self) -> Dataset:
        """The arrays of the data set."""
        return _opened(self.data)

    def dataset(self) -> Examples:
        return Examples(self.arrays.x_train, self.arrays.y_train)

    def test(self) -> Examples:
        return Examples(self.arrays.x_test, self.arrays.y_test)

    def owners(self) -> NDArray[Any] | None:
        return self.arrays.owner_train


class StoredTask(OnDataSet):
    """A Keras task on one of Fluffle's own data sets. A subclass adds the model's layers."""

    @abstractmethod
    def layers(self, of: ModuleType) -> list[keras.Layer]:
        """Returns the model's layers. ``of`` is ``keras.layers``."""

    def model(self) -> keras.Model:
        import keras

        return keras.Sequential(self.layers(keras.layers))


class _Images(StoredTask):
    """A task on images. It divides pixels by ``largest``, so that they are between 0 and 1."""

    largest: ClassVar[int] = 255

    def preprocess(self, x: Nested) -> Nested:
        import keras

        return keras.ops.cast(x, "float32") * (1 / self.largest)


def _convolutions(of: ModuleType, size: int, hidden: int) -> list[keras.Layer]:
    """Returns two convolutions of this size, a hidden layer, and a layer for 10 classes."""
    return [
        of.Conv2D(32, size, padding="same", activation="relu"),
        of.MaxPooling2D(2),
        of.Conv2D(64, size, padding="same", activation="relu"),
        of.MaxPooling2D(2),
        of.Flatten(),
        of.Dense(hidden, activation="relu"),
        of.Dense(10, activation="softmax"),
    ]


class MnistMlp(_Images):
    """One hidden layer of 128 units with dropout."""

    data = "mnist"

    def layers(self, of: ModuleType) -> list[keras.Layer]:
        return [
            of.Input((28, 28)),
            of.Flatten(),
            of.Dense(128, activation="relu"),
            of.Dropout(0.2),
            of.Dense(10, activation="softmax"),
        ]


class MnistCnn(_Images):
    """The CNN of McMahan et al. 2017 (arXiv 1602.05629), section 3: 1,663,370 parameters."""

    data = "mnist"

    def layers(self, of: ModuleType) -> list[keras.Layer]:
        return [
            of.Input((28, 28)),
            of.Reshape((28, 28, 1)),
            *_convolutions(of, size=5, hidden=512),
        ]


class FashionMlp(MnistMlp):
    """The network of mnist-mlp, for Fashion-MNIST."""

    data = "fashion-mnist"


class FashionCnn(MnistCnn):
    """The network of mnist-cnn, for Fashion-MNIST."""

    data = "fashion-mnist"


class MnistLr(_Images):
    """Softmax regression, a convex problem that the papers on FedProx and SCAFFOLD use, too."""

    data = "mnist"

    def layers(self, of: ModuleType) -> list[keras.Layer]:
        return [
            of.Input(self.dataset().x.shape[1:]),
            of.Flatten(),
            of.Dense(10, activation="softmax"),
        ]


class DigitsLr(MnistLr):
    """Softmax regression on images of 8 x 8 pixels, the smallest task in Fluffle."""

    data = "digits"
    largest = 16


class CifarCnn(_Images):
    """Two convolutions and a hidden layer, without data augmentation, so that a CPU is enough."""

    data = "cifar10"

    def layers(self, of: ModuleType) -> list[keras.Layer]:
        return [of.Input((32, 32, 3)), *_convolutions(of, size=3, hidden=128)]


class ShakespeareGru(StoredTask):
    """Predicts the character that follows each of 80 characters. The model is one GRU of 128 units,
    with 63,404 parameters.

    The model in McMahan et al. 2017 (arXiv 1602.05629), section 3, is larger than this model. The
    paper's model has two LSTMs of 256 units.
    """

    data = "shakespeare"

    def layers(self, of: ModuleType) -> list[keras.Layer]:
        characters = len(recipe(self.data).classes)
        return [
            of.Input((80,), dtype="int32"),
            of.Embedding(characters, 8),
            of.GRU(128, return_sequences=True),
            of.Dense(characters, activation="softmax"),
        ]

    def preprocess(self, x: Nested) -> Nested:
        import keras

        return keras.ops.cast(x, "int32")


class WearablesCnn(StoredTask):
    """Recognises an exercise from two seconds of six-axis motion, by two convolutions over time."""

    data = "wearables"

    def layers(self, of: ModuleType) -> list[keras.Layer]:
        return [
            of.Input((100, 6)),
            of.Conv1D(16, 8, strides=2, activation="relu"),
            of.Conv1D(32, 8, strides=2, activation="relu"),
            of.GlobalAveragePooling1D(),
            of.Dense(7, activation="softmax"),
        ]


class HeartLr(StoredTask):
    """Logistic regression on 13 features, as in FLamby's paper and code (arXiv 2210.04620).

    Each hospital standardises its patients by its own training data, so that x has mean 0 and
    standard deviation 1 at each hospital. Hospitals need no communication for this step. A feature
    that is constant at a hospital becomes 0.
    """

    data = "fed-heart"
    loss = "binary_crossentropy"

    def layers(self, of: ModuleType) -> list[keras.Layer]:
        from keras.initializers import RandomUniform

        # The layer starts with the same initial weights as a linear layer in PyTorch. The initial
        # weights affect the result, because 1,500 steps with a learning rate of 0.001 change the
        # weights only little.
        uniform = [RandomUniform(-(13**-0.5), 13**-0.5) for _ in range(2)]
        last = of.Dense(1, "sigmoid", kernel_initializer=uniform[0], bias_initializer=uniform[1])
        return [of.Input((13,)), last]

    def dataset(self) -> Examples:
        x = self.arrays.x_train
        owners = self.arrays.owner_train
        return Examples(standardised(x, owners, x, owners), self.arrays.y_train)

    def test(self) -> Examples:
        data = self.arrays
        return Examples(
            standardised(data.x_test, data.owner_test, data.x_train, data.owner_train), data.y_test
        )

    def test_owners(self) -> NDArray[Any] | None:
        return self.arrays.owner_test


def standardised(
    x: NDArray[np.float32],
    owners: NDArray[Any] | None,
    known: NDArray[np.float32],
    known_owners: NDArray[Any] | None,
) -> NDArray[np.float32]:
    """Returns x, shape (examples, features), standardised for each owner.

    The owner's examples in ``known`` determine the mean and the sample standard deviation. Without
    owners, all examples in ``known`` determine the mean and the deviation.
    """
    if owners is None or known_owners is None:
        owners = np.zeros(len(x))
        known_owners = np.zeros(len(known))
    result = np.empty(x.shape, np.float64)
    for owner in np.unique(owners):
        theirs = known[known_owners == owner].astype(np.float64)
        mine = owners == owner
        result[mine] = (x[mine] - theirs.mean(axis=0)) / (theirs.std(axis=0, ddof=1) + 1e-9)
    return result.astype(np.float32)
