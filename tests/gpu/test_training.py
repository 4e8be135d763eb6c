"""On a GPU, a turn gives the weights that it gives on the CPU, and seldom waits for the GPU."""

import os
import platform
from functools import partial
from typing import Any

import pytest
import standin
import torch
from lightning import LightningModule
from torch import nn
from torchmetrics import Accuracy

import fluffle as fl
from fluffle.doctor.machine import find_gpu
from fluffle.worker.engines.registry import TORCH
from fluffle.worker.engines.torch.device.selection import device
from fluffle.worker.tasks.built_in.torch_tasks import TORCH_TASKS
from fluffle.worker.tasks.torch.settings import TorchSettings
from fluffle.worker.training.interface import Job
from tests.worker.engines.torch_tasks import cnn, pictures, trainer_of

DATA = pictures(48)
JOB = Job("1", turn=1)
IS_MPS = os.environ["STANDIN"] == "mps"
only_mps = pytest.mark.skipif(not IS_MPS, reason="only for MPS")
only_cuda = pytest.mark.skipif(IS_MPS, reason="only for CUDA")


def trainer_for(model: Any, data: Any = DATA, settings: Any = None, **members: Any) -> Any:
    usual = {"batch_size": 8, "epochs": 1, "optimizer": "sgd", "learning_rate": 0.05}
    return trainer_of(fl.torch_task(model, data, data, **members), **usual | (settings or {}))


def linear() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(36, 4))


def assert_equals_a_loop_on_the_cpu(trainer: Any, loss_of: Any) -> None:
    """loss_of: a function of the model, the inputs and the targets."""
    assert next(trainer.model.parameters()).device.type == os.environ["STANDIN"]
    model = TORCH.model(trainer.plan, trainer.initial()).train()
    trainer.train(trainer.initial(), Job("0", 1))  # must leave no trace
    trained = trainer.train(trainer.initial(), JOB)
    rng = JOB.streams(trainer.plan.seed).generator("order")
    rng.integers(2**63)  # the turn's seed
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for batch in torch.from_numpy(rng.permutation(trainer.task.client_indices("1"))).split(8):
        optimizer.zero_grad()
        loss_of(model, DATA[0][batch], DATA[1][batch]).backward()
        optimizer.step()
    ours = TORCH.model(trainer.plan, trained.tensors)
    torch.testing.assert_close(ours.state_dict(), model.state_dict())


def plain_loss(model: Any, x: Any, y: Any) -> Any:
    return nn.functional.cross_entropy(model(x), y)


class Shared(nn.Module):
    """Its two layers share a buffer, which only the second layer changes."""

    def __init__(self, persistent: bool) -> None:
        super().__init__()
        self.first = nn.Linear(36, 4)
        self.second = nn.BatchNorm1d(4)
        for layer in (self.first, self.second):
            layer.register_buffer("seen", getattr(self.first, "seen", torch.ones(1)), persistent)

    def forward(self, x: Any) -> Any:
        self.second.seen += 1
        return self.second(self.first(x.flatten(1))) / self.first.seen.clone()


@pytest.mark.parametrize("persistent", [True, False])
def test_layers_still_share_a_buffer(persistent: bool) -> None:
    assert_equals_a_loop_on_the_cpu(trainer_for(partial(Shared, persistent)), plain_loss)


def waits_of(trainer: Any, steps: int) -> int:
    with standin.counted() as counts:
        trainer.train(trainer.initial(), Job("1", 1, steps=steps))
    return counts.waits


def test_the_copies_of_a_turn_do_not_grow_with_the_layers() -> None:
    def model(layers: int) -> nn.Module:
        return nn.Sequential(linear(), *(nn.BatchNorm1d(4) for _ in range(layers)))

    def waits(layers: int) -> int:
        keeping = {"momentum": 0.9, "optimizer_state": "keep", "proximal_mu": 0.1}
        trainer = trainer_for(partial(model, layers), settings=keeping)
        state = trainer.train(trainer.initial(), JOB).state
        with standin.counted() as counts:
            trainer.train(trainer.initial(), Job("1", 2, state=state))
        return counts.waits

    assert waits(20) == waits(1)


