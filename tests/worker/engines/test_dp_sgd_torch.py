"""DP-SGD on PyTorch takes the steps of Opacus, and of a loop over the patients."""

import sys
from contextlib import nullcontext
from functools import cache
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.schemas import Plan, UserError
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.engines.dry_run import check
from fluffle.worker.engines.registry import make_trainer, make_tried_trainer
from fluffle.worker.torch_internals import before_each_operation
from tests.worker.private_tasks import CLIP, experiment_of, summed, trainer_of
from tests.worker.private_tasks import new_journal as new_journal

torch = pytest.importorskip("torch")

from torch.nn.attention import SDPBackend, sdpa_kernel  # noqa: E402

from fluffle.worker.engines.torch import index_checks  # noqa: E402
from fluffle.worker.engines.torch.index_checks import check_ranges  # noqa: E402

nn = torch.nn
pytestmark = [pytest.mark.extras, pytest.mark.slow]

WORDS = torch.tensor(np.random.default_rng(0).integers(9, size=(12, 4)))
Y = WORDS[:, 0] % 2
DATA = WORDS, Y


def around(*layers: Any, **embedding: Any) -> Any:
    return nn.Sequential(nn.Embedding(9, 4, **embedding), *layers, nn.Flatten(), nn.Linear(16, 2))


def vector(tensors: Any) -> Any:
    return torch.cat([one.detach().to_dense().flatten() for one in tensors]).numpy()


class Recurrent(nn.LSTM):
    """It would hand its state to the next patient."""

    state = None

    def forward(self, x: Any) -> Any:
        outputs, state = super().forward(x, self.state)
        self.state = [one.detach() for one in state]
        return outputs


def with_lora() -> Any:
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(r=2, target_modules=["1"], init_lora_weights=False)
    return peft.get_peft_model(around(nn.Linear(4, 4)), config)


@cache
def unlisted_opacus() -> Any:
    pytest.importorskip("opacus")
    return sys.modules.pop("opacus")


