"""Two runs in one process, whose files have the same names in different folders."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.run_context import RunContext
from fluffle.results.export import read_weights
from fluffle.schemas import Experiment, Plan
from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable
from fluffle.simulation.virtual_run import VirtualRun
from fluffle.worker.tasks.registry import load_task

CODE = """
import numpy as np
from fluffle import ArrayTask, Examples, Selection, Task

class Move(ArrayTask):
    def weights(self):
        return {"w": np.zeros(2, np.float32)}

    def client_indices(self, client):
        return np.arange(10)

    def train(self, weights, client, rng, state):
        weights["w"] += np.float32(OWN)
        return weights, 10, {"loss": 1.0}, {}

    def evaluate(self, weights):
        return {"loss": 1.0}

class Times:
    def spec(self, before): return before
    def apply(self, tensors, draws): return {k: a * np.float32(OWN) for k, a in tensors.items()}
    def restore(self, tensors, before): return tensors

class Few:
    def split(self, labels, clients, rng, owners): return [np.arange(OWN)] * clients

class Data(Task):
    def model(self): ...
    def dataset(self): return Examples(np.zeros((9, 1)), np.zeros(9, np.uint8))
    test = dataset
"""


@pytest.fixture
def folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    monkeypatch.delenv("FLUFFLE_TASK", raising=False)
    folders = [tmp_path / "one", tmp_path / "two"]
    for own, folder in enumerate(folders, 1):
        folder.mkdir()
        (folder / "mine.py").write_text(f"OWN = {own}\n{CODE}")
    return folders


def test_each_run_uses_the_files_of_its_own_folder(folders: list[Path]) -> None:
    # Given an experiment that names a task and a step in mine.py
    experiment = Experiment.model_validate(
        {
            "experiment": {"versions": 2},
            "task": {"name": "mine.py:Move", "clients": 3},
            "update": [{"kind": "mine.py:Times"}],
            "aggregation": {"strategy": "fedavg", "quorum": 3},
            "evaluation": {"every_updates": 0},
        }
    )

    def last_of(folder: Path) -> list[float]:
        run = RunContext(experiment, folder / "run", code=folder, run_id="r")
        assert VirtualRun(run, slots=1).run() == "finished"
        ledger = LedgerReader(folder / "run")
        (array,) = read_weights(ledger, "last").tensors.values()
        ledger.close()
        return np.asarray(array).tolist()

    # When two folders with such a file have a run each, at the same time
    with ThreadPoolExecutor() as pool:
        found = list(pool.map(last_of, folders))
    # Then each version moved by the folder's own number, times that number
    assert found == [[2.0, 2.0], [8.0, 8.0]]


def test_each_task_is_dealt_by_the_partition_of_its_own_folder(folders: list[Path]) -> None:
    task = TaskTable(name="mine.py:Data", clients=2)
    experiment = Experiment(task=task, partition=PartitionTable(kind="mine.py:Few"))
    tasks = [load_task(Plan.of(experiment, "delta", code=folder)) for folder in folders]
    assert [len(task.client_indices("1")) for task in tasks] == [1, 2]
