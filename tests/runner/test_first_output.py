"""What a newcomer reads during the first run."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.toy import TASK

pytestmark = pytest.mark.slow


def test_a_run_in_one_process_says_once_that_its_worker_has_joined(tmp_path: Path) -> None:
    (tmp_path / "toy.py").write_text(TASK)
    keys = '[experiment]\nversions = 8\n[task]\nname = "toy.py:Clouds"\nclients = 4'
    (tmp_path / "toy.toml").write_text(keys)
    command = [sys.executable, "-m", "fluffle", "run", "toy.toml", "--out", "out"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("joined") == 1, done.stderr
    assert "is over" not in done.stderr
    assert done.stderr.count("finished") == 1
