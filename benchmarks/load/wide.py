"""A model with one layer, which has as many weights as ResNet-18 for 32 x 32 images: 11.2 million,
or 44.7 MB.

ResNet-18 for ten classes has 11,173,962 weights (He et al., 2016, arXiv 1512.03385). The model with
one layer serves to measure how long messages of this size take, so it needs almost no computing and
few examples.
"""

import numpy as np

from fluffle import Examples, Task

WIDTH = 3_342
EXAMPLES = 40


class Wide(Task):
    """A task with random rows. The model must learn the number of each row."""

    def model(self):  # type: ignore[no-untyped-def]
        import keras

        layers = [keras.Input((WIDTH,)), keras.layers.Dense(WIDTH, activation="softmax")]
        return keras.Sequential(layers)

    def dataset(self) -> Examples:
        x = np.random.default_rng(0).normal(size=(EXAMPLES, WIDTH)).astype(np.float32)
        return Examples(x, np.arange(EXAMPLES, dtype=np.int32))

    def test(self) -> Examples:
        return self.dataset()
