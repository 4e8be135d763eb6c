"""One bad client ends no run, and the model is that of the other clients."""

import io
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from rich.console import Console

import fluffle as fl
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.verify import replay, verify
from fluffle.commands.status import folder_status
from fluffle.monitor.terminal_display import print_summary
from tests.integration.processes import Start
from tests.marks import nightly_case

pytestmark = pytest.mark.slow

#: Each client moves one number half of the way to the client's own value. The values are from 0 to
#: 0.4; the bad client's value would be 9.
TASK = """
import numpy as np
import fluffle as fl


class Means(fl.ArrayTask):
    def __init__(self, flaw, bad="3"):
        self.flaw, self.bad = flaw, bad

    def weights(self):
        return {"mean": np.zeros(1, np.float32)}

    def client_indices(self, client):
        if client == self.bad and self.flaw == "unreadable":
            raise OSError("the disk of this client is broken")
        return np.arange(0 if client == self.bad and self.flaw == "empty" else 10)

    def train(self, weights, client, rng, state, version):
        examples, value = len(self.client_indices(client)), int(client) % 5 / 10
        if client == self.bad and (self.flaw == "raises" or (self.flaw, version) == ("once", 1)):
            raise OSError("the disk of this client is broken")
        if client == self.bad:
            value = {"nan": np.nan, "huge": 1e20}.get(self.flaw, value)
        return {"mean": (weights["mean"] + value) / 2}, examples, {}, {}

    def evaluate(self, weights):
        return {"loss": abs(float(weights["mean"][0]) - 0.2)}
"""
ROUNDS = {"mode": "cohort", "strategy": "fedavg", "deadline_s": 600.0}
#: A word of the reason that the summary gives for each flaw.
CAUSES = {
    "raises": "disk",
    "unreadable": "disk",
    "empty": "examples",
    "nan": "diverged",
    "huge": "too_long",
}


def run(folder: Path, flaw: str, bad: str = "3", **keys: Any) -> fl.Run:
    (folder / "means.py").write_text(TASK)
    keys = {"clients": 10, "versions": 4, "clock": "virtual", "slots": 1, **keys}
    task = {"name": "means.py:Means", "parameters": {"flaw": flaw, "bad": bad}}
    tables = {"task": task, **keys.pop("tables", {})}
    return fl.run(tables, out=folder / "run", code=folder, progress=False, **keys)


def mean_of(finished: fl.Run) -> float:
    assert finished.summary["status"] == "finished", finished.summary["detail"]
    with open_ledger(finished.folder) as ledger:
        assert verify(ledger) == []
    return float(finished.model["mean"][0])


def without(bad: str, clients: int, rounds: int = 4) -> float:
    """The model after these rounds of all other clients."""
    values = [client % 5 / 10 for client in range(clients) if str(client) != bad]
    return float(np.mean(values)) * (1 - 0.5**rounds)


@pytest.mark.parametrize("clock", ["virtual", "real"])
@pytest.mark.parametrize(("clients", "bad"), [(10, "0"), nightly_case(100, "99")])
@pytest.mark.parametrize("flaw", CAUSES)
def test_rounds_average_the_other_clients_and_the_summary_names_the_bad_one(
    tmp_path: Path, flaw: str, clients: int, bad: str, clock: str
) -> None:
    finished = run(tmp_path, flaw, bad, clients=clients, clock=clock, **ROUNDS)
    assert mean_of(finished) == pytest.approx(without(bad, clients), abs=1e-6)
    (failed,) = finished.summary["failed_clients"]
    assert (failed["client"], failed["times"]) == (bad, 4)
    assert CAUSES[flaw] in failed["reason"]
    screen = io.StringIO()
    print_summary(Console(file=screen, width=200), finished.summary, finished.folder)
    (line,) = [line for line in screen.getvalue().splitlines() if "never counted" in line]
    assert f"client {bad} (4 ×, never counted): " in line
    assert f"failed clients {bad}" in repr(finished)
    assert folder_status(finished.folder)["failed_clients"] == [failed]


def test_rounds_over_rabbitmq_go_on_too(tmp_path: Path, rabbitmq: Any) -> None:
    finished = run(tmp_path, "raises", clock="real", broker=rabbitmq.url, workers=2, **ROUNDS)
    assert mean_of(finished) == pytest.approx(without("3", 10), abs=1e-6)


def test_a_client_that_fails_once_misses_only_this_round(tmp_path: Path) -> None:
    finished = run(tmp_path, "once", **ROUNDS)
    assert finished.summary["updates_counted"] == 39
    assert mean_of(finished) == pytest.approx(without("", 10), abs=0.005)


