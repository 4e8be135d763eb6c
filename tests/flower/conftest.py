from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def _own_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs without ``--out`` get their folders in the current one."""
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def folder(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    """The place for an app. Python imports a package only once, so each has its own name."""
    return tmp_path / f"app_{abs(hash(request.node.nodeid))}"
