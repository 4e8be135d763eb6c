"""One client's turn on the PyTorch engine equals a plain PyTorch loop, whatever the model has."""

import copy
import math
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

import fluffle as fl  # noqa: E402
from fluffle.schemas.tensors import FROZEN, first_non_finite, tensors_sha256  # noqa: E402
from fluffle.worker.engines.registry import TORCH, make_trainer  # noqa: E402
from fluffle.worker.engines.torch.data.batches import TorchBatches  # noqa: E402
from fluffle.worker.engines.torch.model.weights import ModuleWeights  # noqa: E402
from fluffle.worker.training.interface import Job  # noqa: E402
from fluffle.worker.training.interrupt import TrainingStopped  # noqa: E402
from tests.worker.engines.torch_tasks import cnn, pictures, trainer_of  # noqa: E402

pytestmark = pytest.mark.extras

DATA = pictures(46)
TEST = pictures(30, seed=1)
JOB = Job("1", turn=3, version=2)
SGD = torch.optim.SGD


def plain_turn(
    trainer: Any,
    model: Any,
    optimizer: Any,
    job: Job = JOB,
    steps: int = 6,
    rate: Any = None,
    clip: Any = None,
    half: Any = None,
) -> None:
    """Train as PyTorch's tutorial does, with the turn's seed and order of examples."""
    rng = job.streams(trainer.plan.seed).generator("order")
    torch.manual_seed(int(rng.integers(2**63)))
    orders = (rng.permutation(trainer.task.client_indices(job.client)) for _ in range(steps))
    batches = [batch for order in orders for batch in torch.from_numpy(order).split(8)]
    scaler = torch.amp.GradScaler("cpu", 1024, enabled=half is torch.float16)
    model.train()
    for step, batch in enumerate(batches[:steps]):
        optimizer.zero_grad()
        with torch.autocast("cpu", half, enabled=half is not None):
            loss = nn.functional.cross_entropy(model(DATA[0][batch]), DATA[1][batch])
        scaler.scale(loss).backward()
        if clip is not None:
            clip(list(model.parameters()))
        if rate is not None:
            optimizer.param_groups[0]["lr"] = rate(step)
        scaler.step(optimizer)
        scaler.update()


def trainer_for(model: Any, half: Any = None, **settings: Any) -> Any:
    task = fl.torch_task(model, DATA, TEST, mixed_precision=half)
    epochs = {} if "steps" in settings else {"epochs": 2}
    usual = {"batch_size": 8, "optimizer": "sgd", "learning_rate": 0.05, **epochs}
    return trainer_of(task, **usual | settings)


def assert_same(trainer: Any, tensors: Any, model: Any) -> None:
    ours = TORCH.model(trainer.plan, tensors).state_dict()
    torch.testing.assert_close(ours, model.state_dict(), rtol=1e-5, atol=1e-6)


def spared(model: Any) -> list[dict[str, Any]]:
    by_kind = [[p for k, p in model.named_parameters() if end in k] for end in ("weight", "bias")]
    return [{"params": by_kind[0]}, {"params": by_kind[1], "weight_decay": 0}]


def plain(model: Any) -> Any:
    return SGD(model.parameters(), 0.05)


