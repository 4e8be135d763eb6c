"""NIID-Bench's network for grey images, on MNIST and Fashion-MNIST."""

from typing import TYPE_CHECKING

from fluffle.worker.tasks.built_in.keras_tasks import MnistLr

if TYPE_CHECKING:
    import keras


class SimpleCnn(MnistLr):
    """The network ``SimpleCNNMNIST`` of github.com/Xtra-Computing/NIID-Bench, with 44,426
    parameters.

    images: the data set's name.
    """

    def __init__(self, images: str = "mnist") -> None:
        self.data = images  # type: ignore[misc]

    def model(self) -> keras.Model:
        import keras
        from keras import layers

        return keras.Sequential(
            [
                keras.Input((28, 28)),
                layers.Reshape((28, 28, 1)),
                layers.Conv2D(6, 5, activation="relu"),
                layers.MaxPooling2D(2),
                layers.Conv2D(16, 5, activation="relu"),
                layers.MaxPooling2D(2),
                layers.Flatten(),
                layers.Dense(120, activation="relu"),
                layers.Dense(84, activation="relu"),
                layers.Dense(10, activation="softmax"),
            ]
        )
