"""Slots train a ``TorchTask`` in processes. By default, a short run starts none."""

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import uniform
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.base.cores import cores
from fluffle.base.errors import own_traceback
from fluffle.config.python_arguments import resolve
from fluffle.runner.default_process_count import limit_processes
from fluffle.runner.placement import Placement
from fluffle.schemas import Plan
from fluffle.schemas.tensors import tensors_sha256
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.services.slot_processes import ProcessTrainer, SlotProcesses
from fluffle.worker.tasks.torch.settings import TorchSettings
from fluffle.worker.training.interface import Job
from fluffle.worker.training.interrupt import TrainingStopped
from tests.integration.processes import wait_until
from tests.simulation.drift import is_running, pids

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.slow, pytest.mark.extras]

from tests.worker.engines.torch_tasks import cnn, pictures, trainer_of  # noqa: E402

#: Files beside the task control its next batch. A training leaves its process's id in ``pids``.
TASK = """
import os, signal
from pathlib import Path
import fluffle as fl
from tests.worker.engines.torch_tasks import cnn, pictures

HERE = Path(__file__).parent

class Mine(fl.TorchTask):
    def model(self):
        return cnn()

    def dataset(self):
        return pictures(200)

    def test(self):
        return pictures(40, seed=1)

    def augment(self, x):
        (HERE / "pids" / str(os.getpid())).touch()
        if (HERE / "kill").exists():
            (HERE / "kill").unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        if (HERE / "break").exists():
            breakpoint()
        if (HERE / "raise").exists():
            raise KeyError("no such picture")
        return x
"""
JOB = Job("1", turn=3)


class Bench:
    """A trainer with one process, and what a thread gets for ``JOB``."""

    def __init__(self, folder: Path) -> None:
        (folder / "pids").mkdir()
        (folder / "mine.py").write_text(TASK)
        experiment = resolve({}, {"task": "mine.py:Mine", "clients": 2}).experiment
        plan = Plan.of(experiment, "delta", code=folder)
        self.folder = folder
        self.processes = SlotProcesses(1)
        self.trainer = ProcessTrainer(plan, self.processes)
        self.base = self.trainer.initial()
        self.in_thread = tensors_sha256(make_trainer(plan).train(self.base, JOB).tensors)

    def forget_pids(self) -> None:
        for file in (self.folder / "pids").iterdir():
            file.unlink()

    def train(self, asked: str = "nothing") -> str:
        self.forget_pids()
        (self.folder / asked).touch()
        try:
            return tensors_sha256(self.trainer.train(self.base, JOB).tensors)
        finally:
            (self.folder / asked).unlink(missing_ok=True)


@pytest.fixture(scope="module")
def bench(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bench]:
    bench = Bench(tmp_path_factory.mktemp("bench"))
    with closing(bench.processes):
        bench.train()
        yield bench


def test_a_process_gives_the_bytes_of_a_thread_and_names_its_device(bench: Bench) -> None:
    assert bench.train() == bench.in_thread
    assert os.getpid() not in pids(bench.folder)
    assert bench.processes.devices == {"CPU"}


def test_a_training_stops_and_the_next_one_does_not(bench: Bench) -> None:
    endless = replace(JOB, epochs=10**9)
    bench.forget_pids()
    with pytest.raises(TrainingStopped):
        bench.trainer.train(bench.base, endless, lambda: bool(pids(bench.folder)))
    assert bench.train() == bench.in_thread


def test_an_error_has_the_users_frames(bench: Bench) -> None:
    with pytest.raises(fl.UserError, match=r"mine\.py, line \d+: .*no such picture") as raised:
        bench.train("raise")
    assert 'raise KeyError("no such picture")' in str(own_traceback(raised.value))