def test_weights_of_any_size_and_layout_return_from_the_gpu_unchanged() -> None:
    model = cnn().to(memory_format=torch.channels_last)
    model.register_buffer("large", torch.rand(5_000_000))
    model.register_buffer("empty", torch.ones(0, 2))
    model.register_buffer("coarse", torch.rand(3, 2).bfloat16().T)
    weights = trainer_for(model).weights
    whole = {name: (array + 1).astype(array.dtype) for name, array in weights.first.items()}
    weights.load(whole)
    assert [(name, one.shape, one.tobytes()) for name, one in weights.read().items()] == [
        (name, one.shape, one.tobytes()) for name, one in whole.items()
    ]


def test_the_built_in_pictures_are_prepared_without_a_wait() -> None:
    kind = TORCH_TASKS["cifar10-resnet18-bn"]
    x = torch.ones(2, 32, 32, 3, dtype=torch.uint8, device=device())
    kind.preprocess(kind, x)
    with standin.counted() as counts:
        kind.preprocess(kind, kind.augment(kind, x))
    assert counts.waits == 0


def with_numpy(x: Any) -> Any:
    return torch.from_numpy(x.numpy())


@pytest.mark.parametrize(
    ("members", "remedy"),
    [
        ({"preprocess": lambda x: x - torch.ones(6)}, r"mean\.to\(x\.device\)"),
        ({"augment": lambda x: x + torch.rand(x.shape)}, r"torch\.rand_like\(x\)"),
        ({"augment": lambda x: x.normal_(generator=torch.Generator())}, "argument generator"),
        ({"preprocess": with_numpy}, r"give them tensor\.cpu\(\)"),
        pytest.param({"preprocess": lambda x: x.double().float()}, "use float32", marks=only_mps),
    ],
)
def test_code_that_needs_the_cpu_gets_the_remedy(members: dict[str, Any], remedy: str) -> None:
    with pytest.raises(fl.UserError, match=f"{remedy}.*CUDA_VISIBLE_DEVICES=-1"):
        trainer_for(linear, **members)


def test_an_evaluation_that_fails_after_the_trial_gets_the_remedy() -> None:
    trainer = trainer_for(linear)
    trainer.task.preprocess = with_numpy
    with pytest.raises(fl.UserError, match=r"give them tensor\.cpu\(\)"):
        trainer.evaluate(trainer.initial())


def test_another_mistake_is_not_blamed_on_the_gpu() -> None:
    with pytest.raises(fl.UserError) as raised:
        trainer_for(linear, preprocess=lambda x: x[..., 1:])
    assert "CUDA_VISIBLE_DEVICES" not in str(raised.value)


@only_mps
def test_a_buffer_of_float64_outside_the_state_dict_is_named() -> None:
    model = linear()
    model[1].register_buffer("table", torch.ones(1, dtype=torch.float64), persistent=False)
    with pytest.raises(fl.UserError, match=r"1\.table has the dtype float64.*Use float32"):
        trainer_for(model)


@only_mps
def test_the_doctor_finds_the_gpu_of_a_mac(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "system", lambda: "Darwin")
    monkeypatch.setenv("PATH", "")  # without nvidia-smi
    assert find_gpu().found.startswith("Apple MPS; a TorchTask trains on it")


@only_cuda
def test_cudnn_may_still_choose_its_fastest_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    monkeypatch.setattr(torch.backends.cudnn, "deterministic", False)
    device.cache_clear()
    trainer_for(linear)
    assert torch.backends.cudnn.benchmark
    assert not torch.backends.cudnn.deterministic
    for_other_processes = TorchSettings.here()
    torch.backends.cudnn.benchmark = False
    for_other_processes.apply()
    assert torch.backends.cudnn.benchmark


CLASS_WEIGHTS = torch.tensor([1.0, 2.0, 3.0, 4.0])
WEIGHTED = nn.CrossEntropyLoss(CLASS_WEIGHTS)


class Centred(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.arange(6.0))

    def forward(self, x: Any) -> Any:
        return x - self.mean


def lazy() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.LazyLinear(4))


