"""PyTorch's metrics are those of one large batch, also if targets are ignored or weighted."""

from collections import UserDict
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy  # noqa: E402
from torch.utils.data import StackDataset, default_collate  # noqa: E402

import fluffle as fl  # noqa: E402
from fluffle.worker.training.interface import Job  # noqa: E402
from tests.worker.engines.torch_tasks import cnn, pictures, trainer_of  # noqa: E402

pytestmark = pytest.mark.extras

QUICK = {"clock": "virtual", "slots": 1, "progress": False, "clients": 4, "validation": 0.0}


class CausalLMOutput(SimpleNamespace):
    """Has the name and the members of its namesake in transformers."""


class LanguageModel(nn.Embedding):
    def __init__(self):
        super().__init__(8, 8)

    def forward(self, input_ids, labels=None, **others):
        logits = super().forward(input_ids)
        if labels is None:
            return CausalLMOutput(loss=None, logits=logits)
        loss = cross_entropy(logits[:, :-1].transpose(1, 2), labels[:, 1:])
        return CausalLMOutput(loss=loss, logits=logits)


def step(model, batch):
    return model(**batch)


def counted(batch):
    return (batch["labels"][:, 1:] != -100).sum()


def texts(target="labels"):
    """Counting tokens, sorted by length. The first 16 texts have no token to predict."""
    tokens = (torch.arange(64)[:, None] + torch.arange(12)) % 8
    lengths = torch.tensor([1, 2, 5, 12]).repeat_interleave(16)
    labels = tokens.masked_fill(torch.arange(12) >= lengths[:, None], -100)
    return StackDataset(input_ids=tokens, **{target: labels})


@pytest.mark.parametrize("batch_size", [1, 5])
def test_a_language_model_has_its_mean_loss_over_tokens(batch_size, tmp_path):
    task = fl.torch_task(LanguageModel, texts(), texts(), step=step, batch_weight=counted)
    run = fl.run(
        task=task, versions=6, batch_size=batch_size, optimizer="adam", learning_rate=0.2,
        out=tmp_path, **QUICK,
    )  # fmt: skip
    whole = run.model(**default_collate(list(texts()))).loss.item()
    assert run.loss == pytest.approx(whole, rel=1e-4)
    assert run.loss < 0.5
    assert run.clients["failures"].sum() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ignored", "weight"), [(-100, None), (0, None), (255, torch.tensor([9.0, 1.0, 1.0, 0.1]))]
)
def test_ignored_targets_count_in_no_metric(ignored, weight, tmp_path):
    x, y = pictures(120, seed=1)
    y[:50] = ignored
    loss = nn.CrossEntropyLoss(weight, ignore_index=ignored)
    task = fl.torch_task(cnn, pictures(400), (x, y), loss=loss)
    run = fl.run(task=task, versions=6, batch_size=4, learning_rate=0.02, out=tmp_path, **QUICK)
    outputs = run.model(x)
    assert run.loss == pytest.approx(loss(outputs, y).item(), rel=1e-4)
    assert run.accuracy == pytest.approx((outputs.argmax(1) == y)[y != ignored].float().mean())
    assert run.accuracy > 0.8


@pytest.mark.parametrize("ignored", [-100, -1, 255])
def test_ignored_targets_are_not_in_the_confusion_matrix(ignored):
    x, y = pictures(40, seed=1)
    y[:15] = ignored
    loss = nn.CrossEntropyLoss(ignore_index=ignored)
    trainer = trainer_of(fl.torch_task(cnn, pictures(40), (x, y), loss=loss))
    assert trainer.confusion(trainer.initial()).sum(axis=1).tolist() == y[15:].bincount().tolist()


def test_another_loss_is_a_mean_over_examples():
    def of_texts(model, batch):
        logits = model(batch["input_ids"]).logits.transpose(1, 2)
        return cross_entropy(logits, batch["labels"], reduction="sum") / len(logits)

    task = fl.torch_task(LanguageModel, texts(), texts(), step=of_texts)
    trainers = [trainer_of(task, batch_size=size) for size in (1, 64)]
    small, whole = (one.evaluate(one.initial())[0]["loss"] for one in trainers)
    assert small == pytest.approx(whole, rel=1e-5)


@pytest.mark.parametrize("has_value", [True, False])
def test_an_own_loss_without_targets_counts_if_it_has_a_value(has_value):
    class Own(nn.Module):
        ignore_index = None

        def forward(self, outputs, y):
            return outputs.square().mean() if has_value else cross_entropy(outputs, y)

    x, y = pictures(40)
    y[20:] = -100
    trainer = trainer_of(fl.torch_task(cnn, (x, y), (x, y), loss=Own(), batch_weight="examples"))
    assert ("loss" in trainer.train(trainer.initial(), Job("1", 1, 0)).metrics) == has_value


def test_test_examples_without_any_target_are_refused():
    x, y = pictures(20)
    trainer = trainer_of(fl.torch_task(cnn, pictures(40), (x, torch.full_like(y, -100))))
    with pytest.raises(fl.UserError, match=r"test\(\): the loss ignores every target"):
        trainer.evaluate(trainer.initial())


def test_a_step_gets_the_kind_of_dict_that_collate_makes():
    class Encoding(UserDict):
        def to(self, device):
            return self

    task = fl.torch_task(
        LanguageModel, texts(), texts(), collate=lambda items: Encoding(default_collate(items)),
        step=lambda model, batch: model(**batch.to("cpu")), batch_weight=counted,
    )  # fmt: skip
    usual = fl.torch_task(LanguageModel, texts(), texts(), step=step, batch_weight=counted)
    found = [one.evaluate(one.initial()) for one in map(trainer_of, (task, usual))]
    assert found[0] == found[1]


@pytest.mark.parametrize(
    ("data", "own_step", "remedy"),
    [
        (texts("label"), step, "Rename the column 'label'"),
        (texts(), None, r"return model\(\*\*batch\) in step"),
        (StackDataset(input_ids=[torch.arange(n) for n in range(1, 9)]), step, "in collate"),
    ],
)
def test_a_mistake_with_texts_gets_its_remedy(data, own_step, remedy):
    with pytest.raises(fl.UserError, match=remedy):
        trainer_of(fl.torch_task(LanguageModel, data, data, step=own_step))
