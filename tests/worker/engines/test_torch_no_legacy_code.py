"""A PyTorch program that follows the manual needs none of the code for earlier releases."""

import cProfile

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402
from torch.utils.data import DataLoader, default_collate  # noqa: E402

import fluffle as fl  # noqa: E402
from fluffle.worker.engines.registry import TORCH  # noqa: E402
from fluffle.worker.engines.torch.contract import earlier  # noqa: E402
from fluffle.worker.training.interface import Job  # noqa: E402
from tests.worker.engines.torch_tasks import cnn, pictures, trainer_of  # noqa: E402

pytestmark = pytest.mark.extras

X, Y = pictures(16)
ITEMS = [*zip(X, Y, strict=True)]
TOKENS = X.reshape(16, 9, 4), torch.where(torch.arange(9) <= Y[:, None], 1, -100)
NUMBER = {"model": lambda: nn.Sequential(nn.Flatten(), nn.LazyLinear(1)), "data": (X, Y / 4)}


def step(model, batch):
    outputs = model(batch[0])
    return F.cross_entropy(outputs.flatten(0, -2), batch[1].flatten().long()), outputs


OF_TOKENS = {"model": lambda: nn.Linear(4, 3), "data": TOKENS, "step": step, "outputs": "tokens"}
TODAY = {
    "arrays": {"metrics": ["accuracy", "auc"]},
    "loader": {"data": DataLoader(ITEMS, 4)},
    "dicts": {"data": [{"x": x, "y": y} for x, y in ITEMS], "collate": default_collate},
    "lazy": NUMBER | {"loss": nn.MSELoss(), "metrics": ["mae"]},
    "own loss": NUMBER | {"loss": lambda outputs, y: F.l1_loss(outputs, y.view_as(outputs))},
    "step": {"step": step, "outputs": "classes"},
    "bytes": {"data": (X, Y.byte()), "step": step, "outputs": "classes"},
    "no outputs": {"step": lambda model, batch: step(model, batch)[0]},
    "tokens": OF_TOKENS | {"batch_weight": lambda batch: (batch[1] != -100).sum()},
}
EARLIER = {
    "dtypes": {"data": (X.double(), Y), "step": step, "outputs": "classes"},
    "shapes": NUMBER | {"loss": lambda outputs, y: (outputs - y).square().mean()},
    "without outputs=": {"step": step},
    "without batch_weight=": OF_TOKENS,
}


@pytest.mark.parametrize("way", TODAY | EARLIER)
def test_only_a_program_that_fails_a_check_needs_it(way):
    arguments = {"model": cnn, "data": (X, Y)} | (TODAY | EARLIER)[way]
    data = arguments.pop("data")
    with cProfile.Profile() as profile:
        task = fl.torch_task(train=data, test=data, **arguments)
        trainer = trainer_of(task, optimizer="sgd", batch_size=4)
        weights = trainer.train(trainer.initial(), Job("0", 1)).tensors
        trainer.evaluate(weights)
        trainer.confusion(weights)
        TORCH.trial(trainer.plan)
    files = {getattr(call.code, "co_filename", "") for call in profile.getstats()}
    assert (earlier.__file__ in files) == (way in EARLIER)
