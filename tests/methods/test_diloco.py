"""DiLoCo as a setting against the frameworks' optimizers, and delayed Nesterov against DiLoCo."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from tests.methods.page import save_files

TARGETS = np.array([[1.0, -2.0], [3.0, 0.5], [-1.0, 4.0]])
CURVATURES = np.array([0.1, 0.3, 0.2])
RATE, BETA, ROUNDS = 0.75, 0.875, 5  # Keras rounds its constants to float32
TASK = f"""
import numpy as np
import fluffle as fl

class Pull(fl.ArrayTask):
    def weights(self):
        return {{"w": np.zeros(2)}}
    def client_indices(self, client):
        return np.arange(10)
    def train(self, weights, client, rng, state):
        target, curvature = {TARGETS.tolist()}[int(client)], {CURVATURES.tolist()}[int(client)]
        w = weights["w"] + curvature * (target - weights["w"])
        return {{"w": w}}, 10, {{"loss": 1.0}}, {{}}
    def evaluate(self, weights):
        return {{"loss": 1.0}}
"""
DILOCO = {
    "experiment": {"versions": ROUNDS},
    "participation": {"mode": "cohort", "sampling_rate": 1.0},
    "aggregation": {
        **{"strategy": "fedbuff", "server_optimizer": "nesterov"},
        **{"server_learning_rate": RATE, "server_beta_1": BETA},
    },
}


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save_files(tmp_path)
    (tmp_path / "pull.py").write_text(TASK)
    monkeypatch.chdir(tmp_path)


def last_weights(tables: dict[str, Any], out: str) -> Any:
    devices = {"delay": "constant", "delay_s": 1.0}
    given = {"task": {"name": "pull.py:Pull", "clients": 3}, "devices": devices, **tables}
    return fl.run(given, out=out, clock="virtual", slots=1, progress=False).weights()["trainable/w"]


def delayed(quorum: int = 1, **parameters: float) -> dict[str, Any]:
    return {
        "experiment": {"versions": 3 * ROUNDS},
        "participation": {"concurrency": 3},
        "aggregation": {
            **{"strategy": "delayed_nesterov.py:DelayedNesterov", "quorum": quorum},
            "parameters": {"period": 3, "rate": RATE, "beta": BETA, **parameters},
        },
    }


def outer_gradient(w: Any) -> Any:
    return (CURVATURES[:, None] * (w - TARGETS)).mean(axis=0)


def by_keras() -> Any:
    keras = pytest.importorskip("keras")
    w = keras.Variable(np.zeros(2), dtype="float64")
    optimizer = keras.optimizers.SGD(RATE, BETA, nesterov=True)
    for _ in range(ROUNDS):
        optimizer.apply([keras.ops.convert_to_tensor(outer_gradient(w.numpy()))], [w])
    return w.numpy()


def by_torch() -> Any:
    torch = pytest.importorskip("torch")
    w = torch.zeros(2, dtype=torch.float64)
    optimizer = torch.optim.SGD([w], RATE, BETA, nesterov=True)
    for _ in range(ROUNDS):
        w.grad = torch.tensor(outer_gradient(w.numpy()))
        optimizer.step()
    return w.numpy()


@pytest.mark.parametrize(
    "oracle",
    [
        pytest.param(by_keras, marks=pytest.mark.tensorflow),
        pytest.param(by_torch, marks=pytest.mark.extras),
    ],
)
def test_nesterov_is_that_of_the_frameworks(oracle: Callable[[], Any]) -> None:
    np.testing.assert_allclose(last_weights(DILOCO, "diloco"), oracle(), rtol=1e-9)


def test_with_equal_speeds_delayed_nesterov_is_diloco() -> None:
    ours = last_weights(delayed(), "delayed")
    np.testing.assert_allclose(ours, last_weights(DILOCO, "diloco"), rtol=1e-12)


def test_with_c_the_updates_of_a_period_share_the_step_of_the_momentum() -> None:
    w, m = np.zeros(2), np.zeros(2)
    for _ in range(ROUNDS):
        gradient = outer_gradient(w)
        before, m = m, BETA * m + gradient
        w = w - RATE * (gradient + BETA * (0.4 * before + 0.6 * m))
    np.testing.assert_allclose(last_weights(delayed(c=0.2), "delayed"), w, rtol=1e-12)


def test_delayed_nesterov_refuses_a_buffer_of_several_updates() -> None:
    with pytest.raises(fl.UserError, match="Set quorum = 1"):
        last_weights(delayed(quorum=3), "delayed")


@pytest.mark.slow
@pytest.mark.tensorflow
def test_the_example_learns_and_is_replayed() -> None:
    done = fl.run("delayed_nesterov.toml", out="run", clock="virtual", slots=1, progress=False)
    assert done.summary["accuracy"] > 0.85
    assert done.verify(replay=True)
