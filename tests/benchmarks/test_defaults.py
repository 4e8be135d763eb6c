"""A sample of the benchmark of the default settings."""

import importlib
import sys

import pytest

from tests.docs import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.network]
FOLDER = ROOT / "benchmarks/defaults"


@pytest.fixture(scope="module")
def script():
    """Imports the scripts, which find each other by their names."""
    names = [file.stem for file in FOLDER.glob("*.py")]
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(FOLDER)
        for name in names:
            patch.delitem(sys.modules, name, raising=False)
        yield importlib.import_module
        for name in names:
            sys.modules.pop(name, None)


@pytest.mark.parametrize("seed", [2, 3, 7, 8, 33])
def test_the_default_keeps_up_with_rounds_in_a_random_federation(script, seed):
    trial = script("trials").Trial.of(seed)
    assert trial.is_fair
    # Another processor's rounding moves both curves by up to a point.
    assert trial.mean > -2, str(trial)
    assert trial.lowest > -5, str(trial)


@pytest.mark.tensorflow
@pytest.mark.parametrize(("row", "of_rounds"), enumerate([84.6, 90.5, 79.7]))
def test_the_default_does_not_swing_with_many_clients(script, tmp_path, row, of_rounds):
    """of_rounds: from ``equal_work.py plain``."""
    equal_work = script("equal_work")
    assert equal_work.plain_accuracy(tmp_path, *equal_work.PLAIN[row]) > of_rounds - 1
