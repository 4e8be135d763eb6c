"""A simulation in threads, in processes and on a cluster gives the same bytes."""

import os
import signal
import subprocess
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from fluffle.executors.factory import make_executor
from fluffle.simulation.checkpoints import CHECKPOINT
from tests.simulation.drift import is_running, pids, simulate, story, until, write_drift

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def in_one_thread(tmp_path_factory):
    folder = tmp_path_factory.mktemp("thread")
    run = simulate(folder, slots=1)
    assert pids(folder) == {os.getpid()}
    assert run.loss < 0.05
    assert "Odd: one and two" in story(run)[1]  # an error must arrive like a result
    return story(run)


@pytest.fixture(scope="module")
def client():
    from distributed import Client, LocalCluster

    with (
        LocalCluster(
            n_workers=2,
            threads_per_worker=1,
            host="127.0.0.1",
            dashboard_address=None,
            scheduler_kwargs={"dashboard": False, "dashboard_address": "127.0.0.1:0"},
        ) as cluster,
        Client(cluster, set_as_default=False) as client,
    ):
        yield client


def test_processes_give_the_same_bytes_although_one_is_killed(tmp_path, in_one_thread):
    run = simulate(tmp_path, "kill", workers=2)
    assert not (tmp_path / "kill").exists()
    assert story(run) == in_one_thread
    assert len(pids(tmp_path)) >= 2
    assert not any(map(is_running, pids(tmp_path)))


@pytest.mark.nightly
def test_a_cluster_gives_the_same_bytes_although_a_worker_is_killed(
    tmp_path, in_one_thread, client
):
    run = simulate(tmp_path / "first", "kill", cluster=client)
    assert not (tmp_path / "first" / "kill").exists()
    assert story(run) == in_one_thread
    assert len(pids(tmp_path / "first") - {os.getpid()}) >= 2
    # And the same workers serve the next run, which leaves nothing on the cluster
    assert story(simulate(tmp_path / "next", cluster=client.scheduler.address)) == in_one_thread
    until(lambda: not client.who_has())


def test_the_work_of_a_paused_worker_goes_to_another_one(tmp_path, client, said):
    class Common:
        def __init__(self, number):
            self.number = number

    def limit(size, dask_worker):
        dask_worker.memory_manager.memory_limit = size
        dask_worker.memory_manager.memory_spill_fraction = False

    def hold():
        (tmp_path / str(os.getpid())).touch()
        while (tmp_path / str(os.getpid())).exists():
            time.sleep(0.05)
        return os.getpid()

    async def steal(is_on, dask_scheduler):
        stealing = dask_scheduler.extensions["stealing"]
        await (stealing.start() if is_on else stealing.stop())

    client.wait_for_workers(2)
    addresses = {pid: address for address, pid in client.run(os.getpid).items()}
    client.run_on_scheduler(steal, False)  # by chance, Dask would move some calls itself
    try:
        with make_executor(0, client, common=(Common,)) as executor:
            # Given calls that wait behind a long one
            holding = executor.submit(hold)
            until(lambda: any(tmp_path.iterdir()))
            (file,) = tmp_path.iterdir()
            address = addresses[int(file.name)]
            calls = [executor.submit(lambda one: one.number, Common(i)) for i in range(8)]
            try:
                # When its worker is short of memory
                client.run(limit, 10**6, workers=[address])
                until(lambda: any(f"paused the worker {address}" in line for line in said))
                # Then the other worker does them, and the long one is not repeated
                assert [call.result(120) for call in calls] == list(range(8))
                assert executor.slots == 1
            finally:
                file.unlink()
                client.run(limit, 10**12, workers=[address])
            assert holding.result(120) == int(file.name)
            until(lambda: executor.slots == 2)
    finally:
        client.run_on_scheduler(steal, True)


def test_work_that_kills_every_process_ends_the_run(tmp_path):
    with pytest.raises(fl.UserError, match=r"3 worker processes have ended .*signal 9"):
        simulate(tmp_path, "kill-all", workers=1)


