from pathlib import Path

import pytest

from tests.simulation.stopping import TASK


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder, with the task of ``stopping``."""
    (tmp_path / "walk.py").write_text(TASK)
    monkeypatch.chdir(tmp_path)
    return tmp_path
