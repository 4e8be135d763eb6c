"""Ghost clipping takes the same step as whole gradients, for generated models and patients."""

from typing import Any

import numpy as np
import pytest

import fluffle as fl
from tests.worker.private_tasks import CLIP, summed, trainer_of
from tests.worker.private_tasks import new_journal as new_journal

torch = pytest.importorskip("torch")
nn, functional = torch.nn, torch.nn.functional
pytestmark = pytest.mark.extras

WIDTH = 48


class Doubling(nn.Linear):
    def forward(self, x: Any) -> Any:
        return 2 * super().forward(x.flip(-1))


class Block(nn.Module):
    """Uses two linear layers in one of the ways of ``USES``."""

    def __init__(self, use: str) -> None:
        super().__init__()
        self.use = use
        self.a = (Doubling if use == "subclass" else nn.Linear)(WIDTH, WIDTH)
        self.b = nn.Linear(WIDTH, WIDTH, bias=False)
        self.kept = [self.a.bias]
        if use == "tied":
            self.b.weight = self.a.weight
        if use == "forward hooks":
            self.a.register_forward_pre_hook(lambda _, x: x[0].sin())
            self.a.register_forward_hook(lambda _, x, y: y * x[0])
        if use == "backward hook":
            self.a.register_full_backward_hook(lambda _, of_x, __: (3 * of_x[0],))
        if use == "weight's hook":
            self.a.weight.register_hook(torch.triu)
        if use == "parametrised":
            nn.utils.parametrizations.weight_norm(self.a)
        if use == "frozen":
            self.a.weight.requires_grad_(False)
        if use == "attention":
            self.b = nn.TransformerEncoderLayer(WIDTH, 2, WIDTH, 0.0, batch_first=True)

    def forward(self, x: Any) -> Any:
        use = USES[self.use][1] or (lambda m, x: m.b(m.a(x).tanh()))
        return use(self, x)


def hooked(y: Any) -> Any:
    y.register_hook(torch.relu)
    return y


#: For each use: how many of its weights have ghost clipping (None: not even vmap), and its code.
USES: dict[str, tuple[int | None, Any]] = {
    "plain": (2, None),
    "subclass": (2, None),
    "tied": (1, None),
    "forward hooks": (2, None),
    "backward hook": (None, None),
    "weight's hook": (None, None),
    "parametrised": (1, None),
    "frozen": (1, None),
    "attention": (3, None),
    "reused": (1, lambda m, x: m.a(m.a(x).tanh()) + m.a(x[:, :1])),
    "in place": (2, lambda m, x: m.b(m.a(x).relu_()).add_(x)),
    "output's hook": (2, lambda m, x: m.b(hooked(m.a(x)))),
    "without gradient": (2, lambda m, x: m.b(x) + torch.no_grad()(m.a)(x)),
    "constant input": (2, lambda m, x: m.b(x) * m.a(torch.ones(WIDTH, device=x.device))),
    "transposed": (1, lambda m, x: m.b(m.a(x) @ m.a.weight)),
    "penalty": (1, lambda m, x: m.b(m.a(x)) + m.b.weight.square().mean()),
    "keyword": (1, lambda m, x: m.b(functional.linear(m.a(x), weight=m.a.weight))),
    "many lines": (1, lambda m, x: m.b(x) + m.a(x.expand(30, -1, -1)).mean(0)),
    "list": (None, lambda m, x: m.b(m.a(x)) * m.kept[0]),
    "branch": (None, lambda m, x: m.a(x) if x.sum() > 0 else m.b(x)),
    "gradient": (0, lambda m, x: m.b(x) + torch.func.grad(lambda x: m.a(x).sin().sum())(x)),
    "tangent": (0, lambda m, x: m.b(x) + torch.func.jvp(m.a, (x,), (x,))[1]),
}


def task_of(uses: Any, x: Any, groups: Any, **more: Any) -> type:
    def model(_: Any) -> Any:
        scale = nn.LayerNorm(WIDTH)  # the blocks' inputs need a gradient
        last = [nn.AdaptiveAvgPool2d((1, WIDTH)), nn.Flatten(), nn.Linear(WIDTH, 2)]
        return nn.Sequential(scale, *map(Block, uses), *last)

    items = [(torch.tensor(row, dtype=torch.float32), i % 2) for i, row in enumerate(x)]
    own = {"model": model, "dataset": lambda _: items, "test": lambda _: items}
    return type("Generated", (fl.TorchTask,), own | more, groups=lambda _: groups)