#: The keys of [training], the same optimizer in PyTorch, and what else the plain loop does.
SETTINGS: dict[str, tuple[dict[str, Any], Any, dict[str, Any]]] = {
    "sgd": ({}, plain, {}),
    "nesterov": (
        {"momentum": 0.9, "nesterov": True},
        lambda model: SGD(model.parameters(), 0.05, 0.9, nesterov=True),
        {},
    ),
    "adam": ({"optimizer": "adam"}, lambda model: torch.optim.Adam(model.parameters(), 0.05), {}),
    "adagrad": (
        {"optimizer": "Adagrad", "optimizer_parameters": {"initial_accumulator_value": 0.1}},
        lambda model: torch.optim.Adagrad(model.parameters(), 0.05, initial_accumulator_value=0.1),
        {},
    ),
    "no decay": (
        {
            "optimizer": "adamw",
            "optimizer_parameters": {"betas": [0.8, 0.9], "weight_decay": 1, "no_decay": ["bias"]},
        },
        lambda model: torch.optim.AdamW(spared(model), 0.05, (0.8, 0.9), weight_decay=1),
        {},
    ),
    "global_clipnorm": (
        {"optimizer_parameters": {"global_clipnorm": 0.1}},
        plain,
        {"clip": lambda weights: nn.utils.clip_grad_norm_(weights, 0.1)},
    ),
    "clipnorm": (
        {"optimizer_parameters": {"clipnorm": 0.1}},
        plain,
        {"clip": lambda weights: [nn.utils.clip_grad_norm_(one, 0.1) for one in weights]},
    ),
    "clipvalue": (
        {"optimizer_parameters": {"clipvalue": 0.01}},
        plain,
        {"clip": lambda weights: nn.utils.clip_grad_value_(weights, 0.01)},
    ),
    "schedules": (
        {
            "local_schedule": {"kind": "cosine", "over": 6},
            "version_schedule": {"kind": "step", "every": 1, "factor": 0.5},
        },
        plain,
        {"rate": lambda step: 0.05 * 0.25 * (1 + math.cos(math.pi * step / 6)) / 2},
    ),
    "steps": ({"steps": 5}, plain, {"steps": 5}),
    "bfloat16": ({"half": "bfloat16"}, plain, {"half": torch.bfloat16}),
    "float16": ({"half": "float16"}, plain, {"half": torch.float16}),
}


@pytest.mark.parametrize("case", SETTINGS)
def test_a_turn_equals_a_plain_loop(case: str) -> None:
    settings, optimizer_of, loop = SETTINGS[case]
    model = cnn()
    trainer = trainer_for(model, **settings)
    trainer.train(trainer.initial(), Job("0", 1))  # must leave no trace
    trainer.evaluate(trainer.initial())
    trained = trainer.train(trainer.initial(), JOB)
    plain_turn(trainer, model, optimizer_of(model), **loop)
    assert_same(trainer, trained.tensors, model)
    assert trained.examples == 23


def test_a_straggler_trains_fewer_epochs_and_a_training_can_be_stopped() -> None:
    model = cnn()
    trainer = trainer_for(model)
    answers = iter([False, False, True])
    with pytest.raises(TrainingStopped):
        trainer.train(trainer.initial(), JOB, lambda: next(answers))
    job = Job("1", 1, epochs=1)
    trained = trainer.train(trainer.initial(), job)
    plain_turn(trainer, model, plain(model), job, steps=3)
    assert_same(trainer, trained.tensors, model)


def test_a_client_continues_with_its_optimizer() -> None:
    model = cnn()
    trainer = trainer_for(model, optimizer="adam", optimizer_state="keep")
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    first = trainer.train(trainer.initial(), JOB)
    trainer.train(trainer.initial(), Job("0", 1))
    again = Job("1", 4, state=first.state)
    second = trainer.train(first.tensors, again)
    for job in (JOB, again):
        plain_turn(trainer, model, optimizer, job)
    assert_same(trainer, second.tensors, model)
    assert tensors_sha256(trainer.train(first.tensors, again).tensors) == tensors_sha256(
        second.tensors
    )


def test_an_evaluation_uses_the_running_statistics_and_no_dropout() -> None:
    trainer = trainer_for(cnn, batch_size=2)
    tensors = trainer.train(trainer.initial(), JOB).tensors
    logits = TORCH.model(trainer.plan, tensors)(TEST[0])
    metrics, count = trainer.evaluate(tensors)
    assert count == 30
    assert metrics == pytest.approx(
        {
            "loss": nn.functional.cross_entropy(logits, TEST[1]).item(),
            "accuracy": (logits.argmax(1) == TEST[1]).float().mean().item(),
        },
        rel=1e-5,
    )
    assert tensors["non_trainable/1.num_batches_tracked"] == 24
    assert "non_trainable/1.running_var" in tensors


class Odd(nn.Module):
    """Has everything that makes a ``state_dict`` more than a list of trained numbers."""

    def __init__(self) -> None:
        super().__init__()
        self.frozen = nn.Linear(36, 4).requires_grad_(False)
        self.adapters = nn.ModuleDict({"größe: " + "long_" * 30: nn.Linear(4, 4)})
        self.first = nn.Linear(4, 4)
        self.tied = nn.Linear(4, 4)
        self.tied.weight = self.first.weight
        self.unused = nn.Linear(1, 1)
        self.register_buffer("mask", torch.tensor([0, 0, 0, -math.inf]))
        self.register_buffer("seen", torch.tensor(0))
        self.register_buffer("calls", torch.tensor(1.0), persistent=False)

    def forward(self, x: Any) -> Any:
        self.seen = self.seen + len(x)
        self.calls += 1
        (adapter,) = self.adapters.values()
        hidden = self.first(adapter(self.frozen(x.flatten(1))))
        return self.tied((hidden + self.mask).softmax(1)) / self.calls


