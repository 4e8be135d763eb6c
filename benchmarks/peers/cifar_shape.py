"""The network of cifar-cnn, with MNIST's digits in images of CIFAR-10's shape. With these images,
the measurement needs only one data set.
"""

from __future__ import annotations

import numpy as np

from fluffle import Examples
from fluffle.worker.tasks.built_in.keras_tasks import CifarCnn


class CifarShape(CifarCnn):
    """Digits with a margin of two pixels, in three equal colours."""

    data = "mnist"

    def dataset(self) -> Examples:
        return widened(super().dataset(), 10_000)

    def test(self) -> Examples:
        return widened(super().test(), 100)


def widened(digits: Examples, count: int) -> Examples:
    wide = np.pad(digits.x[:count], ((0, 0), (2, 2), (2, 2)))
    return Examples(np.repeat(wide[..., None], 3, axis=-1), digits.y[:count])
