"""A client's turn is what Keras's own ``fit`` does: ``make oracle`` draws thousands of settings."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.worker.xla import quick_flags

pytest.importorskip("tensorflow")

pytestmark = pytest.mark.slow

#: The settings 14 to 27 have every optimizer with all its parameters. Later ones are drawn, and
#: ``make oracle`` tries many of them.
SETTINGS = range(14, 29)
ROOT = Path(__file__).parents[2]


@pytest.mark.tensorflow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("engine", ["tensorflow", pytest.param("jax", marks=pytest.mark.nightly)])
def test_turns_are_what_fit_does(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if engine == "jax":
        monkeypatch.setenv("XLA_FLAGS", quick_flags())
    command = [sys.executable, "-m", "tests.worker.oracle.explore", "--engine", engine]
    command += ["--first", str(SETTINGS.start), "--count", str(len(SETTINGS))]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.tensorflow
def test_every_optimizer_of_keras_is_among_them() -> None:
    import keras

    from tests.worker.oracle.drawing import OPTIMIZERS

    #: What is made of others, and no name of ``training.optimizer``.
    made_of_others = {"Optimizer", "LossScaleOptimizer", "MultiOptimizer"}
    found = {
        name
        for name, kind in vars(keras.optimizers).items()
        if isinstance(kind, type) and issubclass(kind, keras.optimizers.Optimizer)
    }
    assert found - made_of_others == set(OPTIMIZERS)
