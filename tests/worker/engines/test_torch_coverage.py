"""A training leaves frozen layers alone, and a metric covers what the loss covers."""

import pytest

torch = pytest.importorskip("torch")

import pandas as pd  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402
from torch.utils.data import DataLoader  # noqa: E402

import fluffle as fl  # noqa: E402

pytestmark = pytest.mark.extras

X = torch.linspace(-2, 3, 192).reshape(48, 4).sin() + 2
Y = torch.arange(48) % 3


@pytest.fixture
def run(tmp_path):
    def train(task, **keys):
        return fl.run(task=task, clients=2, versions=2, slots=1, out=tmp_path / "run", **keys)

    return train


def backbone():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.5))


@pytest.mark.parametrize(
    ("prepare", "stays"),
    [
        (lambda model: model[0].requires_grad_(False).eval(), True),
        (lambda model: model[0][1].eval(), True),
        (lambda model: model.eval()[0].requires_grad_(False), True),
        (lambda model: model[0].requires_grad_(False), False),
        (lambda model: model[0].eval(), False),  # as a library returns a pretrained model
    ],
)
@pytest.mark.parametrize("head", [nn.LazyLinear, lambda outputs: nn.Linear(8, outputs)])
def test_statistics_stay_if_the_user_has_frozen_them(run, prepare, stays, head):
    def make():
        model = nn.Sequential(backbone(), head(3))
        prepare(model)
        return model

    trained = run(fl.torch_task(make, (X, Y), (X, Y))).model
    assert trained[0][1].running_mean.allclose(torch.zeros(8)) == stays


@pytest.mark.parametrize("kind", ["masked", "ignored", "hinge"])
def test_the_accuracy_counts_no_target_that_the_loss_masks(run, kind):
    counts = torch.arange(48) % 2 == 0

    def step(model, batch):
        scores = model(batch["x"])
        if kind == "hinge":
            return F.multi_margin_loss(100 * scores, batch["y"]), scores
        return F.cross_entropy(scores[batch["counts"]], batch["y"][batch["counts"]]), scores

    y = Y.masked_fill(~counts, -100) if kind == "ignored" else Y
    items = [{"x": x, "y": one, "counts": c} for x, one, c in zip(X, y, counts, strict=True)]
    stated = {"batch_weight": "examples", "outputs": "classes", "label": "y"}
    task = fl.torch_task(nn.Linear(4, 3), items, items, step=step, **stated)
    if kind == "masked":
        with pytest.raises(fl.UserError, match="the metrics would count them"):
            run(task)
        return
    done = run(task, batch_size=24)
    hits = (done.model(X).argmax(1) == Y).float()
    assert done.accuracy == pytest.approx(hits[counts if kind == "ignored" else ...].mean())


@pytest.mark.parametrize("has_places", [False, True])
def test_targets_with_places_in_their_batch_are_not_joined(run, has_places):
    def collate(items):
        x, y = map(torch.stack, zip(*items[::-1], strict=True))
        return x, torch.stack([torch.arange(len(y)) * has_places, y], 1)

    def step(model, batch):
        return F.cross_entropy(scores := model(batch[0]), batch[1][:, 1]), scores

    loader = DataLoader([*zip(X, Y, strict=True)], 8, collate_fn=collate)
    metrics = {"rows": fl.over_all(lambda outputs, y: len(y))}
    task = fl.torch_task(nn.Linear(4, 3), loader, loader, step=step, metrics=metrics)
    if has_places:
        with pytest.raises(fl.UserError, match="the targets depend on their batch"):
            run(task)
    else:
        assert run(task).summary["metrics"]["rows"] == 48


def test_long_codes_reach_the_model_beside_booleans(run):
    class Odd(nn.Linear):
        def forward(self, x):
            return super().forward(F.one_hot(x[:, 0].long() % 2, 2).float())

    frame = pd.DataFrame({"code": 387_710_000 + (Y % 2).numpy(), "urgent": (Y == 2).numpy()})
    task = fl.torch_task(Odd(2, 2), (frame, Y % 2), (frame, Y % 2))
    assert run(task, learning_rate=1.0, epochs=3).accuracy == 1


def test_a_checkpoint_gives_its_only_model_or_names_its_models(run, tmp_path):
    model, file = nn.Linear(4, 3), tmp_path / "checkpoint.pt"
    task = fl.torch_task(nn.Linear(4, 3), (X, Y), (X, Y))
    saved = {"cfg": {"lr": 0.1}, "epoch": 3, "net": model.state_dict()}
    torch.save(saved | {"ema": model.state_dict()}, file)
    with pytest.raises(fl.UserError, match="has several models: net, ema"):
        run(task, initial=file)
    torch.save(saved, file)
    assert run(task, initial=file, learning_rate=1e-6).model.weight.allclose(
        model.weight, atol=1e-4
    )


def test_a_scheduler_for_plateaus_gets_its_keys(run):
    model = nn.Linear(4, 3)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(torch.optim.SGD(model.parameters()))
    with pytest.raises(fl.UserError, match=r"aggregation\.plateau_patience"):
        run(fl.torch_task(model, (X, Y), (X, Y)), scheduler=scheduler)