def check_against_single_rows(task: type, at_once: int, clip: float, atol: float = 1e-4) -> Any:
    """Returns the trainer. With micro batches of one row, plain autograd finds each gradient."""
    trainer, oracle = (
        trainer_of(task, dp_sgd={"clip_norm": clip}, training={"micro_batch_size": size})
        for size in (at_once, 1)
    )
    expected = summed(oracle)
    assert not oracle._vectorises
    assert np.linalg.norm(summed(trainer) - expected) < atol * np.linalg.norm(expected)
    return trainer


@pytest.mark.parametrize("use", USES)
def test_each_use_of_a_weight_is_exact(use: str) -> None:
    x = np.random.default_rng(0).normal(size=(7, 2, WIDTH))
    trainer = check_against_single_rows(task_of([use], x, [0, 1, 1, 2, 3, 3, 3]), 16, CLIP)
    assert (len(trainer._ghosts) if trainer._vectorises else None) == USES[use][0]


@pytest.mark.parametrize("seed", range(20))
def test_generated_models_and_patients(seed: int) -> None:
    rng = np.random.default_rng(seed)
    uses = rng.choice([use for use in USES if USES[use][0]], rng.integers(1, 4)).tolist()
    sizes = rng.choice([1, 1, 2, 3, 14], 5)
    tokens = rng.choice([1, 2, 5])
    x = [rng.normal(size=(tokens, WIDTH)) for _ in range(sizes.sum())]
    odd = rng.integers(len(x))
    x[odd] = [x[odd], np.nan * x[odd], x[odd].repeat(2, 0), x[odd][:, 1:]][seed % 4]
    groups = rng.permutation(np.repeat(np.arange(5), sizes))
    at_once, clip = int(rng.choice([4, 64])), float(rng.choice([0.1, 2.0, 100.0]))
    assert check_against_single_rows(task_of(uses, x, groups), at_once, clip)._ghosts


def test_only_small_rows_get_larger_micro_batches() -> None:
    def at_once(tokens: int) -> int:
        x = np.ones((2, tokens, WIDTH))
        task = task_of(["plain"], x, [0, 1], preprocess=lambda _, x: (x * x)[:, :1])
        trainer = trainer_of(task)
        trainer.prepare_steps()
        assert trainer._ghosts
        return int(trainer._rows_at_once)

    assert (at_once(1), at_once(1000)) == (512, 128)


def test_bfloat16_stays_within_its_rounding() -> None:
    x = np.random.default_rng(0).normal(size=(6, 2, WIDTH))
    task = task_of(["reused"], x, np.arange(6) // 2, mixed_precision="bfloat16")
    assert check_against_single_rows(task, 16, CLIP, atol=0.03)._ghosts


def test_rounding_lets_no_patient_pass_the_norm() -> None:
    # Given patients whose two rows nearly cancel out, or whose factors are huge and tiny
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(2, 30, 1, WIDTH)).repeat(2, 2)
    x[:20] *= 1e6
    x[:20, 1] *= -1 + np.geomspace(1e-8, 0.1, 20)[:, None] * rng.normal(size=(20, WIDTH))
    x[20:] *= 1e18
    y[20:] *= np.geomspace(1e-25, 1e-19, 10)[:, None, None]
    x, y = (one.reshape(60, WIDTH).astype(np.float32) for one in (x, y))
    data = fl.ClientData(x, y, groups=np.arange(60) // 2)

    class Cancelling(fl.TorchTask):
        dataset = test = staticmethod(lambda: data)
        loss = staticmethod(lambda outputs, y: (outputs * y).sum())

        def model(self) -> Any:
            return nn.utils.skip_init(nn.Linear, WIDTH, WIDTH, bias=False).apply(
                lambda layer: nn.init.zeros_(layer.weight)
            )

        def client_indices(self, client: str) -> Any:
            return 2 * int(client) + np.arange(2)

    trainer = trainer_of(Cancelling, dp_sgd={"clip_norm": 1e-5})
    norms = [np.linalg.norm(summed(trainer, client=str(one))) for one in range(30)]
    assert trainer._ghosts
    assert max(norms) == pytest.approx(1e-5, rel=1e-3)
