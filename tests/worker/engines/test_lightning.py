"""A ``LightningModule`` trains without Lightning's ``Trainer``."""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch")
lightning = pytest.importorskip("lightning")
torchmetrics = pytest.importorskip("torchmetrics")

from torch import nn  # noqa: E402

import fluffle as fl  # noqa: E402
from fluffle.worker.training.interface import Job  # noqa: E402
from tests.worker.engines.torch_tasks import trainer_of  # noqa: E402
from tests.worker.engines.torch_turns import DATA, assert_same, flat, turn, with_loss  # noqa: E402

pytestmark = pytest.mark.extras


class Classifier(lightning.LightningModule):
    """Has what Lightning's users write: hyperparameters, a metric, a log and an optimizer."""

    def __init__(self, classes: int = 4) -> None:
        super().__init__()
        self.save_hyperparameters()
        self.layers = flat(self.hparams.classes)
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=classes)

    def forward(self, x: Any) -> Any:
        return self.layers(x)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        x, y = batch
        outputs = self(x)
        loss = nn.functional.cross_entropy(outputs, y)
        self.accuracy(outputs, y)
        self.log("accuracy", self.accuracy)
        self.log_dict({"loss": loss}, prog_bar=True)
        return loss

    def configure_optimizers(self) -> Any:
        return torch.optim.Adam(self.parameters())


def turn_of(model: Any, **arguments: Any) -> Any:
    return turn(fl.torch_task(model, DATA, DATA, **arguments))


@pytest.mark.parametrize("model", [Classifier, Classifier()], ids=["class", "object"])
def test_a_run_gives_a_module_of_the_users_class(model: Any, tmp_path: Path) -> None:
    run = fl.run(
        task=fl.torch_task(model, DATA, DATA), clients=2, versions=1, validation=0.0,
        clock="virtual", slots=1, out=tmp_path, progress=False,
    )  # fmt: skip
    assert type(run.model) is Classifier
    x, y = DATA
    assert run.accuracy == pytest.approx(run.model.accuracy(run.model(x), y).item())


def test_a_training_step_trains_as_its_loss_does() -> None:
    assert_same(turn_of(Classifier), turn_of(Classifier, loss=nn.CrossEntropyLoss()))


def test_a_training_step_that_fails_is_named() -> None:
    class Manual(Classifier):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return self.optimizers()

    with pytest.raises(fl.UserError, match=r"training_step fails: .*Trainer"):
        turn_of(Manual)
    assert_same(turn_of(Manual, loss=nn.CrossEntropyLoss()), turn_of(Classifier))


class Warming(lightning.LightningModule):
    def __init__(self, factor: Any) -> None:
        super().__init__()
        self.layers = flat()
        self.factor = factor
        self.register_buffer("steps", torch.zeros(()))

    def training_step(self, batch: Any) -> Any:
        self.steps += self.training
        return self.factor(self) * with_loss(self.layers, batch)[0]


@pytest.mark.parametrize("counter", ["global_step", "current_epoch"])
def test_a_counter_of_lightning_is_named(counter: str, said: list[str]) -> None:
    with pytest.raises(fl.UserError, match=rf"depends on self\.{counter}"):
        turn_of(partial(Warming, lambda model: min(1, getattr(model, counter) / 5)))
    turn_of(Warming(lambda model: 1 + 0 * getattr(model, counter)))
    assert f"self.{counter} is always 0" in str(said)


def test_a_buffer_counts_the_steps() -> None:
    model, _ = turn_of(Warming(lambda model: min(1, model.steps / 5)))
    assert model.steps == 3


class Tracking(Classifier):
    """Divides its loss by the mean loss so far. Only a Trainer would reset its metrics."""

    def __init__(self) -> None:
        super().__init__()
        self.mean = torchmetrics.MeanMetric()
        kinds = torchmetrics.AUROC, torchmetrics.Precision, torchmetrics.Recall
        self.scores = torchmetrics.MetricCollection(
            [kind("multiclass", num_classes=4) for kind in kinds]
        )

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss, outputs = with_loss(self, batch)
        self.scores.update(outputs.detach(), batch[1])
        self.mean.update(loss.detach())
        return loss / self.mean.compute()


def test_a_models_metrics_begin_each_turn_anew() -> None:
    trainer = trainer_of(fl.torch_task(Tracking, DATA, DATA), optimizer="sgd", epochs=1)
    first = trainer.train(trainer.initial(), Job("0", 1))
    trainer.train(first.tensors, Job("1", 1))
    again = trainer.train(trainer.initial(), Job("0", 1))
    assert sum(map(len, trainer.model.scores["MulticlassAUROC"].target)) == again.examples
    np.testing.assert_equal(again.tensors, first.tensors)
