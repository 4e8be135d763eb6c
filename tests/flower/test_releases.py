"""Flower's oldest and newest release, each in an environment of its own.

Flower does not allow the versions of other packages that Fluffle's lock has, so it cannot be
installed beside them.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs import ROOT

pytestmark = [pytest.mark.nightly, pytest.mark.network, pytest.mark.timeout(1200)]


@pytest.mark.parametrize("flower", ["flwr==1.24.0", "flwr<1.48"])
def test_apps_run_with_this_release(tmp_path: Path, flower: str) -> None:
    python = tmp_path / "venv" / "bin" / "python"
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "venv"], check=True)
    install = [python, "-m", "pip", "install", "--quiet"]
    packages = [f"{ROOT}[flower]", flower, "pytest", "pytest-timeout", "hypothesis"]
    subprocess.run([*install, *packages], check=True)
    tests = ["-q", "tests/flower/test_flower.py"]
    done = subprocess.run(
        [python, "-m", "pytest", *tests], cwd=ROOT, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout
    assert " passed" in done.stdout
