"""Submodels of PyTorch models, against narrow models and small adapters that train alone."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.results.export import export
from tests.integration.processes import Start
from tests.methods.page import save_files

torch = pytest.importorskip("torch")
peft = pytest.importorskip("peft")
load_file = pytest.importorskip("safetensors.numpy").load_file
nn = torch.nn
pytestmark = [pytest.mark.filterwarnings("ignore:100% of the examples"), pytest.mark.extras]

#: Each of three clients has one batch, so the order of the examples does not matter.
CODE = """
import numpy as np
import peft
from torch import nn

import fluffle as fl

X = np.random.default_rng(0).normal(size=(60, 5)).astype("float32")
Y = X.argmax(1)


class Chain(fl.TorchTask):
    between = nn.ReLU

    def model(self):
        first, second = nn.Linear(5, 8), nn.Linear(8, 4)
        return nn.Sequential(first, self.between(), second, self.between(), nn.Linear(4, 5))

    def dataset(self):
        return X, Y

    test = dataset

    def client_indices(self, client):
        return np.arange(20, dtype="int32") + 20 * int(client)


class Direct(fl.Algorithm):
    def loss(self, model, batch, context):
        return nn.functional.cross_entropy(model(batch.x), batch.y)


class Sigmoid(Chain):
    between = nn.Sigmoid


class Lora(Chain):
    def model(self):
        import torch

        torch.manual_seed(0)
        base = nn.Sequential(nn.Linear(5, 8), nn.ReLU(), nn.Linear(8, 5))
        return peft.get_peft_model(base, peft.LoraConfig(r=4, lora_alpha=8, target_modules="[02]"))
"""
X = torch.tensor(np.random.default_rng(0).normal(size=(60, 5)).astype("float32"))
WIDTHS = [1.0, 0.5, 0.25]
ROUNDS = {"participation.mode": "cohort", "sampling_rate": 1.0}


@pytest.fixture(autouse=True)
def _code(tmp_path: Path) -> None:
    save_files(tmp_path)
    (tmp_path / "mine.py").write_text(CODE)


def run(folder: Path, task: str, versions: int, **overrides: Any) -> fl.Run:
    tables = {
        "experiment": {"versions": versions},
        "task": {"name": f"mine.py:{task}", "clients": 3},
        "training": {"optimizer": "adamw", "learning_rate": 0.02, "epochs": 3},
        "aggregation": {"keep_updates": True},
    }
    how = {"out": folder / "run", "clock": "virtual", "slots": 1, "progress": False} | overrides
    return fl.run(tables, code=folder, **how)


def trained(model: Any, client: int) -> Any:
    """A plain loop. Returns the model."""
    x = X[20 * client : 20 * client + 20]
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.02)
    for _ in range(3):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), x.argmax(1)).backward()
        optimizer.step()
    return model


def state_dict(weights: dict[str, Any]) -> dict[str, Any]:
    trainable = {k: a for k, a in weights.items() if k.startswith("trainable/")}
    return {k.removeprefix("trainable/"): torch.tensor(a) for k, a in trainable.items()}


def assert_same(done: fl.Run, expected: dict[str, Any]) -> None:
    torch.testing.assert_close(state_dict(done.weights()), expected, atol=2e-5, rtol=0)


def fedrolex_round(whole: dict[str, Any], start: int) -> dict[str, Any]:
    """Each client builds its narrow model, and each value is the mean of those who have it."""
    results: dict[str, list[Any]] = {name: [] for name in whole}
    for client, width in enumerate(WIDTHS):
        a, b = ((start + torch.arange(int(width * units))) % units for units in (8, 4))
        places = {"0.weight": a, "0.bias": a, "2.weight": (b[:, None], a), "2.bias": b}
        places |= {"4.weight": (slice(None), b), "4.bias": slice(None)}
        layers = nn.Linear(5, len(a)), nn.ReLU(), nn.Linear(len(a), len(b)), nn.ReLU()
        narrow = nn.Sequential(*layers, nn.Linear(len(b), 5))
        narrow.load_state_dict({name: whole[name][place] for name, place in places.items()})
        for name, values in trained(narrow, client).state_dict().items():
            results[name].append(torch.full_like(whole[name], torch.nan))
            results[name][-1][places[name]] = values
    return {name: torch.stack(found).nanmean(0) for name, found in results.items()}


@pytest.mark.parametrize("rolls", [True, False])
def test_fedrolex_equals_narrow_models(rolls: bool, tmp_path: Path) -> None:
    own = {"aggregation.parameters": {"widths": WIDTHS, "rolls": rolls}}
    done = run(tmp_path, "Chain", 6, strategy="fedrolex.py:FedRolex", **own, **ROUNDS)
    expected = state_dict(done.weights(0))
    for version in range(6):  # the windows of both layers wrap around
        expected = fedrolex_round(expected, version * rolls)
    assert_same(done, expected)
    assert done.updates.groupby("client").bytes_down.max().tolist() == [4 * 109, 4 * 49, 4 * 25]
    assert done.verify(replay=True)


@pytest.mark.nightly
@pytest.mark.rabbitmq
def test_fedrolex_on_rabbitmq(start: Start, rabbitmq: Any, federation: str, tmp_path: Path) -> None:
    where = ("--broker", rabbitmq.url, "--federation", federation, "--out", tmp_path / "run")
    started = start("run", tmp_path / "fedrolex.toml", *where, "--slots", "1")
    assert started.wait() == 0, started.output
    done = fl.load(tmp_path / "run")
    assert done.accuracy > 0.5
    sent = done.updates.groupby("client").bytes_up.min()
    assert sent["0"] - sent["4"] > 4 * 15 * 11 - 100  # 15 units, less what the heads differ by
    assert done.verify(replay=True)


def test_a_model_in_which_zeros_are_no_narrow_model_is_refused(tmp_path: Path) -> None:
    own = {"aggregation.parameters": {"widths": [0.5]}, "strategy": "fedrolex.py:FedRolex"}
    with pytest.raises(fl.UserError, match="do not act like a narrow model"):
        run(tmp_path, "Sigmoid", 1, **own, **ROUNDS)


def test_clients_without_weights_continue_their_own_models(tmp_path: Path) -> None:
    # Without a pull, FedProto's clients train alone.
    own = {"strategy": "fedproto.py:Server", "algorithm": "fedproto.py:Client"}
    own |= {"aggregation.parameters": {"classes": 5, "features": 4}}
    done = run(tmp_path, "Chain", 2, algorithm_parameters={"pull": 0.0}, **own, **ROUNDS)
    layers = nn.Linear(5, 8), nn.ReLU(), nn.Linear(8, 4), nn.ReLU()
    alone = nn.Sequential(*layers, nn.Linear(4, 5))
    alone.load_state_dict(state_dict(done.weights(0)))
    trained(trained(alone, 1), 1)
    path = tmp_path / "own.safetensors"
    export(done.folder, "safetensors", "last", path, client="1")
    exported = {name: torch.tensor(array) for name, array in load_file(path).items()}
    torch.testing.assert_close(exported, alone.state_dict(), atol=2e-5, rtol=0)
    assert set(done.updates.bytes_down) == {5 * 4 * 4 + 5}


def test_fedproto_learns_from_prototypes(tmp_path: Path) -> None:
    how = {"out": tmp_path / "run", "clock": "virtual", "slots": 1, "progress": False}
    done = fl.run(tmp_path / "fedproto.toml", **how)
    history = done.history
    assert history.personal_accuracy[10] > 0.85
    assert history.train_distance[1] == 0  # there are no prototypes yet
    assert history.train_distance[2] > 0
    assert done.verify(replay=True)


def test_a_loss_without_the_context_keeps_the_accuracy(tmp_path: Path) -> None:
    own = run(tmp_path, "Chain", 2, algorithm="mine.py:Direct", **ROUNDS)
    plain = run(tmp_path, "Chain", 2, out=tmp_path / "plain", **ROUNDS)
    columns = ["train_accuracy", "train_loss", "loss"]
    np.testing.assert_allclose(own.history[columns], plain.history[columns], rtol=1e-5)


def adapter_of_rank(rank: int, whole: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Returns a model with a real adapter of this rank, and its places in the largest adapter."""
    torch.manual_seed(0)
    base = nn.Sequential(nn.Linear(5, 8), nn.ReLU(), nn.Linear(8, 5))
    config = peft.LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="[02]")
    model = peft.get_peft_model(base, config)
    places = {name: np.s_[:rank] if "lora_A" in name else np.s_[:, :rank] for name in whole}
    model.load_state_dict({name: whole[name][at] for name, at in places.items()}, strict=False)
    return model, places


