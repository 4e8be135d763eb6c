"""What clients keep, on RabbitMQ: through kills, shared folders, and where nothing is shared."""

import signal
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.broker.admin.private_server import Node
from fluffle.schemas import group
from fluffle.worker.services.client_state_store import ClientStates
from tests.integration.processes import Start, verified, wait_for_version

pytestmark = [pytest.mark.rabbitmq, pytest.mark.tensorflow, pytest.mark.slow]

CLIENTS = 10
SCAFFOLD = (
    *("--set", "aggregation.strategy=scaffold", "--set", "evaluation.every_updates=0"),
    *("--set", "training.optimizer=sgd", "--set", "training.learning_rate=0.05"),
)


def assert_c_is_the_mean(out: Path, folder: Path) -> None:
    """Of the control variates that belong to the clients' last updates that were counted."""
    ledger, states = Ledger(out), ClientStates(folder, 0)
    names, state = ledger.client_states(), ledger.load().state
    assert state is not None
    own = []
    for client in names:
        kept = states.load(ledger.meta["run_id"], client, names[client])
        assert kept is not None
        own.append(group("control", kept))
    for i, c in enumerate(group("server/control", state)):
        mean = np.sum([control[i].astype(float) for control in own], axis=0) / CLIENTS
        np.testing.assert_allclose(c, mean, atol=1e-6)
        assert np.abs(c).max() > 1e-5


@pytest.mark.nightly
def test_c_is_the_mean_of_what_clients_keep_through_any_kill(
    start: Start, rabbitmq: Node, federation: str, experiment: Path, tmp_path: Path
) -> None:
    # Given SCAFFOLD on two workers that share a folder, with more in flight than they have slots
    out, folder = tmp_path / "out", tmp_path / "states"
    where = ("--broker", rabbitmq.url, "--federation", federation)
    lead = ("aggregator", experiment, *where, "--out", out, "--json", *SCAFFOLD)
    work = ("worker", *where, "--state", folder, "--slots", 2, "--name")
    aggregator = start(*lead)
    workers = [start(*work, f"worker-{i}") for i in range(2)]
    # When workers and the aggregator are killed in the middle of their work
    for at, victim in ((6, 0), (14, 1), (22, 0)):
        wait_for_version(out, at, aggregator)
        workers[victim].kill()
        workers[victim].wait()
        workers[victim] = start(*work, f"worker-{victim}")
        if victim == 1:
            aggregator.kill()
            aggregator.wait()
            aggregator = start(*lead)
    assert aggregator.wait() == 0, aggregator.output
    for worker in workers:
        worker.kill(signal.SIGTERM)  # one that came back after the end waits for the next run
        worker.wait()
        assert "starts with a new state" not in worker.output
    verified(start, out)
    # Then the server's control variate is still the mean of all clients'
    assert_c_is_the_mean(out, folder)


@pytest.mark.nightly
def test_an_embedded_run_that_was_stopped_goes_on_with_what_clients_keep(
    start: Start, resting: Path, tmp_path: Path
) -> None:
    # Given a run in one process, whose clients' states are in its memory
    out = tmp_path / "out"
    fewer = ("--set", "experiment.versions=15")
    run = ("run", resting, "--out", out, "--slots", 2, "--json", *SCAFFOLD, *fewer)
    first = start(*run)
    wait_for_version(out, 4, first)
    # When it is stopped, and started again
    first.kill(signal.SIGINT)
    assert first.wait() == 130, first.output
    again = start(*run)
    assert again.wait() == 0, again.output
    # Then nobody started anew, and c is the mean of what clients keep
    assert "starts with a new state" not in again.output
    assert_c_is_the_mean(out, out / "clients")


#: Each way in which built-in methods give a client a state.
METHODS = {
    "scaffold": SCAFFOLD[:2],
    "feddyn": ("--set", "aggregation.strategy=feddyn"),
    "personal layers": ("--set", "weights.keep=['*dense_1*']"),
    "kept optimizer": (
        "--set",
        "training.optimizer_state=keep",
        "--set",
        "training.optimizer=adam",
    ),
    "error feedback": (),
}
TOP_K = "update = [{kind = 'top_k', share = 0.1}]"
ROUNDS = """
experiment = {versions = 4}
task = {name = "mnist-mlp", clients = 5}
partition = {examples_per_client = 100}
training = {optimizer = "sgd", learning_rate = 0.05}
participation = {mode = "cohort", assignment_deadline_s = 600.0}
aggregation = {strategy = "fedavg", deterministic = true, on_deadline = "extend"}
evaluation = {every_updates = 0}
"""


@pytest.mark.nightly
def test_workers_that_share_nothing_give_the_weights_of_one_process(
    start: Start, rabbitmq: Node, federation: str, tmp_path: Path
) -> None:
    file = tmp_path / "rounds.toml"
    where = ("--broker", rabbitmq.url, "--federation", federation)
    workers = [
        start("worker", *where, "--stay", "--name", f"worker-{i}", "--state", tmp_path / str(i))
        for i in range(2)
    ]
    for method, keys in METHODS.items():
        out = tmp_path / method
        file.write_text(ROUNDS if keys else ROUNDS + TOP_K)
        aggregator = start("aggregator", file, *where, "--out", out, "--json", *keys)
        alone = start("run", file, "--clock", "virtual", "--out", f"{out} alone", "--json", *keys)
        assert aggregator.wait() == 0, aggregator.output
        assert alone.wait() == 0, alone.output
        assert aggregator.summary()["weights_sha256"] == alone.summary()["weights_sha256"], method
        assert aggregator.summary()["lost_states"] is None
        assert aggregator.summary()["updates_rejected"] == {}
        assert len(list((out / "weights").glob("state_*"))) == 5
    # And clients have moved between the workers, or this test would show nothing
    moved = fl.load(tmp_path / "error feedback").updates.groupby("client")["worker"].nunique()
    assert moved.max() == 2, [worker.output for worker in workers]
    # And a client's own model can be read, although no worker has used the run's folder
    own, expected = (
        fl.load(tmp_path / f"personal layers{which}")._state(3) for which in ("", " alone")
    )
    assert own.keys() == expected.keys()
    assert all(np.array_equal(own[name], expected[name]) for name in own)
