"""A worker whose GPU cannot train says why, and costs the run nothing."""

import gc
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import standin
import torch
from torch import nn

import fluffle as fl
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.config.python_arguments import resolve
from fluffle.schemas import Experiment, Plan
from fluffle.worker.engines.gpu_check import check_gpu
from fluffle.worker.engines.gpu_faults import UnusableGpu
from fluffle.worker.engines.registry import make_slot_trainer
from fluffle.worker.services.worker import WorkerService
from fluffle.worker.training.interface import Job
from tests.gpu.failing_operations import failing
from tests.worker.engines.torch_tasks import cnn, pictures, trainer_of
from tests.worker.engines.toy_driver import with_driver
from tests.worker.sharing import shared

pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="only for CUDA")

CLIENTS = 4
#: A build for CUDA 13 on a GPU on which no kernel runs.
START = """
import torch
from fluffle.worker.engines.device_choice import say_device
from fluffle.worker.engines.registry import TORCH
from tests.gpu.failing_operations import failing
torch.version.cuda = "13.0"
torch.cuda.get_arch_list = lambda: ["sm_75", "sm_90", "sm_120", "compute_120"]
with failing("_softmax", "CUDA error: no kernel image is available"):
    say_device(TORCH)
"""


def without_cudnn() -> AbstractContextManager[None]:
    return failing("convolution", "cuDNN error: CUDNN_STATUS_EXECUTION_FAILED")


@contextmanager
def with_memory(size: int) -> Iterator[None]:
    gc.collect()
    standin.limit_memory(standin.held() + size)
    try:
        yield
    finally:
        standin.limit_memory(0)


def dense() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(36, 4))


def experiment_of(model: Any = cnn, loss: Any = None, **settings: Any) -> Experiment:
    task = fl.torch_task(model, pictures(64), pictures(8), loss=loss or nn.CrossEntropyLoss())
    usual = {"task": task, "clients": CLIENTS, "validation": 0.0, "versions": 2, "mode": "cohort"}
    experiment = resolve({}, usual | settings).experiment
    unmeasured = experiment.evaluation.model_copy(update={"every_updates": 0})
    return experiment.model_copy(update={"evaluation": unmeasured})


def worker(broker: EmbeddedBroker, name: str) -> WorkerService:
    return WorkerService(shared(broker.worker(name, 1), name), 1)


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        (without_cudnn, "cannot train .*CUDNN_STATUS_EXECUTION_FAILED"),
        (lambda: with_memory(8000), "too little memory .*CUDA out of memory"),
    ],
    ids=["cuDNN", "memory"],
)
def test_a_bad_gpu_that_comes_first_costs_no_client(
    fault: Any, cause: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    broker = EmbeddedBroker()
    leader = AggregatorService(RunContext(experiment_of(), tmp_path), broker.aggregator())
    with ThreadPoolExecutor(1) as threads:
        status = threads.submit(leader.run)
        try:
            with fault(), pytest.raises(UnusableGpu, match=cause):
                worker(broker, "bad").run()
        finally:
            if not status.done():
                worker(broker, "good").run()
        assert status.result() == "finished"
    ledger = Ledger(tmp_path)
    assert ledger.query("SELECT updates FROM versions WHERE version > 0") == [(CLIENTS,)] * 2
    assert ledger.count("failures") == ledger.count("dropouts") == 0
    assert "worker bad cannot take part: the GPU" in caplog.text


@pytest.mark.parametrize("ruins_context", [False, True])
def test_an_error_of_the_task_is_not_blamed_on_the_gpu(ruins_context: bool) -> None:
    def loss(outputs: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        if ruins_context:
            stack.enter_context(failing("_softmax", "CUDA error: device-side assert triggered"))
        return (outputs * torch.ones(4)).sum()  # a tensor of the CPU

    with ExitStack() as stack, without_cudnn():
        assert not check_gpu(Plan.of(experiment_of(dense, loss), "delta"))


def test_an_error_of_the_task_ends_the_run(tmp_path: Path) -> None:
    broker = EmbeddedBroker()
    experiment = experiment_of(loss=lambda outputs, y: (outputs * torch.ones(4)).sum())
    leader = AggregatorService(RunContext(experiment, tmp_path), broker.aggregator())
    service = worker(broker, "good")
    thread = threading.Thread(target=service.run)
    thread.start()
    try:
        assert leader.run() == "failed"
    finally:
        service.stop()
        thread.join()
    assert "tensors on the GPU" in Ledger(tmp_path).query("SELECT reason FROM failures")[0][0]


@pytest.mark.parametrize("gpu", [nullcontext, without_cudnn])
@pytest.mark.parametrize("asks", [None, "control-variate-II"])
def test_a_gpu_that_can_train_this_task_is_ready(gpu: Any, asks: Any) -> None:
    with gpu():
        assert check_gpu(Plan.of(experiment_of(dense), "delta", asks))


def test_the_step_changes_no_result() -> None:
    plan = Plan.of(experiment_of(), "delta")
    fresh, tried = make_slot_trainer(plan), make_slot_trainer(plan)
    generators = torch.get_rng_state(), torch.cuda.get_rng_state()
    assert check_gpu(plan, lambda _: tried)
    assert all(
        map(
            torch.equal,
            generators,
            (torch.get_rng_state(), torch.cuda.get_rng_state()),
            strict=True,
        )
    )
    expected, found = (one.train(one.initial(), Job("0", 1)).tensors for one in (fresh, tried))
    assert all(np.array_equal(expected[name], found[name]) for name in expected)


def test_the_check_before_a_run_names_the_gpu() -> None:
    with without_cudnn(), pytest.raises(UnusableGpu, match="nvidia-smi"):
        trainer_of(fl.torch_task(cnn, pictures(8), pictures(8)))


@pytest.mark.parametrize(
    ("capability", "cause", "remedy"),
    [
        ("70", "capability 7.0, but this build of PyTorch needs 7.5", "torch<2.11"),
        ("130", "capability 13.0, but this build of PyTorch ends at 12.0", "an older GPU"),
    ],
)
def test_an_unsupported_gpu_is_named_at_the_start(
    capability: str, cause: str, remedy: str, tmp_path: Path
) -> None:
    environment = with_driver(tmp_path) | {"DRIVER_CAPABILITY": capability}
    command = [sys.executable, "-c", START]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    line = done.stderr.splitlines()[-1]
    assert cause in line
    assert remedy in line
