"""What the random programs of ``test_torch_oracle.py`` lack: code that would be wrong in a plain
loop, models that take only some batches, and what Fluffle says about a task.
"""

import copy
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402
from torch.utils.data import WeightedRandomSampler  # noqa: E402

import fluffle as fl  # noqa: E402
from fluffle.worker.engines.registry import TORCH  # noqa: E402
from fluffle.worker.training.interface import Job  # noqa: E402
from tests.worker.engines.torch_tasks import trainer_of  # noqa: E402
from tests.worker.engines.torch_turns import (  # noqa: E402
    DATA,
    X,
    Y,
    assert_same,
    flat,
    turn,
    with_loss,
)

pytestmark = pytest.mark.extras

INDEXED = [*zip(X, Y, range(40), strict=True)]


@pytest.mark.parametrize(
    ("loss", "why"),
    [
        (lambda o, y: (o - y).square().mean(), "compares each example"),
        (lambda o, y: F.mse_loss(o, y.float()), "compares each example"),
        (lambda o, y: F.mse_loss(o, y), "compares each example"),
        (lambda o, y: (o - y.view_as(o)).abs().mean() - (o * y).mean(), "compares each example"),
        (lambda o, y: F.binary_cross_entropy_with_logits(o, y), "fails"),
        (lambda o, y: F.huber_loss(o, y.view_as(o)), "fails"),
    ],
)
def test_a_loss_that_needs_reshaped_targets_is_refused(loss, why) -> None:
    def task(y: Any) -> Any:
        return fl.torch_task(lambda: flat(1), (X, y), (X, y), loss=loss)

    with pytest.raises(fl.UserError, match=f"the loss {why}.*view_as"):
        trainer_of(task(Y % 2))
    turn(task((Y % 2)[:, None].float()))


def test_a_metric_in_numpy_that_needs_reshaped_targets_is_refused() -> None:
    data = X, Y % 2
    metrics = {"right": lambda o, y: np.mean((o.numpy() > 0) == y.numpy())}
    with pytest.raises(fl.UserError, match=r"the metric right compares.*view_as"):
        trainer_of(fl.torch_task(lambda: flat(1), data, data, loss=nn.MSELoss(), metrics=metrics))


@pytest.mark.parametrize("has_step", [False, True])
def test_code_that_overflows_with_labels_in_bytes_is_refused(has_step) -> None:
    def hinge(outputs: Any, y: Any) -> Any:
        return (1 - outputs.view(-1) * (2 * y.view(-1) - 1)).relu().mean()

    step = {"step": lambda model, batch: hinge(model(batch[0]), batch[1])}
    data = X, (Y % 2).byte()
    with pytest.raises(fl.UserError, match="overflows with targets in bytes"):
        trainer_of(
            fl.torch_task(lambda: flat(1), data, data, **step if has_step else {"loss": hinge})
        )


def test_a_loss_of_margins_has_an_accuracy() -> None:
    model, found = turn(fl.torch_task(flat, DATA, DATA, loss=nn.MultiMarginLoss()))
    assert found["accuracy"] == pytest.approx((model(X).argmax(1) == Y).float().mean().item())


def counted(batch: Any) -> Any:
    return (batch[1] != -100).sum()


def test_a_step_gets_the_named_accuracy_of_its_tokens() -> None:
    x, y = X.reshape(40, 9, 4), torch.arange(360).reshape(40, 9) % 3
    y[::2, 5:] = -100

    def step(model: Any, batch: Any) -> Any:
        outputs = model(batch[0])
        return F.cross_entropy(outputs.flatten(0, 1), batch[1].flatten()), outputs

    arguments = {"step": step, "metrics": ["accuracy"], "batch_weight": counted}
    with pytest.raises(fl.UserError, match="outputs='tokens'"):
        trainer_of(fl.torch_task(nn.Linear(4, 3), (x, y), (x, y), **arguments))
    model, found = turn(
        fl.torch_task(nn.Linear(4, 3), (x, y), (x, y), outputs="tokens", **arguments)
    )
    right = (model(x).argmax(2) == y)[y != -100]
    assert found["accuracy"] == pytest.approx(right.float().mean().item())


