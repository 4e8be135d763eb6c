"""A task: the model and the data. Replace the model and the data with your own."""

from functools import cached_property

import numpy as np

from fluffle import ClientData, Task

CLIENTS = 8


class MyTask(Task):
    """Classifies 16 measurements into three classes. The data are generated."""

    loss = "sparse_categorical_crossentropy"  # a loss of Keras, by name or object
    metrics = ("accuracy",)  # metrics of Keras, by name or object

    def model(self):
        import keras  # imported here, so that other commands start without TensorFlow
        from keras import layers

        return keras.Sequential(
            [
                keras.Input((16,)),
                layers.Dense(32, activation="relu"),
                layers.Dense(3, activation="softmax"),
            ]
        )

    @cached_property
    def parts(self):
        """The training examples, and a test set: a fifth of each client's examples."""
        # To read files, use fluffle's read_npz, read_csv, read_parquet or read_images. They return
        # ClientData too. self.data_dir is this file's folder, or the folder of --data.
        rng = np.random.default_rng(0)
        kinds = rng.normal(size=(3, 16))
        clients = {}
        for name in range(CLIENTS):
            y = rng.integers(3, size=200)
            x = kinds[y] + rng.normal(0, 1, (200, 16)) + rng.normal(0, 0.3, 16)
            clients[f"client-{name}"] = x.astype("float32"), y
        return ClientData.of(clients).split(test=0.2)

    def dataset(self):
        return self.parts[0].examples

    def owners(self):  # the client of each example in dataset()
        return self.parts[0].owners

    def test(self):  # the global model is evaluated on these
        return self.parts[1].examples