def test_a_breakpoint_is_reached_in_the_worker(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    reached = []
    monkeypatch.setattr(sys, "breakpointhook", lambda: reached.append(sys._getframe(1).f_code))
    assert bench.train("break") == bench.in_thread
    assert {code.co_name for code in reached} == {"augment"}


def test_a_killed_process_costs_only_time_even_if_no_other_can_start(
    bench: Bench, said: list[str]
) -> None:
    (bench.folder / "mine.py").write_text(TASK.replace("200", "100"))
    assert bench.train("kill") == bench.in_thread
    assert len(pids(bench.folder)) == 2
    (line,) = [line for line in said if "one after the other" in line]
    assert "mine.py is not the file with which the run began" in line


@pytest.mark.nightly
@pytest.mark.skipif(cores() == 1, reason="one core gets no processes")
def test_a_run_learns_beside_an_endless_training_and_leaves_no_process(tmp_path: Path) -> None:
    (tmp_path / "pids").mkdir()
    here = os.getpid()

    def augment(x: Any) -> Any:
        if os.getpid() != here:
            (tmp_path / "pids" / str(os.getpid())).touch()
            time.sleep(0.5 if x.min() >= 0 else 0.0)
        return x

    x, y = pictures(20_000)
    train = {"quick": pictures(200), "slow": (x.abs(), y)}
    task = fl.torch_task(cnn, train, pictures(100, seed=1), augment=augment)
    finished = fl.run(
        task=task, slots=2, mode="concurrent", strategy="fedbuff", quorum=1, versions=4,
        batch_size=8, learning_rate=0.02, validation=0.0, out=tmp_path / "run", progress=False,
    )  # fmt: skip
    assert finished.accuracy > 0.8
    assert finished.summary["trained_on"] == ["CPU"]
    assert pids(tmp_path)
    assert not any(map(is_running, pids(tmp_path)))


@pytest.mark.nightly
def test_a_slot_for_each_client_learns_beside_a_failing_one_and_continues(tmp_path: Path) -> None:
    def augment(x: Any) -> Any:
        if x.min() >= 0:
            raise KeyError("no such picture")
        return x

    x, y = pictures(60)
    train = {str(seed): pictures(60, seed) for seed in range(2, 5)} | {"bad": (x.abs(), y)}
    task = fl.torch_task(cnn, train, pictures(100, seed=1), augment=augment)
    for versions in (12, 24):
        finished = fl.run(
            task=task, slots=4, versions=versions, batch_size=8, learning_rate=0.02,
            validation=0.0, out=tmp_path / "run", progress=False,
        )  # fmt: skip
        assert finished.summary["versions"] == versions
        assert finished.accuracy > 0.9
    assert [one["client"] for one in finished.summary["failed_clients"]] == ["3"]


def test_a_process_has_the_scripts_settings_and_seeds_its_imported_functions(
    said: list[str],
) -> None:
    draws = uniform, np.random.rand  # as after ``from random import uniform``

    def augment(x: Any) -> Any:
        assert torch.get_float32_matmul_precision() == "high"
        return x * draws[0](0.5, 1.5) + draws[1]()

    data = pictures(60), pictures(9)
    torch.set_default_dtype(torch.float64)
    torch.set_float32_matmul_precision("high")
    try:
        in_thread = trainer_of(fl.torch_task(cnn, *data, augment=augment))
        base = in_thread.initial()
        with closing(SlotProcesses(1)) as processes:
            trained = ProcessTrainer(in_thread.plan, processes).train(base, JOB)
        np.testing.assert_equal(trained.tensors, in_thread.train(base, JOB).tensors)
    finally:
        TorchSettings().apply()
    assert not any("one after the other" in line for line in said)


def test_slots_take_turns_with_a_task_that_cannot_be_sent(said: list[str]) -> None:
    lock = threading.Lock()

    def augment(x: Any) -> Any:
        with lock:
            return x

    in_thread = trainer_of(fl.torch_task(cnn, pictures(60), pictures(9), augment=augment))
    base = in_thread.initial()
    with closing(SlotProcesses(2)) as processes:
        results = [processes.trainer(in_thread.plan).train(base, JOB) for _ in range(2)]
    np.testing.assert_equal(results[1].tensors, in_thread.train(base, JOB).tensors)
    (line,) = [line for line in said if "one after the other" in line]
    assert "cannot pickle '_thread.lock'" in line


def noting_task(folder: Path, here: Callable[[], object] = lambda: None) -> Any:
    """Each training leaves its process's id in the folder. In this process, it calls ``here``."""
    (folder / "pids").mkdir(parents=True)
    own = os.getpid()

    def augment(x: Any) -> Any:
        (folder / "pids" / str(os.getpid())).touch()
        if os.getpid() == own:
            here()
        return x + torch.rand(1)

    return fl.torch_task(cnn, pictures(120), pictures(9), augment=augment)


def weights_after_run(task: Any, folder: Path, **keys: Any) -> str:
    finished = fl.run(
        task=task, clients=4, versions=2, strategy="scaffold", optimizer="sgd", mode="cohort",
        out=folder / "run", progress=False, **keys,
    )  # fmt: skip
    return tensors_sha256(finished.weights("last"))


@pytest.mark.parametrize("clock", ["real", "virtual"])
def test_a_short_run_starts_no_process_by_default(
    clock: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fluffle.runner.default_process_count.DELAY_S", 3600.0)
    weights_after_run(noting_task(tmp_path), tmp_path, clock=clock)
    assert pids(tmp_path) == {os.getpid()}


@pytest.mark.skipif(cores() == 1, reason="one core gets no processes")
def test_a_simulation_that_moves_to_processes_has_the_bytes_of_one_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def wait_for_a_process() -> None:
        if threading.current_thread().name.startswith("slot"):
            wait_until(lambda: len(pids(tmp_path)) > 1, patience_s=300)

    monkeypatch.setattr("fluffle.runner.default_process_count.DELAY_S", 0.01)
    moved = weights_after_run(noting_task(tmp_path, wait_for_a_process), tmp_path, clock="virtual")
    alone = tmp_path / "alone"
    assert len(pids(tmp_path)) > 1
    assert moved == weights_after_run(noting_task(alone), alone, clock="virtual", slots=1)


def test_a_long_training_moves_to_a_process_that_starts_later(tmp_path: Path) -> None:
    in_thread = trainer_of(noting_task(tmp_path))
    base = in_thread.initial()
    with closing(SlotProcesses(1, delay_s=0.01)) as processes:
        trainer = ProcessTrainer(in_thread.plan, processes)
        with pytest.raises(TrainingStopped):
            trainer.train(base, replace(JOB, epochs=10**9), lambda: len(pids(tmp_path)) > 1)
        trained = trainer.train(base, JOB)
    np.testing.assert_equal(trained.tensors, in_thread.train(base, JOB).tensors)


@pytest.mark.parametrize("workers", [0, 2])
def test_the_default_number_of_processes_fits(workers: int) -> None:
    task = fl.torch_task(cnn, pictures(60), pictures(9))
    experiment = resolve({}, {"task": task, "clients": 2}).experiment
    many = Placement(workers=workers, slots=10**6)
    fitted = limit_processes(many, experiment, Path(), "real")
    if workers:
        assert 1 <= fitted.slots < many.slots
    else:
        assert fitted.slots == many.slots
        assert fitted.processes in (1, 2)