def test_a_step_gets_the_named_accuracy_of_its_probabilities() -> None:
    data = X, (Y > 1).float()

    def step(model: Any, batch: Any) -> Any:
        outputs = model(batch[0])[:, 0].sigmoid()
        return F.binary_cross_entropy(outputs, batch[1]), outputs

    arguments = {"step": step, "metrics": ["accuracy"]}
    with pytest.raises(fl.UserError, match="outputs='probability'"):
        trainer_of(fl.torch_task(flat(1), data, data, **arguments))
    model, found = turn(fl.torch_task(flat(1), data, data, outputs="probability", **arguments))
    right = (model(X)[:, 0] > 0) == (Y > 1)
    assert found["accuracy"] == pytest.approx(right.float().mean().item())


@pytest.mark.parametrize("size", [2, 4, 8])
def test_the_loss_of_random_masks_is_that_of_all_masked_tokens(size: int) -> None:
    seen = []

    def masking(items: list[Any]) -> Any:
        x, y = torch.utils.data.default_collate(items)
        is_masked = torch.rand(len(y), 9) < 0.3
        is_masked[0, 0] = True
        return x.reshape(-1, 9, 4), torch.where(is_masked, y[:, None], -100)

    def step(model: Any, batch: Any) -> Any:
        loss = F.cross_entropy(model(batch[0]).flatten(0, 1), batch[1].flatten())
        seen.append((loss.item(), (batch[1] != -100).sum().item()))
        return loss

    items = [*zip(X, Y, strict=True)]
    arguments = {"step": step, "collate": masking}
    with pytest.raises(fl.UserError, match="batch_weight=lambda"):
        trainer_of(fl.torch_task(nn.Linear(4, 4), items, items, **arguments), batch_size=size)
    task = fl.torch_task(nn.Linear(4, 4), items, items, batch_weight=counted, **arguments)
    _, found = turn(task, batch_size=size)
    losses, counts = zip(*seen[-40 // size :], strict=True)
    assert found["loss"] == pytest.approx(np.average(losses, weights=counts))


def test_a_named_metric_without_targets_names_the_argument() -> None:
    def step(model: Any, batch: Any) -> Any:
        outputs = model(batch["picture"])
        return F.cross_entropy(outputs, batch["kind"]), outputs

    items = [{"picture": x, "kind": y} for x, y in zip(X, Y, strict=True)]
    with pytest.raises(fl.UserError, match="Name them with label="):
        turn(fl.torch_task(flat, items, items, step=step, metrics=["auc"]))
    task = fl.torch_task(flat, items, items, step=step, metrics=["auc"], label="kind")
    assert 0 < turn(task)[1]["auc"] <= 1


def test_an_item_may_be_a_list_of_crops() -> None:
    items = [[{"image": x, "class": y}] * 3 for x, y in zip(X, Y, strict=True)]

    def collate(lists: list[Any]) -> Any:
        return torch.utils.data.default_collate([crop for crops in lists for crop in crops])

    cropped = turn(fl.torch_task(flat, items, items, collate=collate, label="class"))
    assert_same(cropped, turn(fl.torch_task(flat, DATA, DATA)))


def test_a_loss_may_compare_all_pairs_on_purpose() -> None:
    def ranking(outputs: Any, y: Any) -> Any:
        return ((outputs.T - outputs + 1).relu() * (y[:, None] > y)).mean()

    model, found = turn(fl.torch_task(lambda: flat(1), DATA, DATA, loss=ranking), batch_size=40)
    assert found == pytest.approx({"loss": ranking(model(X), Y).item()})


@pytest.mark.parametrize("data", [(X.double(), Y), (X, Y.int())])
def test_a_step_that_needs_other_dtypes_is_refused(data) -> None:
    with pytest.raises(fl.UserError, match=r"as in x\.float\(\) and y\.long"):
        trainer_of(fl.torch_task(flat, data, data, step=with_loss))


@pytest.mark.parametrize("needs_tensors", [False, True])
def test_a_collate_gets_the_items_of_hugging_face_as_they_are(needs_tensors) -> None:
    datasets = pytest.importorskip("datasets")
    data = datasets.Dataset.from_dict({"image": X.tolist(), "label": Y.tolist()})

    def collate(items: list[Any]) -> Any:
        images = [item["image"] for item in items]
        x = torch.stack(images) if needs_tensors else torch.tensor(images)
        return x, torch.tensor([item["label"] for item in items])

    if needs_tensors:
        with pytest.raises(fl.UserError, match="with_format"):
            trainer_of(fl.torch_task(flat, data, data, collate=collate))
        data = data.with_format("torch")
    own = turn(fl.torch_task(flat, data, data, collate=collate))
    assert_same(own, turn(fl.torch_task(flat, DATA, DATA)))


def test_the_label_of_longer_items_is_named_or_said(said) -> None:
    def clients(train: Any, **arguments: Any) -> list[list[int]]:
        task = fl.torch_task(flat, train, train, step=with_loss, **arguments)
        made = trainer_of(task, partition="shards").task
        return [made.client_indices(client).tolist() for client in "01"]

    assert clients(INDEXED, label=1) == clients(DATA)
    assert not any("last one is taken" in line for line in said)
    clients([(x, y, i % 2) for x, y, i in INDEXED])
    assert any("3 parts, and the last one is taken" in line for line in said)
    with pytest.raises(fl.UserError, match=r"like an index.*label=1"):
        clients(INDEXED)
    with pytest.raises(fl.UserError, match="has the positions 0 to 2"):
        clients(INDEXED, label="class")


def test_a_class_opts_into_a_label_and_keeps_its_own_attributes() -> None:
    class Own(fl.torch_task(flat, INDEXED, INDEXED), label=1):
        label = "diagnosis"
        sampler = "mine"

    assert_same(turn(Own), turn(fl.torch_task(flat, DATA, DATA)))


def test_a_list_of_two_items_is_no_pair() -> None:
    items = [*zip(X, Y, strict=True)]
    task = fl.torch_task(flat, {"a": items[:2], "b": items[2:]}, items)
    trainer = trainer_of(task, partition="natural")
    assert trainer.train(trainer.initial(), Job("0", 1)).examples == 2


def test_scans_of_different_sizes_train_one_at_a_time() -> None:
    scans = [(2 * torch.eye(n)[None] - 1, torch.eye(n)[None]) for n in range(3, 9)]
    loss = nn.BCEWithLogitsLoss()
    task = fl.torch_task(lambda: nn.LazyConv2d(1, 1), scans, scans, loss=loss)
    model, found = turn(task, batch_size=1)
    assert found["loss"] == pytest.approx(np.mean([loss(model(x), y).item() for x, y in scans]))


class Recurrent(nn.Module):
    """Its hidden state fits only batches of 7."""

    def __init__(self) -> None:
        super().__init__()
        self.cell = nn.RNNCell(36, 4)

    def forward(self, x: Any) -> Any:
        return self.cell(x.flatten(1), x.new_zeros(7, 4))


def test_a_fixed_hidden_state_works_with_drop_last() -> None:
    model, found = turn(fl.torch_task(Recurrent, DATA, DATA, drop_last=True), batch_size=7)
    outputs = torch.cat([*map(model, X[:35].split(7))])
    assert found["loss"] == pytest.approx(F.cross_entropy(outputs, Y[:35]).item())


@pytest.mark.parametrize(("keys", "largest"), [({}, 5), ({"examples_at_once": 30}, 30)])
def test_no_batch_is_larger_than_a_key_says(keys, largest) -> None:
    sizes = set()
    task = fl.torch_task(flat, DATA, DATA, preprocess=lambda x: sizes.add(len(x)) or x)
    trainer = trainer_of(task, batch_size=5, **keys)
    trainer.evaluate(trainer.initial())
    trainer.confusion(trainer.initial())
    TORCH.trial(trainer.plan)
    assert max(sizes) == largest


def test_each_client_follows_the_sampler_among_its_own_examples() -> None:
    seen = []

    def step(model: Any, batch: Any) -> Any:
        seen.extend(batch[2].tolist())
        return with_loss(model, batch)

    def sampler(items: Any) -> Any:
        return WeightedRandomSampler([float(y == 0) for _, y, _ in items], 60)

    task = fl.torch_task(flat, INDEXED, INDEXED, step=step, label=1, sampler=sampler)
    trainer = trainer_of(task, epochs=1)
    seen.clear()
    trainer.train(trainer.initial(), Job("1", 1))
    assert len(seen) == 30
    assert all(place >= 20 and Y[place] == 0 for place in seen)


class Taught(nn.Module):
    def __init__(self, freezes: bool, every: int = 1) -> None:
        super().__init__()
        self.student = flat()
        self.teacher = copy.deepcopy(self.student).requires_grad_(not freezes)
        self.every = every
        self.steps = 0


def teaching(model: Any, batch: Any) -> Any:
    model.steps += model.training
    if model.training and model.steps % model.every == 0:
        pairs = zip(model.teacher.parameters(), model.student.parameters(), strict=True)
        for slow, fast in pairs:
            slow.data.lerp_(fast.data, 0.5)
    return F.cross_entropy(model.student(batch[0]), batch[1])


def test_an_averaged_teacher_travels_or_is_refused() -> None:
    model = Taught(freezes=False)
    trained, _ = turn(fl.torch_task(model, DATA, DATA, step=teaching))
    assert not torch.equal(trained.teacher[1].weight, model.teacher[1].weight)
    with pytest.raises(fl.UserError, match="changes its frozen parameter teacher"):
        trainer_of(fl.torch_task(Taught(freezes=True), DATA, DATA, step=teaching))
    with pytest.raises(fl.UserError, match="changes its frozen parameter teacher"):
        turn(fl.torch_task(Taught(freezes=True, every=3), DATA, DATA, step=teaching))


def test_a_teacher_outside_the_model_gets_a_warning(said) -> None:
    teacher = torch.zeros(4, 36)

    def step(model: Any, batch: Any) -> Any:
        teacher.lerp_(model[1].weight.detach().cpu(), 0.5)
        return F.mse_loss(model(batch[0]), batch[0].flatten(1) @ teacher.T.to(batch[0]))

    trainer_of(fl.torch_task(flat, DATA, DATA, step=with_loss))
    assert not any("outside the model" in line for line in said)
    trainer_of(fl.torch_task(flat, DATA, DATA, step=step))
    assert any("outside the model" in line for line in said)


def test_a_step_may_return_outputs_only_in_evaluations() -> None:
    def step(model: Any, batch: Any) -> Any:
        return with_loss(model, batch)[0] if model.training else with_loss(model, batch)

    _, found = turn(fl.torch_task(flat, DATA, DATA, step=step, metrics={"again": F.cross_entropy}))
    assert found["again"] == pytest.approx(found["loss"])


def test_fractions_are_no_classes() -> None:
    with pytest.raises(fl.UserError, match="the targets have fractions"):
        trainer_of(fl.torch_task(flat, (X, Y / 2), DATA))


def test_the_confusion_matrix_follows_a_collate_that_sorts() -> None:
    def matrix(**arguments: Any) -> Any:
        trainer = trainer_of(fl.torch_task(flat, INDEXED, INDEXED, label=1, **arguments))
        return trainer.confusion(trainer.initial()).tolist()

    assert matrix(collate=lambda items: torch.utils.data.default_collate(items[::-1])) == matrix()
