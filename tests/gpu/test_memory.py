"""A GPU holds a frozen model once, and says what to do if its memory is too small."""

import gc
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import standin
import torch
from torch import nn

import fluffle as fl
from fluffle.config.python_arguments import resolve
from fluffle.schemas import Plan
from fluffle.worker.engines.process_capacity import process_capacity
from fluffle.worker.engines.registry import TORCH, make_slot_trainer
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.slot_processes import ProcessTrainer, SlotProcesses
from fluffle.worker.training.interface import Job, Scope
from tests.worker.engines.torch_tasks import trainer_of

WIDTH = 1024
LAYERS = 10
MODEL_BYTES = LAYERS * WIDTH * WIDTH * 4
TRAIN, TEST = ((torch.randn(8, WIDTH), torch.arange(8) % 2) for _ in range(2))


def model(layers: int = LAYERS) -> nn.Module:
    base = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(layers)))
    return nn.Sequential(base.requires_grad_(False), nn.Linear(WIDTH, 2))


@pytest.fixture
def held() -> Iterator[int]:
    """The bytes that earlier tests have left on the GPU, which has room for 1.3 more models."""
    gc.collect()
    standin.limit_memory(standin.held() + int(1.3 * MODEL_BYTES))
    yield standin.held()
    standin.limit_memory(0)


@pytest.mark.parametrize("clock", ["virtual", "real"])
def test_a_run_needs_one_model(clock: str, held: int, tmp_path: Path) -> None:
    run = fl.run(
        task=fl.torch_task(model, TRAIN, TEST), clients=2, versions=1, mode="cohort", batch_size=4,
        optimizer="sgd", validation=0.0, clock=clock, slots=1, out=tmp_path, progress=False,
    )  # fmt: skip
    assert run.summary["status"] == "finished"
    assert (tmp_path / "model.safetensors").stat().st_size > MODEL_BYTES
    assert [*tmp_path.rglob("*confusion*")]


def test_a_small_model_is_held_once_and_leaves_with_its_trainer(held: int) -> None:
    standin.limit_memory(held + int(0.52 * MODEL_BYTES))
    gc.disable()
    try:
        trainer = trainer_of(fl.torch_task(lambda: model(4), TRAIN, TEST))
        trainer.evaluate(trainer.train(trainer.initial(), Job("0", 1)).tensors)
        del trainer
        assert standin.held() - held < MODEL_BYTES / 10
    finally:
        gc.enable()


def test_a_slot_that_tries_its_task_needs_one_model(held: int) -> None:
    settings = {"task": fl.torch_task(model, TRAIN, TEST), "clients": 2, "validation": 0.0}
    trainer = make_slot_trainer(Plan.of(resolve({}, settings).experiment, "delta"))
    assert trainer.train(trainer.initial(), Job("0", 1)).examples == 4


def test_a_worker_with_processes_evaluates_without_a_model_of_its_own(held: int) -> None:
    if not torch.cuda.is_available():
        pytest.skip("only for CUDA")
    settings = {"task": fl.torch_task(model, TRAIN, TEST), "clients": 2, "validation": 0.0}
    plan = Plan.of(resolve({}, settings).experiment, "delta")
    with closing(SlotProcesses(1, serves_evaluator=True)) as processes:
        evaluator = processes.evaluators_trainer(plan)
        base = evaluator.initial()
        here = evaluator.evaluate(base)
        ProcessTrainer(plan, processes).train(base, Job("0", 1))
        assert evaluator.evaluate(base, Scope(state_of=ClientStates().newest)) == here
        assert standin.held() - held < MODEL_BYTES / 10


@pytest.mark.parametrize(("slots", "remedy"), [("1", "or set"), ("2", "use --slots 1")])
def test_too_little_memory_in_a_training_names_the_remedy(
    held: int, slots: str, remedy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLUFFLE_SLOTS", slots)
    trainer = trainer_of(fl.torch_task(model, TRAIN, TEST))
    standin.limit_memory(1)
    with pytest.raises(fl.UserError, match=f"out of memory.*batch_size, {remedy}"):
        trainer.train(trainer.initial(), Job("0", 1))


def test_the_processes_follow_the_memory_of_the_gpu(
    held: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not torch.cuda.is_available():
        pytest.skip("only for CUDA")
    trainer_of(fl.torch_task(model, TRAIN, TEST))
    assert TORCH.trainings_per_gpu() > 2
    assert standin.held() - held < MODEL_BYTES / 10
    # CUDA's own memory would fit twice, but not with two models.
    monkeypatch.setattr(torch.cuda.get_device_properties(), "total_memory", 2**30 + MODEL_BYTES)
    assert TORCH.trainings_per_gpu() == 1
    assert process_capacity(TORCH) <= 1
