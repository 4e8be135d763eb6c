"""Two runs in one process do not mix their code, because each run has its own code folder."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fluffle import Experiment
from fluffle.aggregator.run_context import RunContext
from fluffle.monitor.terminal_display import Display
from fluffle.runner.launch import launch

#: Each run waits in its training until the other run has trained too, so the runs overlap.
TASK = """
import time
from pathlib import Path

import numpy as np

from fluffle import ArrayTask


class Constant(ArrayTask):
    def weights(self):
        return {"value": np.zeros(1, np.float32)}

    def train(self, weights, client, rng, state, version):
        if version == 1:
            here = Path(__file__).parent
            (here / "trains").touch()
            while len([*here.parent.glob("*/trains")]) < 2 and not (here.parent / "ended").exists():
                time.sleep(0.01)
        return {"value": np.full(1, VALUE, np.float32)}, 1, {"loss": 0.5}, None

    def evaluate(self, weights):
        return {"loss": float(weights["value"][0])}
"""
EXPERIMENT = {
    "experiment": {"versions": 3},
    "task": {"name": "task.py:Constant", "clients": 1},
    "aggregation": {"strategy": "fedavg"},
    "participation": {"mode": "cohort"},
}


def test_two_runs_at_the_same_time_use_their_own_file_of_the_same_name(tmp_path: Path) -> None:
    def loss_with(value: int) -> float:
        code = tmp_path / str(value)
        code.mkdir()
        (code / "task.py").write_text(TASK.replace("VALUE", str(value)))
        run = RunContext(Experiment.model_validate(EXPERIMENT), code / "out", code=code)
        try:
            return float(launch(run, display)["loss"])
        finally:
            (tmp_path / "ended").touch()  # if this run has failed, the other one must not wait

    with Display("two runs", quiet=True) as display, ThreadPoolExecutor(2) as pool:
        assert list(pool.map(loss_with, (1, 2))) == [1.0, 2.0]
    assert len([*tmp_path.glob("*/trains")]) == 2
