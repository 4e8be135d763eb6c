"""An own loss about which the task states nothing gives the right figures, or a remedy."""

from functools import partial
from typing import Any

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402

import fluffle as fl  # noqa: E402
from tests.worker.engines.torch_tasks import trainer_of  # noqa: E402
from tests.worker.engines.torch_turns import X, Y, flat, turn  # noqa: E402

pytestmark = [pytest.mark.extras, pytest.mark.parametrize("size", [2, 4, 16])]

NUMBERS = X.flatten(1)[:, :4]
MASKS = (NUMBERS > 0.5).float()


def task_of(loss: Any, y: Any, **stated: Any) -> Any:
    torch.manual_seed(0)
    return fl.torch_task(flat(), (X, y), (X, y), loss=loss, **stated)


def contrastive(outputs: Any, y: Any) -> Any:
    shares = (F.normalize(outputs) @ F.normalize(outputs).T).log_softmax(1)
    is_same = y[:, None] == y
    return -((shares * is_same).sum(1) / is_same.sum(1)).mean()


def cox(outputs: Any, y: Any) -> Any:
    at_risk = outputs[:, 0].expand(len(y), -1).masked_fill(y[:, 0] < y[:, :1], -1e9)
    return (at_risk.logsumexp(1) - outputs[:, 0]).mean()


def focal(outputs: Any, y: Any) -> Any:
    each = F.cross_entropy(outputs, y, reduction="none")
    return ((1 - (-each).exp()) ** 2 * each).mean()


WITHOUT_CLASSES = {
    "dice": (lambda o, y: 1 - 2 * (o.sigmoid() * y).sum() / (o.sigmoid() + y).sum(), MASKS),
    "root": (lambda o, y: F.mse_loss(o, y).sqrt(), NUMBERS),
    "root of large numbers": (lambda o, y: F.mse_loss(o, y).sqrt(), 1e5 * NUMBERS),
    "contrastive": (contrastive, Y),
    "cox": (cox, NUMBERS),
    "unused labels": (lambda o, y: o.square().mean(), Y),
    "counts": (lambda o, y: F.gaussian_nll_loss(o[:, 0], y, o[:, 1].exp()), 3 * Y),
}


@pytest.mark.parametrize("name", WITHOUT_CLASSES)
def test_a_loss_over_a_whole_batch_runs_and_gets_no_accuracy(name: str, size: int) -> None:
    assert [*turn(task_of(*WITHOUT_CLASSES[name]), batch_size=size)[1]] == ["loss"]


OF_CLASSES = {
    "focal": focal,
    "smoothed": lambda o, y: F.cross_entropy(o, y, label_smoothing=0.1),
    "hinge": lambda o, y: F.multi_margin_loss(o, y),
}


@pytest.mark.parametrize("name", OF_CLASSES)
def test_classes_get_their_accuracy(name: str, size: int) -> None:
    model, found = turn(task_of(OF_CLASSES[name], Y), batch_size=size)
    assert found["accuracy"] == pytest.approx((model(X).argmax(1) == Y).float().mean().item())


WEIGHTS = torch.tensor([1.0, 2.0, 3.0, 0.5])
#: The loss, its targets, and its ``batch_weight``.
NO_MEANS_OVER_EXAMPLES = {
    "sum": (lambda o, y: (o - y).square().sum(), NUMBERS, "sum"),
    "class weights": (
        lambda o, y: F.cross_entropy(o, y, WEIGHTS),
        Y,
        lambda batch: WEIGHTS[batch[1]].sum(),
    ),
    "zeros left out": (
        lambda o, y: ((o - y).abs() * (y != 0)).sum() / (y != 0).sum().clamp(min=1),
        (60 + NUMBERS) * (1 - MASKS),
        lambda batch: batch[1].count_nonzero(),
    ),
    "gaps": (
        lambda o, y: (o[~y.isnan()] - y[~y.isnan()]).abs().mean(),
        NUMBERS.masked_fill((NUMBERS > 0.5) & (torch.arange(4) > 0), torch.nan),
        lambda batch: batch[1].isfinite().sum(),
    ),
}


@pytest.mark.parametrize("name", NO_MEANS_OVER_EXAMPLES)
def test_another_mean_or_a_sum_needs_its_weight(name: str, size: int) -> None:
    loss, y, weight = NO_MEANS_OVER_EXAMPLES[name]
    with pytest.raises(fl.UserError, match="batch_weight=" + ("'sum'" if name == "sum" else "lam")):
        trainer_of(task_of(loss, y), batch_size=size)
    model, found = turn(task_of(loss, y, batch_weight=weight), batch_size=size)
    per = len(y) if name == "sum" else 1
    assert found["loss"] == pytest.approx(loss(model(X), y).item() / per, rel=1e-5)


def test_a_partial_of_the_cross_entropy_needs_no_statement(size: int) -> None:
    loss = partial(F.cross_entropy, weight=WEIGHTS, ignore_index=0)
    model, found = turn(task_of(loss, Y), batch_size=size)
    right = (model(X).argmax(1) == Y)[Y > 0].float().mean()
    assert found == pytest.approx(
        {"loss": loss(model(X), Y).item(), "accuracy": right.item()}, 1e-5
    )


@pytest.mark.parametrize("ignored", [0, 255])
def test_a_label_that_only_the_loss_leaves_out_must_be_stated(ignored: int, size: int) -> None:
    y = Y.masked_fill(Y == 0, ignored)
    loss = nn.CrossEntropyLoss(ignore_index=ignored, reduction="sum").forward
    arguments = {"loss": lambda o, y: loss(o, y), "y": y, "batch_weight": "sum"}
    with pytest.raises(fl.UserError, match="ignore_index="):
        trainer_of(task_of(**arguments), batch_size=size)
    model, found = turn(task_of(**arguments, ignore_index=ignored), batch_size=size)
    assert found["accuracy"] == pytest.approx((model(X).argmax(1) == Y)[Y > 0].float().mean())
