"""Code that holds the script's model, or keeps something beside it, gives the result of a plain
loop or is refused.
"""

import copy
from functools import partial
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import prune
from torch.utils.data import Dataset, Subset

import fluffle as fl
from fluffle.worker.engines.registry import TORCH, make_trainer
from fluffle.worker.training.interface import Job
from tests.worker.engines.torch_tasks import trainer_of

pytestmark = pytest.mark.extras

X = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
Y = X[:, :1] * X[:, 1:2]
DATA, TEST = (X, Y), (X + 0.1, Y)
WHOLE_BATCHES = {"clients": 1, "batch_size": 40, "epochs": 3, "optimizer": "sgd"}
SCRIPTS: Any = None


def network() -> Any:
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))


def size_of_global() -> Any:
    return sum(one.abs().sum() for one in SCRIPTS.parameters())


def by_a_global(model: Any) -> Any:
    return lambda outputs, y: F.mse_loss(outputs, y) + size_of_global()


def by_a_list(model: Any) -> Any:
    def loss(weights: Any, outputs: Any, y: Any) -> Any:
        return F.mse_loss(outputs, y) + weights[0].abs().sum()

    return partial(loss, [*model.parameters()])


class Penalised(nn.Module):
    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def forward(self, outputs: Any, y: Any) -> Any:
        return F.mse_loss(outputs, y) + self.model[0].weight.abs().sum()


class Activations:
    def __init__(self, model: Any) -> None:
        model[1].register_forward_hook(self.keep)

    def keep(self, layer: Any, inputs: Any, outputs: Any) -> None:
        self.seen = outputs

    def loss(self, outputs: Any, y: Any) -> Any:
        return F.mse_loss(outputs, y) + self.seen.abs().mean()


def by_a_new_forward(model: Any) -> Any:
    forward = model.forward
    model.forward = lambda x: 2 * forward(x)
    return nn.MSELoss()


def assert_as_in_a_loop(trainer: Any, model: Any, loss: Any) -> None:
    tensors = trainer.train(trainer.initial(), Job("0", 1)).tensors
    ours = TORCH.model(trainer.plan, tensors)
    outputs = ours(X)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(3):
        optimizer.zero_grad()
        loss(model(X), Y).backward()
        optimizer.step()
    torch.testing.assert_close(outputs, model(X))


@pytest.mark.parametrize(
    "loss_for",
    [by_a_global, by_a_list, Penalised, lambda model: Activations(model).loss, by_a_new_forward],
)
def test_a_loss_or_a_model_that_holds_the_scripts_model_trains_as_in_a_loop(
    loss_for: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = network()
    monkeypatch.setitem(globals(), "SCRIPTS", model)
    loss = loss_for(model)
    task = fl.torch_task(model, DATA, TEST, loss=loss)
    assert_as_in_a_loop(trainer_of(task, learning_rate=0.1, **WHOLE_BATCHES), model, loss)


def test_a_pruned_model_trains_as_in_a_loop() -> None:
    model, loss = network(), nn.MSELoss()
    prune.l1_unstructured(model[0], "weight", 0.5)
    task = fl.torch_task(model, DATA, TEST, loss=loss)
    assert_as_in_a_loop(trainer_of(task, learning_rate=0.1, **WHOLE_BATCHES), model, loss)


@pytest.mark.parametrize("prefix", ["module.", "_orig_mod.", "_orig_mod.module."])
def test_first_weights_may_come_from_a_wrapped_model(prefix: str) -> None:
    trainer = trainer_of(fl.torch_task(network(), DATA, TEST, loss=nn.MSELoss()))
    given = network()
    first = TORCH.initial_of_arrays(trainer.plan, given.state_dict(prefix=prefix))
    torch.testing.assert_close(TORCH.model(trainer.plan, first.tensors)(X), given(X))


def test_a_task_that_keeps_its_model_is_not_misled_by_the_next_one() -> None:
    first = network()

    class Keeps(fl.TorchTask):
        def model(self) -> Any:
            self.net = copy.deepcopy(first)
            return self.net

        def loss(self, outputs: Any, y: Any) -> Any:  # type: ignore[override]
            return Penalised(self.net)(outputs, y)

        def dataset(self) -> Any:
            return DATA

        def test(self) -> Any:
            return TEST

    trainer = trainer_of(Keeps, learning_rate=0.1, **WHOLE_BATCHES)
    make_trainer(trainer.plan)
    assert_as_in_a_loop(trainer, first, Penalised(first))


class Centring(nn.Linear):
    """Keeps a running mean in a plain attribute."""

    def __init__(self, in_place: bool = False) -> None:
        super().__init__(3, 1)
        self.mean, self.in_place = torch.zeros(3), in_place

    def forward(self, x: Any) -> Any:
        if self.training:
            self.mean = (self.mean.lerp_ if self.in_place else self.mean.lerp)(x.mean(0), 0.1)
        return super().forward(x - self.mean)


MODEL, OTHER = network(), network()
SCALE = torch.zeros((), requires_grad=True)
POINTS = torch.randn(5, 3, requires_grad=True)


def error(model: Any, batch: Any) -> Any:
    return F.mse_loss(model(batch[0]), batch[1])


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ({"step": lambda m, b: error(m, b) + MODEL[0].bias.sum()}, "not a weight of the copy"),
        ({"loss": Penalised(OTHER)}, "not a weight of the copy"),
        ({"loss": lambda o, y: F.mse_loss(o, y) / SCALE.exp() + SCALE}, "not a weight of the copy"),
        ({"step": lambda m, b: (m(b[0]), error(m, b))}, "mean loss first"),
        ({"step": lambda m, b: m(b[0])}, "mean loss first"),
        ({"step": lambda m, b: (error(m, b), m[0].weight.norm())}, "two losses"),
        ({"model": Centring(), "loss": nn.MSELoss()}, "training changes mean"),
        ({"model": Centring(in_place=True), "loss": nn.MSELoss()}, "training changes mean"),
        ({"validation": (X, Y + 9), "train": (X, Y > 0), "loss": nn.BCEWithLogitsLoss()}, "0 to 1"),
    ],
)
def test_what_a_run_would_leave_out_is_refused(arguments: dict[str, Any], says: str) -> None:
    task = fl.torch_task(**{"model": MODEL, "train": DATA, "test": (X, 1.0 * (Y > 0))} | arguments)
    with pytest.raises(fl.UserError, match=says):
        trainer_of(task)


