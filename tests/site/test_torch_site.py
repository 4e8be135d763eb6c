"""A site with a PyTorch model: the model that it keeps, and its statistics."""

from pathlib import Path

import pytest

from fluffle.schemas import Experiment, GlobalModel, Plan, RunStamp
from fluffle.site.measurements.data_statistics import StatisticsWithheld, statistics_of
from fluffle.site.measurements.held_out_metrics import HeldOut
from fluffle.site.policy.rules import SharedStatistics
from fluffle.site.service.model_store import ModelStore
from fluffle.site.training_process.raw_columns import raw_columns_of
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.tasks.registry import load_task
from tests.site.in_process import asking

torch = pytest.importorskip("torch")

pytestmark = pytest.mark.extras

TASK = """
import torch
from fluffle import TorchTask


class Pair(TorchTask):
    def model(self):
        return torch.nn.Linear(2, 2)

    def dataset(self):
        return torch.arange(80.0).reshape(40, 2), torch.arange(40) % 2

    def test(self):
        return self.dataset()


class Items(Pair):
    def dataset(self):
        class Rows(torch.utils.data.Dataset):
            def __len__(self):
                return 40

            def __getitem__(self, index):
                return torch.ones(2), index % 2

        return Rows()
"""


def plan_of(folder: Path, name: str) -> Plan:
    (folder / "pair.py").write_text(TASK)
    tables = {"task": {"name": f"pair.py:{name}", "clients": 0}}
    experiment = Experiment.model_validate(tables | {"participation": {"residents": ["lab"]}})
    return Plan.of(experiment, "delta", code=folder)


def test_the_stored_file_loads_into_the_tasks_model(tmp_path: Path, monkeypatch) -> None:
    from safetensors.torch import load_file

    monkeypatch.setenv("FLUFFLE_TASK", str(tmp_path))
    plan = plan_of(tmp_path, "Pair")
    weights = {name: array + 1 for name, array in make_trainer(plan).initial().items()}
    run = RunStamp(run_id="run", run_started=1, epoch=1)
    kept = ModelStore(tmp_path, GlobalModel(run=run, version=3, plan=plan, tensors=weights))
    file = kept.store(asking(plan, load_task(plan)), None, HeldOut({"loss": 1.0}, 40), None)
    model = torch.nn.Linear(2, 2)
    model.load_state_dict(load_file(file))
    assert model.weight.tolist() == weights["trainable/weight"].tolist()
    assert kept.is_stored()


def test_tensors_have_statistics_but_a_dataset_is_refused(tmp_path: Path) -> None:
    allowed = SharedStatistics(noise=0.0)
    answer = statistics_of(
        raw_columns_of(load_task(plan_of(tmp_path, "Pair"))), "r", allowed, b"secret"
    )
    assert [column.mean for column in answer.columns] == [39.0, 40.0]
    assert answer.classes == {"0": 20, "1": 20}
    with pytest.raises(StatisticsWithheld, match="not a stream or a Dataset"):
        statistics_of(
            raw_columns_of(load_task(plan_of(tmp_path, "Items"))), "r", allowed, b"secret"
        )