def test_tied_frozen_and_infinite_weights_and_long_names_are_right(tmp_path: Any) -> None:
    from safetensors.torch import load_file

    model = Odd()
    trainer = trainer_for(model)
    trainer.train(trainer.initial(), Job("0", 1))
    tensors = trainer.train(trainer.initial(), JOB).tensors
    assert first_non_finite(tensors) is None
    assert FROZEN in tensors
    assert not any(name.endswith(("frozen.weight", "tied.weight")) for name in tensors)
    plain_turn(trainer, model, plain(model))
    TORCH.save(TORCH.model(trainer.plan, tensors), trainer.plan, tmp_path / "odd.safetensors")
    loaded = Odd()
    loaded.load_state_dict(load_file(tmp_path / "odd.safetensors"))
    torch.testing.assert_close(loaded.state_dict(), model.state_dict())


def test_a_model_in_bfloat16_keeps_its_dtype() -> None:
    trainer = trainer_for(cnn().to(torch.bfloat16), epochs=8)
    tensors = trainer.train(trainer.initial(), JOB).tensors
    assert tensors["trainable/5.weight"].dtype.name == "bfloat16"
    assert trainer.evaluate(tensors)[0]["accuracy"] > 0.7


def test_lazy_layers_and_a_last_batch_of_one_example_work_with_batch_normalisation() -> None:
    def model() -> Any:
        return nn.Sequential(nn.Flatten(), nn.LazyLinear(8), nn.LazyBatchNorm1d(), nn.Linear(8, 4))

    trainer = trainer_for(model, batch_size=11)  # 23 = 11 + 11 + 1
    tensors = trainer.train(trainer.initial(), JOB).tensors
    assert tensors["non_trainable/2.num_batches_tracked"] == 4
    assert tensors_sha256(make_trainer(trainer.plan).initial()) == tensors_sha256(trainer.initial())


def test_frozen_layers_keep_their_statistics_and_personal_layers_stay_with_the_client() -> None:
    model = cnn()
    trainer = trainer_for(model, weights={"freeze": ["1.*"], "keep": ["5.*"]})
    trained = trainer.train(trainer.initial(), JOB)
    assert [*trained.tensors] == ["trainable/0.weight", FROZEN]
    model[1].requires_grad_(False).eval()
    model[1].train = lambda mode: None
    plain_turn(trainer, model, plain(model))
    own = TORCH.model(trainer.plan, trained.tensors, trained.state)
    torch.testing.assert_close(own.state_dict(), model.state_dict())


class Noisy(torch.utils.data.Dataset):
    """Draws from all three global generators, as transforms of pictures do."""

    def __len__(self) -> int:
        return len(DATA[1])

    def __getitem__(self, place: int) -> tuple[Any, int]:
        noise = torch.rand(()) + np.random.rand() + random.random()
        return DATA[0][place] + noise, int(DATA[1][place])


def test_dropout_and_augmentation_repeat_in_any_number_of_threads() -> None:
    task = fl.torch_task(cnn, Noisy(), TEST, augment=lambda x: x * torch.rand(()))
    plan = trainer_of(task, batch_size=2).plan

    def train(turn: int) -> str:
        trainer = make_trainer(plan)
        return tensors_sha256(trainer.train(trainer.initial(), Job("0", turn)).tensors)

    state = torch.get_rng_state()
    np.random.seed(1)
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(4) as four:
        alone = [*one.map(train, range(4))]
        assert [*four.map(train, range(4))] == alone
    assert len(set(alone)) == 4
    assert torch.equal(torch.get_rng_state(), state)
    assert np.random.rand() == np.random.RandomState(1).rand()