def with_slopes(model: Any, batch: Any) -> Any:
    with torch.enable_grad():
        (slopes,) = torch.autograd.grad(model(POINTS).sum(), POINTS, create_graph=True)
    return error(model, batch) + slopes.square().mean()


def with_a_teacher(model: Any, batch: Any) -> Any:
    return error(model, batch) + F.mse_loss(model(batch[0]), MODEL(batch[0]).detach())


def with_a_new_state(model: Any, batch: Any) -> Any:
    return error(model, [batch[0] + torch.zeros(3, requires_grad=True), batch[1]])


@pytest.mark.parametrize("step", [with_slopes, with_a_teacher, with_a_new_state])
def test_inputs_with_gradients_and_fixed_teachers_are_no_lost_weights(step: Any) -> None:
    trainer = trainer_of(
        fl.torch_task(MODEL, DATA, TEST, step=step), learning_rate=0.1, **WHOLE_BATCHES
    )
    tensors = trainer.train(trainer.initial(), Job("0", 1)).tensors
    model = copy.deepcopy(MODEL)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(3):
        optimizer.zero_grad()
        step(model, DATA).backward()
        optimizer.step()
    torch.testing.assert_close(TORCH.model(trainer.plan, tensors).state_dict(), model.state_dict())


class Transformed(Dataset):
    def __init__(self, transform: Any, shift: float = 0.0) -> None:
        self.transform, self.shift = transform, shift

    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, place: int) -> Any:
        return self.transform(X[place] + self.shift), Y[place]


def noisy(x: Any) -> Any:
    return x + torch.randn_like(x)


def validation_loss(train: Any, test: Any) -> float:
    trainer = trainer_of(fl.torch_task(MODEL, train, test, loss=nn.MSELoss()), validation=0.3)
    return float(trainer.evaluate(trainer.initial())[0]["validation_loss"])


def test_held_out_items_get_the_transforms_of_the_test_items(said: list[str]) -> None:
    test = Transformed(torch.tanh, 1.0)
    plain, changed = (Subset(Transformed(one), range(30)) for one in (torch.tanh, noisy))
    assert validation_loss(changed, test) == validation_loss(plain, test)
    assert changed.dataset.transform is noisy
    assert not any("random transforms" in line for line in said)


def test_random_transforms_that_cannot_be_replaced_get_a_warning(said: list[str]) -> None:
    validation_loss(Transformed(noisy), TEST)
    assert any("also change the validation examples" in line for line in said)
