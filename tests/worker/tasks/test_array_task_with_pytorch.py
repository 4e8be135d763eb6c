"""The ``ArrayTask`` that people have copied for PyTorch, with the layers that they add to it."""

import time
from pathlib import Path
from typing import Any

import pytest

import fluffle as fl

torch = pytest.importorskip("torch")

pytestmark = pytest.mark.extras
nn = torch.nn

COPIED = Path(__file__).with_name("copied_pytorch_task.py").read_text()


def run(folder: Path, layer: str, evaluates: str = "", **keys: Any) -> fl.Run:
    """layer: follows the convolution. evaluates: follows the model in ``evaluate``."""
    code = COPIED.replace("nn.ReLU()", f"{layer}, nn.ReLU()")
    folder.mkdir(exist_ok=True)
    (folder / "my_task.py").write_text(code.replace("(weights)(x)", f"(weights){evaluates}(x)"))
    keys = {"clients": 8, "quorum": 4, "versions": 4, "learning_rate": 0.1, **keys}
    return fl.run(
        task="my_task.py:MyTask", code=folder, out=folder / "run", clock="virtual", progress=False,
        **keys,
    )  # fmt: skip


def test_batch_normalisation_survives_a_server_with_momentum(
    tmp_path: Path, said: list[str]
) -> None:
    finished = run(tmp_path, "nn.BatchNorm2d(8)", ".eval()", strategy="fedavgm", versions=20)
    assert finished.model["1.running_var"].min() > 0
    assert finished.accuracy > 0.9
    assert not any("training mode" in line for line in said)


def test_dropout_gives_one_model_with_any_slots(tmp_path: Path) -> None:
    runs = [
        run(tmp_path / str(slots), "nn.Dropout(0.5)", ".eval()", slots=slots) for slots in (1, 2, 8)
    ]
    assert len({one.model["0.weight"].tobytes() for one in runs}) == 1
    assert len({one.loss for one in runs}) == 1


@pytest.mark.parametrize("layer", ["nn.Dropout(0.7)", "nn.BatchNorm2d(8)"])
def test_a_forgotten_eval_is_refused_before_the_run(tmp_path: Path, layer: str) -> None:
    with pytest.raises(fl.UserError, match=r"Call model\.eval\(\)"):
        run(tmp_path, layer)
    assert not (tmp_path / "run/ledger.sqlite").exists()


def test_a_task_may_want_training_mode(tmp_path: Path) -> None:
    code = COPIED.replace("nn.ReLU()", "nn.Dropout(0.5), nn.ReLU()")
    (tmp_path / "my_task.py").write_text(f"{code}\nMyTask.corrects_mode = False\n")
    keys = {"clients": 2, "versions": 1, "clock": "virtual", "progress": False}
    finished = fl.run(task="my_task.py:MyTask", code=tmp_path, out=tmp_path / "run", **keys)
    assert finished.status == "finished"


def task_with(state: dict[str, Any]) -> type[fl.ArrayTask]:
    class Returns(fl.ArrayTask):
        def weights(self):
            return state

        def client_indices(self, client):
            return torch.arange(10).numpy()

        def train(self, weights, client, rng, kept):
            return {name: value + 1 for name, value in state.items()}, 10, {}, {}

        def evaluate(self, weights):
            return {"loss": 1.0}

    return Returns


def test_a_task_may_return_its_tensors(tmp_path: Path) -> None:
    state = {"half": torch.ones(2, dtype=torch.bfloat16), "weight": nn.Parameter(torch.ones(2))}
    finished = fl.run(
        task=task_with(state), clients=2, versions=1, strategy="fedavg", mode="cohort",
        clock="virtual", out=tmp_path, progress=False,
    )  # fmt: skip
    assert finished.model["half"].dtype.name == "bfloat16"
    assert [array.tolist() for array in finished.model.values()] == [[2, 2], [2, 2]]


@pytest.mark.parametrize(
    "odd",
    [torch.eye(2).to_sparse(), torch.ones(2).to(torch.float8_e4m3fn), torch.qint8, "text"],
    ids=["sparse", "float8", "dtype", "text"],
)
def test_other_entries_of_a_state_dict_are_refused_by_name(tmp_path: Path, odd: object) -> None:
    task = task_with({"weight": torch.ones(2), "odd": odd})
    with pytest.raises(fl.UserError, match=r"weights\(\): 'odd' .* is not a dense array"):
        fl.run(task=task, clock="virtual", out=tmp_path / "run", progress=False)


def test_a_model_in_a_dict_is_used_by_one_slot_at_a_time(tmp_path: Path) -> None:
    class Kept(fl.ArrayTask):
        def __init__(self) -> None:
            self.kept = {"net": nn.Linear(1, 1, bias=False)}

        def weights(self):
            return {"weight": torch.zeros(1, 1)}

        def client_indices(self, client):
            return range(10)

        def train(self, weights, client, rng, state):
            net = self.kept["net"]
            net.load_state_dict({"weight": torch.tensor(weights["weight"])})
            time.sleep(0.01)  # another slot could load its weights now
            net.weight.data += 1
            return net.state_dict(), 10, {}, {}

        def evaluate(self, weights):
            return {"loss": 1.0}

    keys = {"clients": 4, "versions": 3, "mode": "cohort", "strategy": "fedavg", "slots": 4}
    finished = fl.run(task=Kept, out=tmp_path / "run", clock="virtual", progress=False, **keys)
    assert finished.model["weight"] == 3
