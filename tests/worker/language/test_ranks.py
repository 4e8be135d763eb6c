"""A language task whose clients have different LoRA ranks."""

from pathlib import Path

import pytest

import fluffle as fl
from tests.worker.language.prompts import QUICK, ROWS

pytest.importorskip("torch")
pytest.importorskip("peft")
pytestmark = [pytest.mark.usefixtures("one_core"), pytest.mark.extras]


def test_clients_of_a_lower_rank_send_less(tiny: Path, tmp_path: Path) -> None:
    task = fl.language_task(tiny, ROWS, client="user", lora=4, test=ROWS)
    run = fl.run(task=task, versions=3, lora_ranks=[1, 2, 4], out=tmp_path / "run", **QUICK)
    received = run.updates.groupby("client").bytes_down.max() - 32  # the frozen weights' hash
    assert (received / received.min()).tolist() == [1, 2, 4]
    assert run.loss < run.history.loss[0]
