"""Fixtures for tests with hosts."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from fluffle.base.errors import UserError
from fluffle.broker.admin.private_server import find_server
from tests.hosts.machines import NSS_WRAPPER, SSHD, Rental, new_folder
from tests.hosts.projects import EXPERIMENT, TASK, write_data, write_wheel
from tests.integration.conftest import start  # noqa: F401
from tests.left_out import Lack


@pytest.fixture(scope="session")
def environments() -> Iterator[Path]:
    """The folder in which the hosts of all tests install their packages."""
    folder = new_folder()
    yield folder
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def rental(environments: Path) -> Iterator[Rental]:
    if not (SSHD and NSS_WRAPPER):
        pytest.skip(Lack.SSHD)
    made = Rental(environments)
    yield made
    made.close()


@pytest.fixture
def private_broker() -> None:
    try:
        find_server()
    except UserError:
        pytest.skip(Lack.RABBITMQ)


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A project that needs a package from its folder wheels/, and has its data in data/."""
    folder = tmp_path / "my project"
    wheel = write_wheel(folder / "wheels", "carrots")
    (folder / "requirements.txt").write_text(f"wheels/{wheel.name}\n")
    (folder / "means.py").write_text(TASK)
    (folder / "experiment.toml").write_text(EXPERIMENT)
    write_data(folder / "data")
    monkeypatch.setenv("PYTHONPATH", str(wheel))
    monkeypatch.syspath_prepend(wheel)
    return folder
