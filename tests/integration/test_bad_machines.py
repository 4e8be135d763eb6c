"""Real workers on RabbitMQ, of which some fail, freeze or are of the last release."""

import signal
from contextlib import ExitStack

import numpy as np
import pytest

import fluffle as fl
from tests.integration.processes import PATIENCE_S, wait_until
from tests.integration.releases import THIS, Process

pytestmark = pytest.mark.slow

CLIENTS, VERSIONS = 5, 6
#: Each client counts its trainings in its state. A worker's name says what is wrong with it.
TASK = """
import pathlib, sys, time
import numpy as np
from fluffle import ArrayTask

NAME = sys.argv[sys.argv.index("--name") + 1] if "--name" in sys.argv else ""

class Counting(ArrayTask):
    def weights(self):
        return {"w": np.zeros(3, np.float32)}
    def train(self, weights, client, rng, state):
        pathlib.Path(f"{NAME}.trains").touch()
        while not pathlib.Path("go").exists():
            time.sleep(0.02)
        if "raises" in NAME:
            raise OSError("the disk is broken")
        if "small" in NAME:
            raise RuntimeError("CUDA out of memory")
        if "old" in NAME:
            raise RuntimeError("CUDA error: no kernel image is available")
        time.sleep(0.1)
        count = (state or {}).get("count", np.zeros(1, np.float32)) + 1
        step = np.nan if "nan" in NAME else count * (1 + int(client))
        return {"w": weights["w"] + step}, 1, {}, {"count": count}
    def evaluate(self, weights):
        return {}
"""
EXPERIMENT = f"""
experiment = {{versions = {VERSIONS}}}
task = {{name = "counting.py:Counting", clients = {CLIENTS}}}
training = {{keep_state = true}}
participation = {{mode = "cohort"}}
aggregation = {{strategy = "fedavg", deterministic = true, on_deadline = "extend"}}
evaluation = {{every_updates = 0}}
"""
#: These rounds go on without a client that has failed.
USUAL_ROUNDS = EXPERIMENT.replace(', deterministic = true, on_deadline = "extend"', "")


def test_deterministic_rounds_with_states_keep_their_bytes(tmp_path, rabbitmq, federation):
    names = "good", "raises", "nan", "freezes"
    (tmp_path / "counting.py").write_text(TASK)
    (tmp_path / "rounds.toml").write_text(EXPERIMENT)
    # Only the leader can repeat the frozen worker's turn, because the broker waits for ever.
    place = ("--broker", f"{rabbitmq.url}?heartbeat=3600", "--federation", federation)
    with ExitStack() as stack:
        leader = Process(
            THIS, tmp_path, "leader", "aggregator", "rounds.toml", "--out", "run", *place
        )
        stack.callback(leader.process.kill)
        workers = {}
        for name in names:
            own = ("--name", name, "--slots", 1, "--state", f"states-{name}")
            workers[name] = Process(THIS, tmp_path, name, "worker", *own, *place)
            stack.callback(workers[name].process.kill)
        wait_until(lambda: len([*tmp_path.glob("*.trains")]) == len(names))
        wait_until(lambda: leader.output.count("joined") == len(names))
        workers["freezes"].process.send_signal(signal.SIGSTOP)
        (tmp_path / "go").touch()
        assert leader.process.wait(PATIENCE_S) == 0, leader.output
    run = fl.load(tmp_path / "run")
    # Round n adds n times the mean of 1 to 5, if each client continues from its own state.
    assert np.array_equal(run.weights()["trainable/w"], np.full(3, 3 * sum(range(VERSIONS + 1))))
    assert len(run.updates) == CLIENTS * VERSIONS
    assert run.summary["failures"] == 0
    machines = run.machines
    assert {*machines.index[machines.failures > 0]} == {n for n in names if n[0] in "rn"}
    assert "worker raises has failed with client" in leader.output
    assert "the disk is broken" in leader.output


@pytest.mark.nightly
def test_bad_gpus_that_come_first_cost_no_client(tmp_path, rabbitmq, federation):
    (tmp_path / "counting.py").write_text(TASK)
    (tmp_path / "e.toml").write_text(USUAL_ROUNDS)
    (tmp_path / "go").touch()
    place = ("--broker", rabbitmq.url, "--federation", federation)
    with ExitStack() as stack:
        leader = Process(THIS, tmp_path, "leader", "aggregator", "e.toml", "--out", "run", *place)
        stack.callback(leader.process.kill)
        for name, code in ("small", 2), ("old", 2), ("good", 0):
            own = ("--name", name, "--state", "states", "--slots", 2)
            worker = Process(THIS, tmp_path, name, "worker", *own, *place)
            stack.callback(worker.process.kill)
            assert worker.process.wait(PATIENCE_S) == code, worker.output
        assert leader.process.wait(PATIENCE_S) == 0, leader.output
    run = fl.load(tmp_path / "run")
    assert np.array_equal(run.weights()["trainable/w"], np.full(3, 3 * sum(range(VERSIONS + 1))))
    assert run.summary["failures"] == 0
    assert "worker small cannot take part: the GPU has too little memory" in leader.output
    assert "worker old cannot take part: the GPU cannot train" in leader.output


@pytest.mark.nightly
def test_worker_processes_go_on_without_one_whose_gpu_is_bad(tmp_path, rabbitmq, federation):
    task = TASK.replace("while not", 'while NAME == "worker-0" and not')
    (tmp_path / "counting.py").write_text(task.replace('"old"', '"worker-1"'))
    (tmp_path / "e.toml").write_text(USUAL_ROUNDS)
    words = ("e.toml", "--out", "run", "--workers", 2, "--slots", 1)
    place = ("--broker", rabbitmq.url, "--federation", federation)
    run = Process(THIS, tmp_path, "run", "run", *words, *place)
    try:
        wait_until(lambda: "The other workers go on" in run.output)
        (tmp_path / "go").touch()
        assert run.process.wait(PATIENCE_S) == 0, run.output
    finally:
        run.process.kill()
    assert len(fl.load(tmp_path / "run").updates) == CLIENTS * VERSIONS


@pytest.mark.nightly
def test_a_worker_that_is_stopped_says_that_it_leaves(tmp_path, rabbitmq, federation):
    (tmp_path / "counting.py").write_text(TASK)
    (tmp_path / "e.toml").write_text(EXPERIMENT.replace(f"= {VERSIONS}", "= 10000"))
    (tmp_path / "go").touch()
    place = ("--broker", rabbitmq.url, "--federation", federation)
    with ExitStack() as stack:
        leader = Process(THIS, tmp_path, "leader", "aggregator", "e.toml", "--out", "run", *place)
        stack.callback(leader.process.kill)
        worker = Process(THIS, tmp_path, "w", "worker", "--name", "w", "--state", "states", *place)
        stack.callback(worker.process.kill)
        wait_until(lambda: "version 1" in leader.output)
        assert worker.stop() == 0
        wait_until(lambda: "worker w left" in leader.output)
