"""With PyTorch, a simulation that stops has the bytes of one that does not."""

from pathlib import Path

import pytest

pytest.importorskip("torch")

import fluffle as fl
from tests.simulation.stopping import experiment, record, start

pytestmark = pytest.mark.extras

TASK = """
import torch
from torch import nn
from fluffle import TorchTask

class Tiny(TorchTask):
    def dataset(self):
        x = torch.randn(256, 4, generator=torch.Generator().manual_seed(0))
        return x, (x[:, 0] > 0).long()

    test = dataset

    def model(self):
        return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Dropout(0.1), nn.Linear(8, 2))
"""


def test_scaffold_continues(tmp_path: Path) -> None:
    (tmp_path / "tiny.py").write_text(TASK)
    given = experiment(
        task={"name": "tiny.py:Tiny"},
        training={"keep_state": None, "optimizer": "sgd"},
        aggregation={"strategy": "scaffold", "quorum": None},
        participation={"mode": "cohort", "concurrency": None, "sampling_rate": 0.4},
        experiment={"versions": 5},
    )
    assert start(given, tmp_path / "whole", slots=1).run() == "finished"
    stops = 0
    while start(given, tmp_path / "parts", events=15, slots=1).run() == "stopped":
        stops += 1
        assert stops < 50
    whole = record(tmp_path / "whole")
    assert (stops >= 4, len({sha256 for _, _, sha256, _ in whole[0]})) == (True, 6)
    assert record(tmp_path / "parts") == whole


def test_a_changed_closure_is_noticed_but_another_draw_of_the_weights_is_not(
    tmp_path: Path,
) -> None:
    import torch

    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    data = x, (x[:, 0] > 0).long()

    def script(factor: float, versions: int) -> None:
        task = fl.torch_task(torch.nn.Linear(4, 2), data, data, augment=lambda x: factor * x)
        fl.run(task=task, clients=4, versions=versions, clock="virtual", slots=1, out=tmp_path)

    script(1.0, versions=2)
    script(1.0, versions=3)
    with pytest.raises(fl.UserError, match="factor differs"):
        script(2.0, versions=3)


def test_the_trial_leaves_a_shared_part_of_the_model_as_it_is(tmp_path: Path) -> None:
    import torch

    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    data = x, (x[:, 0] > 0).long()
    pretrained, scale = torch.eye(4), torch.ones(4)

    def model() -> torch.nn.Module:
        base = torch.nn.Linear(4, 4)
        base.weight = torch.nn.Parameter(pretrained, requires_grad=False)  # as from_pretrained does
        base.register_buffer("scale", scale[:])
        return torch.nn.Sequential(base, torch.nn.Linear(4, 2))

    task = fl.torch_task(model, data, data)
    run = fl.run(task=task, clients=4, versions=1, clock="virtual", slots=1, out=tmp_path)
    assert torch.equal(run.model[0].weight, torch.eye(4))
    assert torch.equal(run.model[0].scale, torch.ones(4))