def test_a_breakpoint_is_reached_in_the_process_of_the_run(tmp_path, in_one_thread, monkeypatch):
    clients = []
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)

    def debugger():
        frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
        clients.append(next(f.f_locals["client"] for f in frames if f.f_code.co_name == "train"))

    monkeypatch.setattr(sys, "breakpointhook", debugger)
    assert story(simulate(tmp_path, "break", workers=1)) == in_one_thread
    assert set(clients) == {"1"}


@pytest.mark.nightly
@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGKILL])
def test_no_process_outlives_the_run_which_continues_anywhere(tmp_path, how, in_one_thread):
    file = write_drift(tmp_path, "hang")
    command = [sys.executable, "-m", "fluffle", "run", file, "--clock", "virtual", "--workers", "2"]
    run = subprocess.Popen([*command, "--out", tmp_path / "run"], start_new_session=True)
    try:
        until(lambda: len(pids(tmp_path)) == 2)
        os.killpg(run.pid, how)
        if how == signal.SIGINT:
            (tmp_path / "hang").unlink()
        assert run.wait(120) in (130, -signal.SIGKILL)
        until(lambda: not any(map(is_running, pids(tmp_path))))
    finally:
        run.kill()
        (tmp_path / "hang").unlink(missing_ok=True)
    resumed = fl.run(file, out=tmp_path / "run", clock="virtual", progress=False)
    assert story(resumed) == in_one_thread


def test_sigterm_to_all_processes_repeats_no_training(tmp_path, in_one_thread):
    file = write_drift(tmp_path, "hang")
    command = [sys.executable, "-m", "fluffle", "run", file, "--clock", "virtual", "--workers", "2"]
    run = subprocess.Popen([*command, "--out", tmp_path / "run"])
    try:
        until(lambda: len(pids(tmp_path)) == 2)
        training = pids(tmp_path)
        for pid in (*training, run.pid):  # as at Slurm's time limit
            os.kill(pid, signal.SIGTERM)
        (tmp_path / "hang").unlink()
        assert run.wait(120) == 130
    finally:
        run.kill()
    assert pids(tmp_path) == training
    assert not any(map(is_running, training))
    assert (tmp_path / "run" / CHECKPOINT).exists()
    resumed = fl.run(file, out=tmp_path / "run", clock="virtual", progress=False)
    assert story(resumed) == in_one_thread


def means(examples):
    """Returns a task that exists only in this process, like one in a notebook."""

    class Means(fl.ArrayTask):
        def dataset(self):
            return examples(), np.zeros(40, np.int64)

        def weights(self):
            return {"mean": np.zeros(3)}

        def train(self, weights, client, rng, state):
            mine = self.dataset()[0][self.client_indices(client)]
            return {"mean": mine.mean(axis=0)}, len(mine), {}, {}

        def evaluate(self, weights):
            return {"loss": np.square(weights["mean"] - 5).mean()}

    return Means


def run_means(folder: Path, examples, **where):
    settings = {"clients": 4, "versions": 2, "devices": {"latency_s": 1.0}, **where}
    return fl.run(task=means(examples), out=folder, clock="virtual", progress=False, **settings)


def test_a_class_of_this_process_reaches_a_cluster(tmp_path, client):
    x = np.random.default_rng(0).normal(5, 1, (40, 3))
    here = run_means(tmp_path / "here", lambda: x)
    assert story(run_means(tmp_path / "there", lambda: x, cluster=client)) == story(here)


def test_examples_that_differ_between_processes_are_refused(tmp_path):
    with pytest.raises(fl.UserError, match=r"dataset\(\) returns other examples there"):
        run_means(tmp_path, lambda: np.full((40, 3), float(os.getpid())), workers=1)


def test_a_class_that_cannot_be_sent_is_named(tmp_path):
    endless = (np.ones((40, 3)) for _ in iter(int, 1))
    with pytest.raises(fl.UserError, match=r"cannot send Means to other processes .*generator"):
        run_means(tmp_path, lambda: next(endless), workers=1)


