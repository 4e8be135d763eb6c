"""Fixtures for tests with hosts."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from fluffle.base.errors import UserError
from fluffle.broker.admin.private_server import find_server
from tests.hosts.machines import NSS_WRAPPER, SSHD, Rental, new_folder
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
    try:
        find_server()
    except UserError:
        pytest.skip(Lack.RABBITMQ)
    made = Rental(environments)
    yield made
    made.close()