@pytest.mark.parametrize("clock", ["virtual", "real"])
@pytest.mark.parametrize("flaw", ["raises", "empty", "nan"])
def test_a_concurrent_run_learns_and_asks_the_bad_client_at_most_once_for_a_version(
    tmp_path: Path, flaw: str, clock: str
) -> None:
    # Under the virtual clock, a client without examples fails in no time.
    tables = {"devices": {"seconds_per_example": 0.1}} if clock == "virtual" else {}
    keys = {"quorum": 9, "versions": 20, "server_learning_rate": 0.5}
    finished = run(tmp_path, flaw, clock=clock, tables=tables, strategy="fedbuff", **keys)
    assert mean_of(finished) == pytest.approx(without("3", 10, rounds=20), abs=0.03)
    assert 1 <= finished.summary["failures"] <= 20


def test_a_resumed_run_gives_the_bytes_of_an_uninterrupted_one(tmp_path: Path) -> None:
    keys = {**ROUNDS, "deterministic": True, "on_deadline": "extend", "keep_updates": True}
    keys["clock"] = "real"  # a simulation resumes from its checkpoint, not from its ledger
    (tmp_path / "whole").mkdir()
    whole = run(tmp_path / "whole", "raises", **keys)
    run(tmp_path, "raises", versions=2, **keys)
    resumed = run(tmp_path, "raises", **keys)
    assert mean_of(resumed) == mean_of(whole)
    with open_ledger(resumed.folder) as ledger:
        assert replay(ledger).problem is None


@pytest.mark.parametrize("strategy", ["krum", "multi-krum", "median", "trimmed-mean"])
def test_a_robust_strategy_goes_on_and_still_withstands_attackers(
    tmp_path: Path, strategy: str
) -> None:
    # Krum's default for 11 clients is to withstand 4 bad updates, for which it needs all 11.
    tables = {"devices": {"byzantine": 0.1, "byzantine_scale": 100.0}}
    tables["admission"] = {"norm_factor": 0}
    keys = {**ROUNDS, "strategy": strategy, "keep_updates": True, "clients": 11, "versions": 8}
    finished = run(tmp_path, "raises", tables=tables, **keys)
    assert 0.05 < mean_of(finished) < 0.3
    assert finished.summary["updates_counted"] == 80
    with open_ledger(finished.folder) as ledger:
        assert replay(ledger).problem is None


SECURE = {"admission": {"norm_factor": 0, "max_examples": 10}}


@pytest.mark.parametrize("mode", ["cohort", "concurrent"])
def test_secure_aggregation_sums_the_other_clients(tmp_path: Path, mode: str) -> None:
    tables = {**SECURE, "secure_aggregation": {"min_clients": 9}}
    keys = {**ROUNDS, "mode": mode, "quorum": 10}
    finished = run(tmp_path, "raises", tables=tables, **keys)
    assert mean_of(finished) == pytest.approx(without("3", 10), abs=1e-4)
    assert list(finished.history["closed_by"])[1:] == ["failures"] * 4


def test_secure_aggregation_never_sums_fewer_clients_than_it_has_promised(tmp_path: Path) -> None:
    tables = {**SECURE, "secure_aggregation": {"min_clients": 10}}
    with pytest.raises(fl.UserError, match=r"10 updates .*min_clients.* Client 3 failed"):
        run(tmp_path, "raises", tables=tables, **ROUNDS)
    assert fl.load(tmp_path / "run").summary["versions"] == 0


@pytest.mark.parametrize("sampling", [{}, {"sampling": "poisson"}])
def test_a_bad_client_changes_no_epsilon_and_is_named_beside_it(
    tmp_path: Path, sampling: dict[str, str]
) -> None:
    tables = {"privacy": {"clip_norm": 0.2, "noise_multiplier": 1.0, **sampling}}
    keys = {**ROUNDS, "tables": tables, "sampling_rate": 0.9 if sampling else 1.0}
    keys["weighting"] = "uniform"
    (tmp_path / "healthy").mkdir()
    healthy = run(tmp_path / "healthy", "none", **keys).summary
    finished = run(tmp_path, "raises", **keys)
    mean_of(finished)
    assert finished.summary["epsilon"] == healthy["epsilon"] > 0
    assert any("trainings failed" in line for line in finished.summary["privacy"]["caveats"])


