"""The PyTorch task in step 1 of the tutorial runs as it stands."""

from pathlib import Path

import pytest

import fluffle as fl
from tests.tutorial import Reader

pytest.importorskip("torch")
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.extras]


def test_step_1_in_pytorch_learns_more_than_a_client_alone(tmp_path: Path) -> None:
    Reader(tmp_path).types(1, "--out runs/torch")
    assert fl.load(tmp_path / "runs/torch").accuracy > 0.6
