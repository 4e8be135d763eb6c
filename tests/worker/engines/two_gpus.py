"""A fixture for a machine with two stand-ins for GPUs."""

import pytest

from tests.worker.engines.toy_driver import with_driver


@pytest.fixture(scope="module")
def driver(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment of a process on a machine with two GPUs."""
    return with_driver(tmp_path_factory.mktemp("driver"))