KERAS_TASKS = """
import numpy as np
import fluffle as fl


def examples(count, seed):
    x = np.random.default_rng(seed).normal(size=(count, 4)).astype(np.float32)
    return fl.Examples(x, (x[:, 0] > x[:, 1]).astype(np.int32))


class Halves:
    def __init__(self, flaw, bad):
        self.flaw, self.bad = flaw, bad

    def model(self):
        import keras

        return keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, activation="softmax")])

    def test(self):
        return examples(300, 99)

    def examples(self, client):
        if client == self.bad and self.flaw == "raises":
            raise OSError("the disk of this client is broken")
        return 0 if client == self.bad else 100


class InMemory(Halves, fl.Task):
    def dataset(self):
        return examples(1000, 0)

    def client_indices(self, client):
        return 100 * int(client) + np.arange(self.examples(client), dtype=np.int32)


class Streamed(Halves, fl.StreamedTask):
    def stream(self, client, seed):
        import tensorflow as tf

        return tf.data.Dataset.from_tensor_slices(tuple(examples(self.examples(client), 1)))
"""


@pytest.mark.tensorflow
@pytest.mark.parametrize(
    ("kind", "flaw"),
    [
        ("InMemory", "raises"),
        ("Streamed", "empty"),
        nightly_case("InMemory", "empty"),
        nightly_case("Streamed", "raises"),
    ],
)
def test_a_keras_model_learns_although_the_first_client_is_bad(
    tmp_path: Path, kind: str, flaw: str
) -> None:
    (tmp_path / "halves.py").write_text(KERAS_TASKS)
    task = {"name": f"halves.py:{kind}", "parameters": {"flaw": flaw, "bad": "0"}}
    finished = run(tmp_path, flaw, tables={"task": task}, learning_rate=0.2, **ROUNDS)
    assert finished.summary["accuracy"] > 0.9
    assert [failed["client"] for failed in finished.summary["failed_clients"]] == ["0"]


SITE = """
import numpy as np
import fluffle as fl


class Mean(fl.ArrayTask):
    def weights(self):
        return {"mean": np.zeros(1, np.float32)}

    def train(self, weights, client, rng, state):
        return {"mean": (weights["mean"] + float(self.data_dir.read_text())) / 2}, 10, {}, {}

    def evaluate(self, weights):
        return {"loss": 0.0}
"""
ROUNDS_OF_SITES = """
[experiment]
versions = 4
[task]
name = "site.py:Mean"
clients = 0
[participation]
residents = ["north", "south", "broken", "huge"]
identity = "none"
[aggregation]
strategy = "fedavg"
quorum = 4
deadline_s = 600.0  # after each deadline, a rejected site trains the version again
on_deadline = "extend"
max_staleness = 0
[evaluation]
every_updates = 0
"""


@pytest.mark.nightly
def test_rounds_of_sites_go_on_without_one_that_stops_and_one_that_is_rejected(
    tmp_path: Path, start: Start, rabbitmq: Any, federation: str
) -> None:
    (tmp_path / "site.py").write_text(SITE)
    (tmp_path / "sites.toml").write_text(ROUNDS_OF_SITES)
    np.savez(tmp_path / "first.npz", **{"trainable/mean": np.zeros(1, np.float32)})
    place = ("--broker", rabbitmq.url, "--federation", federation)
    files = ("--initial", tmp_path / "first.npz", "--out", tmp_path / "run")
    aggregator = start("aggregator", tmp_path / "sites.toml", *place, *files)
    for site, data in {"north": "0.2", "south": "0.4", "broken": "?", "huge": "1e20"}.items():
        (tmp_path / site).write_text(data)
        own = ("--task", f"{tmp_path / 'site.py'}:Mean", "--data", tmp_path / site)
        start("worker", *place, "--client-id", site, *own)
    assert aggregator.wait() == 0, aggregator.output
    finished = fl.load(tmp_path / "run", code=tmp_path)
    assert mean_of(finished) == pytest.approx(0.3 * (1 - 0.5**4))
    failed = {entry["client"]: entry["times"] for entry in finished.summary["failed_clients"]}
    assert failed == {"huge": 4, "broken": 1}


@pytest.mark.nightly
def test_jax_trains_the_other_clients_too(tmp_path: Path, start: Start) -> None:
    pytest.importorskip("jax")
    (tmp_path / "halves.py").write_text(KERAS_TASKS)
    (tmp_path / "halves.toml").write_text(
        """
        experiment = { versions = 4 }
        task = { name = "halves.py:InMemory", parameters = { flaw = "raises", bad = "0" } }
        training = { engine = "jax", learning_rate = 0.2 }
        participation = { mode = "cohort" }
        aggregation = { strategy = "fedavg" }
        """
    )
    words = ("--grid", "task.parameters.flaw=raises,empty", "--out", tmp_path / "runs")
    command = start("sweep", tmp_path / "halves.toml", *words, fresh=True)
    assert command.wait() == 0, command.output
    raises, empty = fl.Sweep(tmp_path / "runs")
    for summary in (raises.summary, empty.summary):
        assert summary["accuracy"] > 0.9
        assert [failed["client"] for failed in summary["failed_clients"]] == ["0"]
