"""Each engine gives the same bytes in the sandbox as in the process that has loaded the task."""

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from fluffle.schemas import GlobalModel, RunStamp
from fluffle.site.service.service import _SECRET
from fluffle.site.service.training import seed_for
from fluffle.worker.engines.registry import make_tried_trainer
from fluffle.worker.tasks import registry
from fluffle.worker.training.interface import Job
from tests.integration.processes import wait_until
from tests.site.training_process.harness import SANDBOX

pytestmark = pytest.mark.slow

KERAS = """
import keras, numpy as np
from keras import layers
from fluffle import Task

class Ward(Task):
    def model(self):
        hidden = [layers.Dense(8), layers.BatchNormalization(), layers.Dropout(0.3)]
        return keras.Sequential([keras.Input((4,)), *hidden, layers.Dense(2, activation="softmax")])

    def dataset(self):
        x = np.load(self.data_dir / "x.npy")
        return x, (x[:, 0] > 0).astype(int)

    test = dataset
"""
TORCH = """
import numpy as np, torch
from torch import nn
from torch.utils.data import DataLoader
from fluffle import TorchTask

class Ward(TorchTask):
    def model(self):
        return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 2))

    def dataset(self):
        x = torch.tensor(np.load(self.data_dir / "x.npy"))
        return x, (x[:, 0] > 0).long()

    test = dataset
"""
OWN_LOOP = """
import numpy as np, torch
from fluffle import ArrayTask

class Rows(torch.utils.data.TensorDataset):
    def __getitem__(self, index):
        print("worker", torch.utils.data.get_worker_info().id)
        return self.tensors[0][index]

class Ward(ArrayTask):
    def weights(self):
        return {"w": np.zeros(4, np.float32)}

    def train(self, weights, client, rng, state):
        rows = Rows(torch.tensor(np.load(self.data_dir / "x.npy")))
        w = torch.tensor(weights["w"], requires_grad=True)
        optimizer = torch.optim.SGD([w], 0.1)
        for start, count in (("fork", 2), ("spawn", 1)):
            loading = {"num_workers": count, "multiprocessing_context": start}
            for x in torch.utils.data.DataLoader(rows, 8, **loading):
                optimizer.zero_grad()
                (x - w).square().mean().backward()
                optimizer.step()
        return {"w": w.detach().numpy()}, len(rows), {}, None

    def evaluate(self, weights):
        return {"loss": 1.0}
"""
BASE = "distilbert/distilgpt2"
LANGUAGE = f"import fluffle as fl\nWard = fl.language_task({BASE!r}, 'chats.jsonl', lora=2)\n"
IMPORTS = """
import sys
from fluffle.commands.app import app
import fluffle.commands.site_join
app(sys.argv[1:], standalone_mode=False)
heavy = ("keras", "tensorflow", "torch", "jax", "pyarrow", "fluffle.plugins.user_code.own_")
print([name for name in sys.modules if name.startswith(heavy)])
"""


def write_rows(lab):
    np.save(lab.data / "x.npy", np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32))


def stored_after_equal_training(lab, code, **tables):
    """Returns the names of the files that the site has stored."""
    write_rows(lab)
    lab.approve(code, SANDBOX, **tables)
    Path("ward.py").write_text(code)
    registry.set_local_task("ward.py:Ward", lab.data)
    try:
        trainer = make_tried_trainer(lab.plan)
        base = lab.weights = trainer.initial()
        run = RunStamp(run_id="run", run_started=1, epoch=1)
        seed = seed_for(_SECRET, GlobalModel(run=run, version=0, plan=lab.plan, tensors=base))
        expected = trainer.train(base, Job("lab", 1, own_seed=seed)).tensors
    finally:
        registry.unload_tasks()
        registry.set_local_task()
    lab.start()
    update = lab.answer(0)
    for name, array in expected.items():
        wanted = array - base[name] if name.startswith("trainable/") else array
        np.testing.assert_array_equal(update.tensors[name], wanted)
    assert any(array.any() for name, array in update.tensors.items() if name.startswith("train"))
    lab.publish(1, final=True)
    wait_until((lab.folder / "models/run/report.json").exists)
    return {path.name for path in (lab.folder / "models/run").iterdir()}


@pytest.mark.nightly
@pytest.mark.tensorflow
def test_keras(lab):
    assert "model.keras" in stored_after_equal_training(lab, KERAS)


@pytest.mark.extras
@pytest.mark.parametrize(
    ("code", "file"),
    [(TORCH, "model.safetensors"), (OWN_LOOP, "model.npz")],
    ids=["task", "loader"],
)
def test_pytorch(lab, code, file):
    pytest.importorskip("torch")
    assert file in stored_after_equal_training(lab, code)


@pytest.mark.nightly
@pytest.mark.extras
@pytest.mark.network
@pytest.mark.timeout(600)
def test_a_language_task_whose_base_is_on_the_hub(lab):
    pytest.importorskip("peft")
    rows = [{"prompt": f"Who is number {number}?", "answer": "Hazel"} for number in range(12)]
    (lab.data / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    assert "adapter" in stored_after_equal_training(lab, LANGUAGE, task={"hub_models": [BASE]})


@pytest.mark.nightly
@pytest.mark.tensorflow
def test_the_service_imports_neither_the_task_nor_a_framework(lab):
    write_rows(lab)
    lab.approve(KERAS)
    words = ["site", "check", lab.folder, "--offline", "--study", lab.study]
    printed = subprocess.check_output([sys.executable, "-c", IMPORTS, *words], text=True)
    assert "examples 64" in printed
    assert printed.splitlines()[-1] == "[]"
