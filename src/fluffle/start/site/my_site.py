"""The task: the model, and how a site reads its own data. Every site has a copy of this file."""

from functools import cached_property

import numpy as np

from fluffle import Examples, Task


class MySite(Task):
    """Classifies 16 measurements from the site's ``data.npz`` into three classes."""

    classes = ("calm", "busy", "loud")  # class 0, 1 and 2; the same at every site

    def model(self):
        import keras  # imported here, because the aggregator has no TensorFlow
        from keras import layers

        return keras.Sequential(
            [
                keras.Input((16,)),
                layers.Dense(32, activation="relu"),
                layers.Dense(3, activation="softmax"),
            ]
        )

    @cached_property
    def arrays(self):
        # For tables and images, use fluffle's read_csv, read_parquet and read_images. Pass them the
        # classes and features, so that these are the same at all sites.
        return np.load(self.data_dir / "data.npz")

    def dataset(self):  # this site's training examples
        return Examples(self.arrays["x_train"], self.arrays["y_train"])

    def test(self):  # held-out examples; at the evaluator: the federation's test set
        return Examples(self.arrays["x_test"], self.arrays["y_test"])
