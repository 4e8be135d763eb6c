"""A user's code may reuse the arrays that it returns, and change the arrays that it receives."""

import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl

ONE_ROUND = {"versions": 1, "strategy": "fedavg", "mode": "cohort", "slots": 1}


def run(folder: Path, tables: dict[str, Any] | None = None, **keys: Any) -> fl.Run:
    keys = {"clients": 4, "clock": "virtual", **keys}
    return fl.run(tables or {}, out=folder, progress=False, **keys)


class Numbers(fl.ArrayTask):
    """Each client returns its number, always in the same array."""

    def __init__(self) -> None:
        self.array = np.zeros(1, np.float32)

    def weights(self):
        return {"number": np.zeros(1, np.float32)}

    def client_indices(self, client):
        return np.arange(10)

    def train(self, weights, client, rng, state):
        self.array[:] = int(client)
        return {"number": self.array}, 10, {}, {}

    def evaluate(self, weights):
        return {"loss": abs(weights["number"].item() - 1.5)}


def test_a_round_averages_what_each_client_has_returned(tmp_path: Path) -> None:
    assert run(tmp_path, task=Numbers, **ONE_ROUND).model["number"] == 1.5


@pytest.mark.extras
@pytest.mark.parametrize("clock", ["virtual", "real"])
def test_slots_take_turns_with_one_pytorch_model(tmp_path: Path, clock: str) -> None:
    torch = pytest.importorskip("torch")

    class OneNetwork(Numbers):
        def __init__(self) -> None:
            self.network = torch.nn.Linear(1, 1, bias=False)

        def train(self, weights, client, rng, state):
            self.network.load_state_dict({"weight": torch.tensor([[float(client)]])})
            time.sleep(0.05)  # another slot could load its weights now
            return {"number": self.network.state_dict()["weight"].numpy()[0]}, 10, {}, {}

    keys = ONE_ROUND | {"slots": 4, "clock": clock}
    assert run(tmp_path, task=OneNetwork, **keys).model["number"] == 1.5


def test_each_client_gets_its_own_state_back(tmp_path: Path) -> None:
    class Remembers(Numbers):
        def train(self, weights, client, rng, state):
            wrong_by = abs(state["mine"] - int(client)) if state else weights["number"]
            self.array[:] = int(client)
            return {"number": wrong_by}, 10, {}, {"mine": self.array}

    finished = run(tmp_path, task=Remembers, keep_state=True, **ONE_ROUND | {"versions": 2})
    assert finished.model["number"] == 0


def test_a_failed_training_and_an_evaluation_do_not_change_a_kept_state(tmp_path: Path) -> None:
    class Counts(Numbers):
        def train(self, weights, client, rng, state, version):
            turns = state.get("turns", np.zeros(1, np.float32))
            turns += 1
            if (client, version) == ("0", 1):
                raise OSError("no data today")
            return {"number": turns}, 10, {}, {"turns": turns}

        def evaluate(self, weights, state_of):
            for array in (state_of("1") or {}).values():
                array += 100
            return {"loss": 0.0}

    keys = ONE_ROUND | {"versions": 3, "keep_state": True, "every_updates": 1}
    assert run(tmp_path, task=Counts, **keys).model["number"] == (2 + 3 + 3 + 3) / 4


def test_a_step_for_updates_may_reuse_its_array(tmp_path: Path) -> None:
    (tmp_path / "step.py").write_text(
        """
import numpy as np

SENT, RESTORED = np.zeros(1, np.float32), np.zeros(1, np.float32)


class Reuses:
    def spec(self, before):
        return before

    def apply(self, tensors, draws):
        SENT[:] = tensors["trainable/number"]
        return {"trainable/number": SENT}

    def restore(self, tensors, before):
        RESTORED[:] = tensors["trainable/number"]
        return {"trainable/number": RESTORED}
"""
    )
    tables = {"update": [{"kind": "step.py:Reuses"}]}
    finished = run(tmp_path / "run", tables, task=Numbers, code=tmp_path, **ONE_ROUND)
    assert finished.model["number"] == 1.5


def test_a_strategy_that_changes_its_model_in_place_changes_no_published_version(
    tmp_path: Path,
) -> None:
    class AddsInPlace:
        sends = "weights"

        def init(self, weights):
            return {f"model/{name}": array for name, array in weights.items()}

        def accept(self, state, update, staleness):
            return state

        def step(self, state):
            state["model/trainable/number"] += 1
            return state

    class ReportsItsBase(Numbers):
        def train(self, weights, client, rng, state, version):
            time.sleep(0.01)
            return weights, 10, {"off": abs(weights["number"].item() - version)}, {}

    keys = {"strategy": AddsInPlace, "quorum": 1, "versions": 12, "slots": 1}
    assert max(run(tmp_path, task=ReportsItsBase, **keys).history["train_off"][1:]) == 0
