"""A run names its task, and every machine refuses another. Each run reads the data again."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from fluffle.aggregator.task_headers import task_headers
from fluffle.broker import Envelope
from fluffle.schemas import Assignment, Experiment, Plan, RunStamp, encode
from fluffle.worker.tasks import registry
from fluffle.worker.tasks.task_hash_check import OtherTask

TASK = """
from pathlib import Path
import numpy as np
from fluffle import ArrayTask
from same_task_rows import ROWS

class Ward(ArrayTask):
    rows = ROWS
    def weights(self):
        return {"w": np.zeros(1, np.float32)}
    def train(self, weights, client, rng, state):
        return weights, 1, {}, None
    def evaluate(self, weights):
        return {}

class Other(Ward):
    pass
"""
#: A module that reads the data while it is imported.
ROWS = "from pathlib import Path\nROWS = (Path(__file__).parent / 'rows.txt').read_text()\n"


@pytest.fixture(autouse=True)
def folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The same files at the centre and here."""
    for place in ("centre", "here"):
        (tmp_path / place).mkdir()
        (tmp_path / place / "ward.py").write_text(TASK)
        (tmp_path / place / "same_task_rows.py").write_text(ROWS)
    (tmp_path / "here/rows.txt").write_text("ann bob")
    monkeypatch.chdir(tmp_path)
    yield
    registry.set_local_task("here/ward.py:Ward")  # so that the folder leaves the module path
    registry.unload_tasks()
    registry.set_local_task()


def received(run_id: str = "first", name: str = "ward.py:Ward", **participation: bool) -> Plan:
    """The plan of a run at the centre, after its way through a broker."""
    experiment = Experiment.model_validate({"task": {"name": name}, "participation": participation})
    run = RunStamp(run_id=run_id, run_started=1, epoch=1)
    turn = Assignment.to_initialise(run, Plan.of(experiment, "delta"))
    headers = task_headers(run_id, experiment, Path("centre"))
    message = Envelope(encode(turn), headers=headers).message()
    assert isinstance(message, Assignment)
    assert message.plan is not None
    return message.plan


def test_a_copy_with_another_name_is_the_same_task() -> None:
    Path("here/ours.py").write_text(TASK)
    registry.set_local_task("here/ours.py:Ward")
    assert type(registry.load_task(received())).__name__ == "Ward"


@pytest.mark.parametrize("changed", ["ward.py", "same_task_rows.py"])
@pytest.mark.parametrize("by_flag", [True, False])
def test_other_code_is_refused_until_the_right_files_are_there(
    changed: str, by_flag: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = Path("here", changed).read_text()
    Path("here", changed).write_text(f"{right}\nYEAR = 2020\n")
    monkeypatch.setenv("FLUFFLE_TASK", "here")
    registry.set_local_task("here/ward.py:Ward" if by_flag else None)
    with pytest.raises(OtherTask, match=r"is ward.py:Ward \(hash \w{12}\), but this machine has"):
        registry.load_task(received())
    Path("here", changed).write_text(right)
    assert registry.load_task(received())


@pytest.mark.parametrize("name", ["ward.py:Other", "not_at_the_centre.py:Other"])
def test_another_class_is_refused(name: str) -> None:
    registry.set_local_task("here/ward.py:Ward")
    with pytest.raises(OtherTask, match=r"but this machine has ward\.py:Ward"):
        registry.load_task(received(name=name))


def test_an_experiment_may_allow_variants(said: list[str]) -> None:
    registry.set_local_task("here/ward.py:Other")
    assert type(registry.load_task(received(own_tasks=True))).__name__ == "Other"
    assert any("check yourself that this is the right task" in line for line in said)


def test_a_run_keeps_its_data_and_the_next_run_reads_them_again() -> None:
    registry.set_local_task("here/ward.py:Ward")
    first = registry.load_task(received("first"))
    Path("here/rows.txt").write_text("ann")
    assert registry.load_task(received("first")) is first
    second = registry.load_task(received("second"))
    assert (first.rows, second.rows) == ("ann bob", "ann")
