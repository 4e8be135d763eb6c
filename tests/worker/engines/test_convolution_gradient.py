"""DP-SGD's vectorised gradients of convolutions are those that TensorFlow gives for single rows."""

import numpy as np
import pytest

pytest.importorskip("tensorflow")

from tests.worker.engines.played_gpu import nodes_of
from tests.worker.models import EXAMPLES, Kind, _sequential, layers, task_of
from tests.worker.private_tasks import new_journal as new_journal
from tests.worker.private_tasks import summed, trainer_of

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]


@pytest.mark.nightly
def test_patches_give_the_step_of_a_loop_over_rows_despite_a_nan() -> None:
    x = np.random.default_rng(0).normal(size=(EXAMPLES, 32, 29, 3)).astype(np.float32)
    x[3] = np.nan

    def model() -> object:
        return _sequential(
            layers.Conv2D(2, 5, padding="same"),  # only its patches are too large
            layers.Conv2D(3, (3, 4), (2, 3), "same", kernel_regularizer="l2"),
            layers.Conv2D(2, (2, 3), padding="same", dilation_rate=(3, 2), activation="tanh"),
            layers.Conv2D(4, 3, 2),
            layers.Reshape((-1, 4)),
            layers.Conv1D(2, 1, 4, "same"),
            layers.Flatten(),
            shape=x.shape[1:],
        )

    task = task_of(Kind(model, x))
    together, alone = (trainer_of(task, training={"micro_batch_size": rows}) for rows in (7, 1))
    expected = summed(alone)
    assert np.abs(expected).max() > 0.01
    np.testing.assert_allclose(summed(together), expected, atol=1e-5)
    assert "Einsum" in {node.op for node in nodes_of(together._differentiate)}
