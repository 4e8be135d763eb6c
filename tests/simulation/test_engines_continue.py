"""With every engine, a simulation that stops has the bytes of one that does not."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.stopping import record
from tests.simulation.with_engine import KERAS
from tests.worker.xla import quick_flags

pytestmark = [pytest.mark.tensorflow, pytest.mark.nightly]


@pytest.mark.parametrize("engine", ["tensorflow", "jax"])
def test_scaffold_continues(tmp_path: Path, engine: str) -> None:
    pytest.importorskip(engine, reason=f"the extra {engine} is not installed")
    (tmp_path / "tiny.py").write_text(KERAS)
    done = subprocess.run(
        [sys.executable, "-m", "tests.simulation.with_engine", engine, tmp_path],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"XLA_FLAGS": quick_flags()},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("stopped") >= 5
    assert not (tmp_path / "parts" / ".recorded").exists()
    whole = record(tmp_path / "whole")
    assert len({sha256 for _, _, sha256, _ in whole[0]}) == 6
    assert record(tmp_path / "parts") == whole
