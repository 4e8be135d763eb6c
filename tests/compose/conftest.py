"""The project's containers, built and started once for all tests here."""

import os
import subprocess
from collections.abc import Iterator

import pytest

from tests.compose.stack import Stack


def _engine_answers() -> bool:
    try:
        return subprocess.run(["docker", "info"], capture_output=True, timeout=60).returncode == 0
    except FileNotFoundError:
        return False


@pytest.fixture(scope="session")
def engine() -> None:
    if not _engine_answers():
        pytest.skip("no Docker engine answers")


@pytest.fixture(scope="session")
def stack(engine: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
    """Three workers, an evaluator and an aggregator at work on a long run.

    test_run.py, the last file that uses it, takes it down.
    """
    # Root tests a user whose id is not the image's.
    uid = os.getuid() or 4321
    place = tmp_path_factory.mktemp("compose")
    one = Stack(place, uid, os.getgid() or 8765, ["tests/compose/compose.heights.yaml"])
    try:
        one.configure(FLUFFLE_EXPERIMENT__VERSIONS=100_000)
        one.compose("up", "--detach", "--scale", "worker=3", timeout_s=1100.0)
        one.wait_for("version 3", lambda: one.version() >= 3)
        yield one
    finally:
        one.remove()
