"""Fixtures for tests with real processes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.processes import EXPERIMENT, IN_NUMPY, RESTING, Start, Started
from tests.toy import SLOW, TASK


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Starts ``fluffle …``; whatever is left is killed when the test ends."""
    started: list[Started] = []

    def begin(*arguments: object, fresh: bool = False) -> Started:
        log = tmp_path / f"{len(started)}-{arguments[0]}.log"
        started.append(Started([str(a) for a in arguments], log, fresh=fresh))
        return started[-1]

    yield begin
    for one in started:
        one.kill()
        one.wait()


@pytest.fixture
def experiment(tmp_path: Path) -> Path:
    path = tmp_path / "experiment.toml"
    path.write_text(EXPERIMENT)
    return path


@pytest.fixture
def resting(tmp_path: Path) -> Path:
    path = tmp_path / "resting.toml"
    path.write_text(RESTING)
    return path


@pytest.fixture
def clouds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Workers, and experiments in ``tmp_path``, find the tasks of ``tests.toy`` in clouds.py."""
    (tmp_path / "clouds.py").write_text(TASK + SLOW)
    monkeypatch.setenv("FLUFFLE_TASK", str(tmp_path))


@pytest.fixture
def in_numpy(clouds: None, tmp_path: Path) -> Path:
    path = tmp_path / "numpy.toml"
    path.write_text(IN_NUMPY)
    return path