@pytest.mark.parametrize(
    ("where", "said"),
    [
        ({"cluster": "tcp://127.0.0.1:1"}, "Add --clock virtual"),
        ({"cluster": "tcp://127.0.0.1:1", "clock": "virtual", "workers": 2}, "Remove --workers"),
        ({"cluster": 4, "clock": "virtual"}, "must be an address"),
        ({"broker": "local", "clock": "virtual"}, "Remove --broker"),
    ],
)
def test_options_that_do_not_fit_are_refused(tmp_path, where, said):
    with pytest.raises(fl.UserError, match=said):
        fl.run(write_drift(tmp_path), out=tmp_path / "run", progress=False, **where)


SCRIPT = """
import keras, numpy as np, tensorflow as tf
import fluffle as fl

class Scaled(keras.layers.Layer):
    def call(self, x):
        return 2 * x

x = np.random.default_rng(0).normal(size=(200, 4)).astype("float32")
keras.utils.set_random_seed(0)
y = (x[:, 0] > 0).astype("int32")
hidden = keras.layers.Dense(8, lambda x: tf.nn.relu(x))
model = keras.Sequential(
    [keras.Input((4,)), Scaled(), hidden, keras.layers.Dropout(0.1), keras.layers.Dense(2)]
)
loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
model.compile(keras.optimizers.SGD(0.3), loss, metrics=["accuracy"])
task = fl.keras_task(model, tf.data.Dataset.from_tensor_slices((x, y)).batch(32), (x, y))
settings = {"clients": 4, "versions": 10, "optimizer": "sgd", "learning_rate": 0.3}
for where in ({"slots": 2}, {"workers": 1}):
    run = fl.run(task=task, clock="virtual", progress=False, **settings, **where)
    print("result", run.summary["weights_sha256"], run.summary["trained_on"], run.accuracy)
"""


@pytest.mark.nightly
@pytest.mark.tensorflow
def test_a_script_without_a_guard_sends_its_keras_model(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    threads, process = [line for line in done.stdout.splitlines() if line.startswith("result")]
    assert threads == process
    assert float(process.split()[-1]) > 0.85


def test_a_lost_cluster_leaves_a_checkpoint(tmp_path, in_one_thread, client):
    from distributed import Client

    own = Client(client.scheduler.address, set_as_default=False)

    def close_during_a_training():
        until(lambda: any(tmp_path.glob("pids/*")))
        own.close()
        (tmp_path / "hang").unlink()

    with ThreadPoolExecutor(1) as beside:
        beside.submit(close_during_a_training)
        with pytest.raises(fl.UserError, match="connection to the cluster was lost"):
            simulate(tmp_path, "hang", cluster=own)
    assert any(tmp_path.glob("*/.checkpoint/*/state.zip"))
    (file,) = tmp_path.glob("*.toml")
    run = fl.run(file, out=tmp_path / "run", clock="virtual", progress=False, slots=1)
    assert story(run) == in_one_thread


def test_a_call_goes_on_when_the_only_worker_is_replaced(tmp_path):
    from distributed import LocalCluster

    def hold():
        (tmp_path / "begun").touch()
        until((tmp_path / "replaced").exists)
        return 7

    with LocalCluster(
        n_workers=1,
        threads_per_worker=1,
        processes=False,
        protocol="tcp",
        host="127.0.0.1",
        dashboard_address=None,
        scheduler_kwargs={"dashboard": False, "dashboard_address": "127.0.0.1:0"},
    ) as cluster:
        executor = make_executor(0, cluster)
        try:
            call = executor.submit(hold)
            until((tmp_path / "begun").exists)
            cluster.sync(cluster.workers[0].close, executor_wait=False)
            until(lambda: not cluster.scheduler.workers)
            (tmp_path / "replaced").touch()
            cluster.scale(2)  # the cluster may still count the closed worker
            assert call.result(60) == 7
        finally:
            executor.shutdown(cancel_futures=True)