def test_a_step_may_call_its_loss_and_modules_are_moved_for_a_lazy_model() -> None:
    members = {"preprocess": Centred(), "augment": Centred(), "batch_weight": "examples"}

    class Task(fl.torch_task(lazy, DATA, DATA, **members)):
        loss = WEIGHTED

        def step(self, model: Any, batch: Any) -> Any:
            return self.loss(model(batch[0]), batch[1])

    trainer = trainer_of(Task, batch_size=8, epochs=1, optimizer="sgd", learning_rate=0.05)
    centred = nn.Sequential(Centred(), Centred())
    assert_equals_a_loop_on_the_cpu(trainer, lambda model, x, y: WEIGHTED(model(centred(x)), y))
    torch.manual_seed(trainer.plan.seed)
    assert torch.equal(
        TORCH.model(trainer.plan, trainer.initial())[1].weight, nn.Linear(36, 4).weight
    )


def test_the_tensors_of_a_partial_and_of_a_metric_are_moved() -> None:
    loss = partial(nn.functional.cross_entropy, weight=CLASS_WEIGHTS)
    trainer = trainer_for(linear, loss=loss, metrics={"weighted": WEIGHTED})
    assert_equals_a_loop_on_the_cpu(trainer, lambda model, x, y: loss(model(x), y))
    assert trainer.evaluate(trainer.initial())[0]["weighted"] > 0
    assert WEIGHTED.weight.is_cpu


def test_a_metric_object_counts_on_the_gpu_and_a_function_of_all_gets_the_host() -> None:
    rows = fl.over_all(lambda outputs, y: len(outputs.numpy()) + len(y.numpy()), "rows")
    trainer = trainer_for(
        linear, metrics=[Accuracy("multiclass", num_classes=4), "accuracy", rows, "auc"]
    )
    found, _ = trainer.evaluate(trainer.initial())
    assert found["multiclass_accuracy"] == pytest.approx(found["accuracy"])
    assert found["rows"] == 96
    assert 0 < found["auc"] < 1


def test_a_lightning_module_and_its_metric_know_their_device() -> None:
    class Classifier(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = linear()
            self.accuracy = Accuracy("multiclass", num_classes=4)

        def forward(self, x: Any) -> Any:
            return self.layers(x) + torch.ones(4, device=self.device)

        def training_step(self, batch: Any, batch_idx: int) -> Any:
            x, y = batch
            outputs = self(x)
            self.accuracy(outputs, y)
            return nn.functional.cross_entropy(outputs, y)

    assert_equals_a_loop_on_the_cpu(trainer_for(Classifier), plain_loss)


def test_a_lazy_model_may_have_a_constant_on_the_gpu() -> None:
    mean = torch.arange(6.0, device=device())
    trainer = trainer_for(lazy, preprocess=lambda x: x - mean)
    assert_equals_a_loop_on_the_cpu(trainer, lambda m, x, y: plain_loss(m, x - mean.cpu(), y))


def test_an_error_of_a_metric_names_it_and_the_remedy() -> None:
    def hits(outputs: Any, y: Any) -> Any:
        return (outputs.argmax(1) == y.clone().copy_(with_numpy(y))).float().mean()

    with pytest.raises(fl.UserError, match=r"the metric hits.*tensor\.cpu\(\)"):
        trainer_for(linear, metrics={"hits": hits})


def test_a_loss_of_probabilities_works_with_mixed_precision() -> None:
    model = nn.Sequential(nn.Flatten(), nn.Linear(36, 1), nn.Sigmoid())
    data = DATA[0], (DATA[1] == 0).float()
    trainer = trainer_for(model, data, loss=nn.BCELoss(), mixed_precision="float16")
    trained = trainer.train(trainer.initial(), JOB).tensors
    assert trainer.evaluate(trained)[0]["loss"] < trainer.evaluate(trainer.initial())[0]["loss"]


@pytest.mark.parametrize("data", [DATA, pytest.param([*zip(*DATA, strict=True)], marks=only_cuda)])
def test_the_waits_of_a_turn_do_not_grow_with_its_steps(data: Any) -> None:
    trainer = trainer_for(cnn, data, {"proximal_mu": 0.1})
    waits_of(trainer, 1)
    assert waits_of(trainer, 3) == waits_of(trainer, 1)
