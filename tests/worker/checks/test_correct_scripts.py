"""Correct scripts get no warning, and who follows a message gets the result of a plain loop."""

import copy

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402
from torch.utils.data import DataLoader, TensorDataset  # noqa: E402

import fluffle as fl  # noqa: E402

pytestmark = [pytest.mark.extras, pytest.mark.usefixtures("no_warning")]

RANDOM = torch.Generator().manual_seed(0)
X = torch.randn(200, 4, generator=RANDOM)
Y = X[:, :3].argmax(1)
TOKENS = torch.randint(5, (200, 6), generator=RANDOM)


@pytest.fixture
def run(tmp_path_factory):
    def run(task, **keys):
        quick = {"versions": 1, "clock": "virtual", "slots": 1, "progress": False}
        usual = {"strategy": "fedavg", "mode": "cohort", "out": tmp_path_factory.mktemp("run")}
        return fl.run(task=task, **quick | usual | keys)

    return run


def halves(x, y):
    return (x[:150], y[:150]), (x[150:], y[150:])


def with_outputs(loss):
    def step(model, batch):
        outputs = model(batch[0])
        return loss(outputs, batch[1]), outputs

    return step


def test_an_anomaly_detector_trains_on_one_class(run):
    def step(model, batch):
        errors = (model(batch[0]) - batch[0]).square().mean(1)
        return errors.mean(), errors

    y = (torch.arange(200) >= 190).long()
    x = X + 1000 * y[:, None]
    task = fl.torch_task(nn.Linear(4, 4), *halves(x, y), step=step, metrics=["auc"])
    assert run(task, clients=2).summary["metrics"]["auc"] == 1


def test_rare_classes_and_oversampling_are_no_mistakes(run):
    y = torch.where(torch.arange(200) == 0, 2, (X[:, 0] > 1).long())
    train, test = halves(X, y)
    rows = torch.cat([torch.arange(150), *[train[1].nonzero()[:, 0]] * 4])
    done = run(fl.torch_task(nn.Linear(4, 3), (X[rows], y[rows]), test), clients=2)
    assert done.loss == pytest.approx(F.cross_entropy(done.model(test[0]), test[1]).item())


def test_a_task_with_labels_needs_no_test_examples(run):
    class Mean(fl.ArrayTask):
        def weights(self):
            return {"w": np.zeros(1)}

        def dataset(self):
            return X.numpy(), Y.numpy()

        def train(self, weights, client, rng, state):
            return {"w": weights["w"] + 1}, 1, {}, {}

        def evaluate(self, weights):
            return {"loss": -float(weights["w"][0])}

    assert run(Mean, clients=2).loss == -1


class Reader(nn.Embedding):
    def forward(self, x):
        tokens, lengths = x
        return super().forward(tokens).sum(1) / lengths[:, None]


@pytest.mark.parametrize("clients", [2, 3])
def test_inputs_that_are_one_pair_need_a_step(clients, run):
    items = [((tokens, torch.tensor(6)), y) for tokens, y in zip(TOKENS, Y, strict=True)]
    lists, test = [items[k:150:clients] for k in range(clients)], items[150:]
    step = with_outputs(F.cross_entropy)
    with pytest.raises(fl.UserError, match="write step="):
        run(fl.torch_task(Reader(5, 3), [DataLoader(own, 10) for own in lists], test))
    with pytest.raises(fl.UserError, match=r"dict\(enumerate\(clients\)\)"):
        run(fl.torch_task(Reader(5, 3), lists, test, step=step))
    done = run(fl.torch_task(Reader(5, 3), dict(enumerate(lists)), test, step=step))
    outputs = done.model((TOKENS[150:], torch.full((50,), 6)))
    assert done.loss == pytest.approx(F.cross_entropy(outputs, Y[150:]).item())


@pytest.mark.parametrize("wrap", [lambda data: data, DataLoader], ids=["sets", "loaders"])
def test_items_may_hold_data_sets_for_an_own_collate(wrap, run):
    episodes = [(wrap(TensorDataset(x[:2])), wrap(TensorDataset(x[2:]))) for x in X.split(4)]
    data = episodes[:40], episodes[40:]
    with pytest.raises(fl.UserError, match="Choose one for each client"):
        run(fl.torch_task(nn.Linear(4, 1), *data), clients=2)

    def collate(items):
        parts = zip(*items, strict=True)
        return [torch.stack([getattr(one, "dataset", one)[:][0] for one in part]) for part in parts]

    def step(model, batch):
        return F.mse_loss(*map(model, batch))

    done = run(fl.torch_task(nn.Linear(4, 1), *data, collate=collate, step=step), clients=2)
    assert done.loss == pytest.approx(step(done.model, collate(data[1])).item())


@pytest.mark.parametrize(("strategy", "mu"), [("fednova", 0), ("fednova", 0.5), ("scaffold", 0)])
def test_weight_decay_and_a_falling_rate_follow_the_papers(strategy, mu, run):
    # A client's examples are equal, so that their order does not matter.
    sizes, decay = (2, 6, 10), 0.3
    clients = {f"c{k}": (X[k].repeat(n, 1), torch.full((n,), k)) for k, n in enumerate(sizes)}
    model = nn.Linear(4, 3, bias=False)
    x = copy.deepcopy(model).weight.detach()
    own = [torch.zeros_like(x)] * 3
    for rate in (0.2, 0.1, 0.05):
        deltas, norms, c = [], [], sum(own) / 3
        for k, steps in enumerate(size // 2 for size in sizes):
            y = x
            for _ in range(steps):
                gradient = torch.outer((y @ X[k]).softmax(0) - torch.eye(3)[k], X[k])
                y = y - rate * (gradient + decay * y + mu * (y - x) + c - own[k])
            deltas.append(y - x)
            norms.append(sum((1 - rate * mu) ** step for step in range(steps)))
            if strategy == "scaffold":
                own[k] = own[k] - c + (x - y) / (steps * rate)
        shares = np.divide(sizes, sum(sizes))
        factors = [1 / 3] * 3 if strategy == "scaffold" else (shares @ norms) * shares / norms
        x = x + sum(float(factor) * delta for factor, delta in zip(factors, deltas, strict=True))

    keys = {"optimizer": "sgd", "learning_rate": 0.2, "weight_decay": decay, "batch_size": 2}
    keys |= {"version_schedule": {"kind": "step", "every": 1, "factor": 0.5}, "validation": 0}
    keys |= {"proximal_mu": mu} if mu else {}
    task = fl.torch_task(model, clients, (X[150:], Y[150:]), metrics=[])
    torch.testing.assert_close(run(task, strategy=strategy, versions=3, **keys).model.weight, x)