@pytest.fixture
def opacus(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Imported for one test only, because Fluffle seeds no task in a process that has Opacus."""
    monkeypatch.setitem(sys.modules, "opacus", unlisted_opacus())
    return unlisted_opacus()


@pytest.mark.parametrize("has_opacus", [True, False])
def test_a_tasks_own_noise_has_no_seed_beside_opacus(has_opacus, request, tmp_path):
    class Noisy(fl.ArrayTask):
        def weights(self):
            return {"w": np.zeros(4, np.float32)}

        def client_indices(self, client):
            return range(10)

        def train(self, weights, client, rng, state):
            return {"w": torch.randn(4)}, 10, {}, None

        def evaluate(self, weights):
            return {"loss": 1.0}

    if has_opacus:
        request.getfixturevalue("opacus")
    keys = {"task": Noisy, "clients": 1, "versions": 1, "clock": "virtual", "progress": False}
    models = {fl.run(out=tmp_path / name, **keys).model["w"].tobytes() for name in "ab"}
    assert len(models) == (2 if has_opacus else 1)


@pytest.mark.filterwarnings("ignore:Full backward hook")
def test_steps_equal_those_of_opacus(opacus: Any) -> None:
    torch.manual_seed(0)
    model = around(nn.Conv1d(4, 4, 3, padding=1), nn.GroupNorm(2, 4), nn.Tanh(), nn.LayerNorm(4))
    trainer = trainer_of(fl.torch_task(model, DATA, DATA), training={"momentum": 0.9})
    ours = summed(trainer, steps=3) / len(Y)
    before = vector(model.parameters())
    theirs = opacus.GradSampleModule(model)
    plain = torch.optim.SGD(model.parameters(), 1.0, momentum=0.9)
    optimizer = opacus.optimizers.DPOptimizer(
        plain, noise_multiplier=0, max_grad_norm=CLIP, expected_batch_size=len(Y)
    )
    for _ in range(3):
        optimizer.zero_grad()
        nn.functional.cross_entropy(theirs(WORDS), Y).backward()
        optimizer.step()
    np.testing.assert_allclose(ours, before - vector(model.parameters()), atol=1e-5)
    assert trainer._vectorises


@pytest.mark.parametrize(
    "make",
    [
        lambda: around(Recurrent(4, 4, batch_first=True)),
        lambda: around(nn.TransformerEncoderLayer(4, 2, 8, 0.0, batch_first=True)),
        lambda: around(sparse=True),
        with_lora,
    ],
    ids=["recurrent", "attention", "sparse", "lora"],
)
def test_a_dataset_with_groups_takes_the_step_of_a_loop_over_patients(make: Any) -> None:
    patients = np.arange(12) % 5

    def seeded(*_: Any) -> Any:
        torch.manual_seed(0)
        return make()

    class Visits(fl.TorchTask, groups=lambda self: patients):
        model = seeded
        dataset = test = staticmethod(lambda: [*zip(WORDS, Y, strict=True)])

    expected = 0
    for rows in (patients == one for one in range(5)):
        model = seeded()
        nn.functional.cross_entropy(model(WORDS[rows]), Y[rows]).backward()
        gradient = vector(one.grad for one in model.parameters() if one.requires_grad)
        expected += gradient / max(1, np.linalg.norm(gradient) / CLIP)
    np.testing.assert_allclose(summed(trainer_of(Visits)), expected, atol=1e-5)


class FusedAttention(nn.Module):
    """Calls CUDA's kernel, or lets PyTorch choose."""

    def __init__(self, insists: bool) -> None:
        super().__init__()
        self.insists = insists

    def forward(self, x: Any) -> Any:
        heads = [x[:, None]] * 3
        if self.insists or torch.backends.cuda.mem_efficient_sdp_enabled():
            return torch.ops.aten._scaled_dot_product_efficient_attention(*heads, None, True, 0.5)[
                0
            ]
        return nn.functional.scaled_dot_product_attention(*heads)


@pytest.mark.parametrize("insists", [False, True])
def test_vmap_gets_no_fused_attention(insists: bool) -> None:
    def dropout(values: Any) -> Any:
        """As on a GPU, it depends on the position in the batch."""
        return values * (1 + torch.arange(len(values)))[:, None, None, None]

    def forward(q: Any, k: Any, v: Any, *_: Any, **__: Any) -> Any:
        return dropout(v), torch.zeros(q.shape[:3]), torch.tensor(7), torch.tensor(0)

    def backward(upstream: Any, *_: Any, **__: Any) -> Any:
        return 0 * upstream, 0 * upstream, dropout(upstream), torch.zeros(())

    kernels = torch.library.Library("aten", "IMPL")
    try:
        kernels.impl("_scaled_dot_product_efficient_attention", forward, "CPU")
        kernels.impl("_scaled_dot_product_efficient_attention_backward", backward, "CPU")
        task = fl.torch_task(around(FusedAttention(insists)), DATA, DATA)
        trainer = trainer_of(task)
        together = summed(trainer)
        assert trainer._vectorises != insists
        with nullcontext() if insists else sdpa_kernel(SDPBackend.MATH):
            alone = summed(trainer_of(task, training={"micro_batch_size": 1}))
    finally:
        kernels._destroy()
    np.testing.assert_allclose(together, alone, atol=1e-5)


def test_the_checks_for_a_gpu_refuse_what_the_cpu_refuses() -> None:
    f, table, ones = nn.functional, torch.rand(3, 4), torch.ones(1, 4)
    for call in (
        lambda i: f.embedding(i, table),
        lambda i: f.embedding_bag(i[None], table),
        lambda i: f.cross_entropy(ones, i, ignore_index=-2),
        lambda i: f.cross_entropy(ones[0], i[0], label_smoothing=0.1),
        lambda i: f.cross_entropy(ones[..., None, None], i[:, None, None]),
        lambda i: f.multi_margin_loss(ones, i),
        lambda i: f.multilabel_margin_loss(ones, i.expand(1, 4)),
        lambda i: f.binary_cross_entropy(i / 2, ones[:, 0]),
        lambda i: f.binary_cross_entropy(ones[:, 0], i / i),
        lambda i: table.gather(1, i[None]),
        lambda i: table.clone().scatter_(-1, i[None], 1),
        lambda i: table.index_select(0, i),
        lambda i: table.index_add(0, i, ones),
        lambda i: table.index_fill(1, i, 0),
        lambda i: table.take(3 * i),
        lambda i: table[:, i],
        lambda i: table[None][ones[:, :3] > 0, i],
        lambda i: table.index_put((i,), ones),
    ):
        for index in torch.arange(-6, 7)[:, None]:
            try:
                call(index)
                expected = nullcontext()
            except IndexError, RuntimeError:
                expected = pytest.raises(IndexError, match="not between")
            with expected, before_each_operation(check_ranges):
                call(index)


@pytest.mark.parametrize("at_once", [1, 12])
def test_no_index_out_of_range_reaches_a_gpu(at_once: int, monkeypatch: Any) -> None:
    words, y = WORDS.clone(), Y.clone()
    words[2, 0], y[5] = 9, 2
    task = fl.torch_task(around(), (words, y), (words, y))
    experiment = experiment_of(task, training={"micro_batch_size": at_once})
    plan = Plan.of(experiment, "delta")
    on_cpu = summed(make_trainer(plan))
    ruined = []

    def kernel(*operation: Any) -> None:
        try:
            check_ranges(*operation)
        except IndexError:
            ruined.append(operation[0])

    monkeypatch.setattr(index_checks, "device", lambda: torch.device("cuda"))
    with before_each_operation(kernel), reading_context(at_site=True):
        trainer = make_tried_trainer(plan)
        with pytest.raises(UserError, match="not between"):
            trainer.evaluate(trainer.initial())
        np.testing.assert_allclose(summed(trainer), on_cpu, atol=1e-6)
    assert not ruined


def test_what_would_escape_the_noise_or_have_no_effect_is_refused() -> None:
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*DATA), 4)
    for why, own in {
        "batch normalisation .the layer named '1'": {"model": around(nn.BatchNorm1d(4))},
        "without a gradient": {"model": around(nn.InstanceNorm1d(4, track_running_stats=True))},
        "max_norm": {"model": around(max_norm=9.0)},
        "loss scaling": {"mixed_precision": "float16"},
        "batch's weights": {"loss": nn.CrossEntropyLoss(torch.tensor([1.0, 3.0]))},
        "sampler": {"sampler": range(12)},
        "DataLoader": {"train": loader},
    }.items():
        task = fl.torch_task(**{"model": around(), "train": DATA, "test": DATA} | own)
        with pytest.raises(UserError, match=f"dp_sgd.*{why}"):
            check(experiment_of(task))
    loss = nn.CrossEntropyLoss(torch.tensor([1.0, 3.0]), reduction="none")
    task = fl.torch_task(around(nn.BatchNorm1d(4)), DATA, DATA, loss=loss)
    check(experiment_of(task, weights={"freeze": ["*running_*"]}))


def test_a_model_that_opacus_has_wrapped_is_refused(opacus: Any) -> None:
    model = opacus.GradSampleModule(around())
    with pytest.raises(UserError, match="has not wrapped"):
        check(experiment_of(fl.torch_task(model, DATA, DATA)))


def test_padding_is_refused_only_if_the_loss_depends_on_it() -> None:
    def collate(items: Any) -> Any:
        x, y = zip(*items, strict=True)
        return nn.utils.rnn.pad_sequence(x, True), nn.utils.rnn.pad_sequence(y, True, -100)

    def try_with(loss: Any) -> None:
        model = nn.Embedding.from_pretrained(5 * torch.eye(9), freeze=False)
        items = [(row[: 1 + i % 4], row[:1].repeat(1 + i % 4)) for i, row in enumerate(WORDS)]
        trainer_of(fl.torch_task(model, items, items, loss=loss, collate=collate)).check_values()

    try_with(lambda outputs, y: nn.functional.cross_entropy(outputs.mT, y))
    with pytest.raises(UserError, match="ignore the padding"):
        try_with(lambda outputs, y: outputs[:, -1, 0].mean())