@pytest.mark.parametrize("strategy", ["fedavg", "fedbuff"])  # with weights, and with deltas
def test_mixed_ranks_equal_real_adapters(strategy: str, tmp_path: Path) -> None:
    done = run(tmp_path, "Lora", 3, lora_ranks=[1, 4], strategy=strategy, **ROUNDS)
    expected = state_dict(done.weights(0))
    for _ in range(3):
        before = {name: values.clone() for name, values in expected.items()}
        for client, rank in enumerate([1, 4, 1]):
            model, places = adapter_of_rank(rank, before)
            local = trained(model, client).state_dict()
            for name, at in places.items():
                expected[name][at] += (local[name] - before[name][at]) / 3
    assert_same(done, expected)
    hash_bytes = 32
    received = done.updates.groupby("client").bytes_down.max() - hash_bytes
    assert received.tolist() == [4 * 26, 16 * 26, 4 * 26]
    assert done.verify(replay=True)


def test_mixed_ranks_learn_with_the_default_strategy(tmp_path: Path) -> None:
    done = run(tmp_path, "Lora", 9, lora_ranks=[1, 2, 4], delay="exponential", delay_s=1.0)
    losses = done.history.loss.dropna()
    assert losses.iloc[-1] < 0.9 * losses.iloc[0]
    assert done.updates.staleness.max() > 0
    assert done.verify(replay=True)


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"lora_ranks": [1, 8]}, "the rank 8, but the model's adapter has the rank 4"),
        ({"lora_ranks": [1], "weights.freeze": ["*lora_A*"]}, "needs lora_A among the weights"),
    ],
)
def test_ranks_that_do_not_fit_the_model_are_refused(keys: Any, said: str, tmp_path: Path) -> None:
    with pytest.raises(fl.UserError, match=said):
        run(tmp_path, "Lora", 1, **keys)
