"""Frozen random weights are the same on all devices, and earlier runs keep theirs."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.marks import nightly_case

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]


@pytest.mark.nightly
@pytest.mark.parametrize("engine", ["tensorflow", nightly_case("jax")])
def test_a_gpu_takes_the_values_of_a_cpu(engine: str) -> None:
    pytest.importorskip(engine)
    program = Path(__file__).with_name("other_device.py")
    done = subprocess.run([sys.executable, program, engine], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
