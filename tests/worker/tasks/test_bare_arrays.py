"""Arrays without targets on PyTorch."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch.utils.data import DataLoader  # noqa: E402

import fluffle as fl  # noqa: E402

pytestmark = pytest.mark.extras

ROWS = np.random.default_rng(0).normal(size=(3, 12, 2)).astype("float32")


def step(model, x):
    return ((model(x) - x) ** 2).mean()


def run_of(train, folder):
    task = fl.torch_task(lambda: torch.nn.Linear(2, 2), train, DataLoader(ROWS[2], 4), step=step)
    return fl.run(task=task, out=folder, clients=2, versions=1, clock="virtual", progress=False)


@pytest.mark.parametrize("array", [np.asarray, torch.tensor])
@pytest.mark.parametrize("form", [lambda a, b: a, lambda a, b: [a, b], lambda a, b: {0: a, 1: b}])
def test_the_rows_are_the_items_of_a_loader(tmp_path, array, form):
    run = run_of(form(*(DataLoader(array(rows), 4) for rows in ROWS[:2])), tmp_path)
    assert run.loss == pytest.approx(step(run.model, torch.tensor(ROWS[2])).item(), rel=1e-5)


def test_an_array_without_a_loader_is_named(tmp_path):
    with pytest.raises(fl.UserError, match=r"a dict with a bare array.* pass DataLoader\(x, "):
        run_of({0: ROWS[0], 1: ROWS[1]}, tmp_path)