def test_an_own_algorithm_gets_the_module_and_tensors() -> None:
    class Near(fl.Algorithm):
        def loss(self, model: Any, batch: Any, context: Any) -> Any:
            pairs = zip(model.parameters(), context.base, strict=True)
            return context.task_loss(batch) + 2 * sum((w - b).square().sum() for w, b in pairs)

    model = cnn()
    own = trainer_for(copy.deepcopy(model), algorithm=Near)
    trained = own.train(own.initial(), JOB)
    built_in = trainer_for(model, proximal_mu=4.0)
    expected = built_in.train(built_in.initial(), JOB)
    assert_same(built_in, trained.tensors, TORCH.model(built_in.plan, expected.tensors))


def test_frozen_statistics_are_used_in_training_even_if_the_counter_is_not_frozen() -> None:
    model = cnn()
    trainer = trainer_for(model, weights={"freeze": ["*.running_*"]})
    tensors = trainer.train(trainer.initial(), JOB).tensors
    model[1].eval()
    model[1].train = lambda mode: None
    plain_turn(trainer, model, plain(model))
    assert_same(trainer, tensors, model)


def test_a_model_may_squeeze_a_last_batch_of_one_example() -> None:
    class Squeeze(nn.Module):
        def forward(self, x: Any) -> Any:
            return x.squeeze()

    model = cnn()
    trainers = [trainer_for(one, batch_size=11) for one in (model, nn.Sequential(model, Squeeze()))]
    usual, squeezed = (one.train(one.initial(), JOB).metrics for one in trainers)
    assert squeezed == usual


class Remembering(nn.Module):
    """Keeps a hidden state and a growing cache beside its weights, and changes its inputs."""

    def __init__(self) -> None:
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(1))
        self.dense = nn.Linear(36, 4)
        self.length = 1
        self.register_buffer("cache", torch.ones(1), persistent=False)
        self.register_buffer("scale", None, persistent=False)

    def forward(self, x: Any) -> Any:
        if self.scale is None:
            self.scale = x.std()
        x /= self.scale
        x += self.shift
        self.length += 1
        self.cache = torch.cat([self.cache, torch.ones(1)])
        assert len(self.cache) == self.length
        outputs = self.dense(x.flatten(1)) + getattr(self, "hidden", 0)
        self.hidden = outputs.detach().mean(0)
        return outputs


def test_a_turn_finds_nothing_of_the_turn_before_it() -> None:
    model = Remembering()
    trainer = trainer_for(model)
    trainer.train(trainer.initial(), Job("0", 1))
    tensors = trainer.train(trainer.initial(), JOB).tensors
    plain_turn(trainer, model, plain(model))
    assert_same(trainer, tensors, model)


class Pair(NamedTuple):
    pictures: Any
    name: str


@dataclass(frozen=True)
class Record:
    pair: Pair
    packed: Any


def test_each_tensor_of_an_own_kind_of_batch_reaches_the_device() -> None:
    def collate(items: list[Any]) -> Any:
        x, y = torch.utils.data.default_collate(items)
        return Record(Pair(x, "text"), nn.utils.rnn.pack_sequence([*x.flatten(1)])), y

    def step(model: Any, batch: Any) -> Any:
        return nn.functional.cross_entropy(model(batch[0].pair.pictures), batch[1])

    trainer = trainer_of(fl.torch_task(cnn, Noisy(), Noisy(), collate=collate, step=step))
    x = TorchBatches(trainer.task, "dataset", torch.device("meta"), cnn()).take(np.arange(3)).x
    assert x.pair.pictures.is_meta
    assert x.pair.name == "text"
    assert x.packed.data.is_meta
    assert x.packed.batch_sizes.is_cpu  # as PyTorch requires


def test_float64_on_mps_is_refused_by_name() -> None:
    with pytest.raises(fl.UserError, match=r"0\.weight has the dtype float64"):
        ModuleWeights(cnn().double(), None, torch.device("mps"))


def test_an_augmentation_may_be_an_attribute_of_the_task() -> None:
    sizes = []

    class Task(fl.torch_task(cnn, DATA, TEST)):
        def __init__(self, *arguments: Any, **named: Any) -> None:
            super().__init__(*arguments, **named)
            self.augment = lambda x: sizes.append(len(x)) or x

    trainer = trainer_of(Task, epochs=1)
    sizes.clear()
    assert trainer.train(trainer.initial(), JOB).examples == sum(sizes)
