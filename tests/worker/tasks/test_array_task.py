"""A resident site that trains an ``ArrayTask``, against the aggregator's service."""

import json
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from fluffle import ArrayTask
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.results.export import export
from fluffle.schemas import Experiment, UserError
from fluffle.site.gate.gate import Gate
from fluffle.site.service.service import SiteService
from fluffle.worker.tasks import registry as tasks

TASK = """
import numpy as np
from fluffle import ArrayTask, Examples


class Means(ArrayTask):
    def weights(self):
        return {"mean": np.zeros(2), "ages": np.zeros(2, np.int64)}

    def train(self, weights, client, rng, state):
        mine = np.load(self.data_dir)
        if len(mine) == 1:
            raise ValueError("patient 4711 is alone")
        weights["mean"] += (mine.mean(axis=0) - weights["mean"]) / 2
        return weights, len(mine), {"clients_" + client[-1]: 1.0}, {}

    def test(self):
        return Examples(np.load(self.data_dir), np.zeros(2))

    def evaluate(self, weights):
        return {METRICS}
"""
LOSS = '{"loss": float(((np.load(self.data_dir) - weights["mean"]) ** 2).mean())}'
#: Its mean is (2, 5).
DATA = np.array([[1.0, 4.0], [3.0, 6.0]])


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Path]:
    """A site's data; its task is in use."""
    np.save(tmp_path / "data.npy", DATA)
    task(tmp_path, LOSS)
    yield tmp_path
    tasks.set_local_task(None, None)


def task(folder: Path, metrics: str) -> None:
    path = folder / f"means_{len(metrics)}.py"
    path.write_text(TASK.replace("{METRICS}", metrics))
    tasks.set_local_task(f"{path}:Means", folder / "data.npy")


def finished(folder: Path) -> Path:
    """The folder of a run of three versions with one site, by name, and nobody else."""
    tables = {
        "experiment": {"versions": 3},
        "task": {"name": "means.py:Means", "clients": 0},
        "aggregation": {"strategy": "fedavg"},  # without momentum, a version is its update
        "evaluation": {"every_updates": 0},
        "participation": {"residents": ["lab-3"], "identity": "none"},
    }
    broker = EmbeddedBroker()
    errors: list[BaseException] = []

    def contribute() -> None:
        try:
            SiteService(Gate(broker.worker("lab-3", 0)), "lab-3").run()
        except UserError as error:
            errors.append(error)
            lead.stop()

    zero = {"trainable/mean": np.zeros(2), "non_trainable/ages": np.zeros(2, np.int64)}
    experiment = Experiment.model_validate(tables)
    port = broker.aggregator()
    lead = AggregatorService(
        RunContext(experiment, folder / "out", run_id="run", initial=zero), port
    )
    thread = threading.Thread(target=contribute)
    thread.start()
    outcome = lead.run()
    thread.join(60)
    assert not thread.is_alive()
    if errors:
        raise errors[0]
    assert outcome == "finished"
    return folder / "out"


@pytest.mark.slow
def test_a_site_trains_its_own_arrays_and_says_what_they_are_worth(
    site: Path, said: list[str]
) -> None:
    # When a site contributes to a run of three versions, each half of what is left of the way
    folder = finished(site)
    # Then each version is of one update of its two examples, and the model is what that makes
    ledger = Ledger(folder)
    rows = ledger.query("SELECT client, examples, base_version FROM updates ORDER BY version")
    assert rows == [("lab-3", 2, version) for version in range(3)]
    ledger.close()
    arrays = np.load(export(folder, "npz", "last", None))
    np.testing.assert_array_equal(arrays["trainable/mean"], DATA.mean(axis=0) * 7 / 8)
    # And the site has said what the model was worth here: at (0, 0), and one step on
    assert "loss on 2 held-out examples: global model 15.5000, local model 4.6250" in " ".join(said)
    assert any(
        line.startswith("contributed to run run: 3 of 3 updates counted; trained on 6")
        for line in said
    )


def test_a_site_whose_task_measures_neither_accuracy_nor_loss_contributes(
    site: Path, said: list[str]
) -> None:
    task(site, '{"bias": float(weights["mean"][0])}')
    finished(site)
    assert any(line.startswith("version 0: trained on 2 examples; ") for line in said)
    assert any(
        line.startswith("contributed to run run: 3 of 3 updates counted; trained on 6")
        for line in said
    )


@pytest.mark.slow
def test_what_an_array_task_raises_at_a_site_names_its_line_there(site: Path) -> None:
    np.save(site / "data.npy", DATA[:1])
    with pytest.raises(
        UserError, match=r"cannot train on this site's data: .*line 13: ValueError: patient 4711"
    ):
        finished(site)


class Dated(ArrayTask):
    """Each version is the sum of the numbers of the versions before it."""

    def weights(self):
        return {"sum": np.zeros(1)}

    def client_indices(self, client):
        return np.zeros(1, np.int32)

    def train(self, weights, client, rng, state, version):
        return {"sum": weights["sum"] + version}, 1, {}, {}

    def evaluate(self, weights, version):
        return {"loss": float(version), "sum": float(weights["sum"][0])}


def test_a_task_that_asks_for_the_version_gets_it(tmp_path: Path) -> None:
    # When a task with the argument ``version`` runs for four versions
    run = fl.run(
        task=Dated, clients=1, quorum=1, versions=4, every_updates=1, clock="virtual",
        out=tmp_path / "run", progress=False, strategy="fedavg",
    )  # fmt: skip
    # Then each training had the number of its base, and each evaluation that of its model
    with closing(LedgerReader(run.folder)) as ledger:
        found = [(version, json.loads(metrics)) for version, metrics, *_ in ledger.evaluations()]
    assert found == [
        (version, {"loss": version, "sum": total}) for version, total in enumerate((0, 0, 1, 3, 6))
    ]


class Counting(ArrayTask):
    """Each client counts its trainings, and an evaluation reads these numbers."""

    def weights(self):
        return {"sum": np.zeros(1)}

    def client_indices(self, client):
        return np.zeros(1, np.int32)

    def train(self, weights, client, rng, state):
        return weights, 1, {}, {"turns": (state or {}).get("turns", np.zeros(1)) + 1}

    def evaluate(self, weights, state_of):
        turns = [float(state_of(client).get("turns", [0])[0]) for client in ("0", "1", "2")]
        return {"loss": 1.0} | dict(zip("abc", turns, strict=True))


@pytest.mark.parametrize("clock", ["virtual", "real"])
def test_an_evaluation_gets_what_clients_keep(tmp_path: Path, clock: str) -> None:
    # When two clients train in each of three rounds, and a third one never does
    run = fl.run(
        task=Counting, clients=2, versions=3, every_updates=1, clock=clock, keep_state=True,
        out=tmp_path / "run", progress=False, **{"participation.mode": "cohort"},
    )  # fmt: skip
    # Then the evaluations read how often they have trained
    with closing(LedgerReader(run.folder)) as ledger:
        found = [(version, json.loads(metrics)) for version, metrics, *_ in ledger.evaluations()]
    assert found[-1] == (3, {"loss": 1, "a": 3, "b": 3, "c": 0})
    if clock == "virtual":  # under the real clock, the next training may already have ended
        assert [metrics["a"] for _, metrics in found] == [0, 1, 2, 3]


class Normalised(ArrayTask):
    """Each client returns the same variance, however old its base is."""

    running_statistics = ("variance",)

    def weights(self):
        return {"mean": np.zeros(2), "variance": np.ones(2)}

    def client_indices(self, client):
        return np.zeros(1, np.int32)

    def train(self, weights, client, rng, state):
        return {"mean": weights["mean"] + 1, "variance": np.full(2, 0.25)}, 1, {}, {}

    def evaluate(self, weights):
        return {"loss": float(weights["variance"].min())}


def test_no_deltas_are_added_to_running_statistics(tmp_path: Path) -> None:
    # When each version adds the deltas of two clients, twice as long as they are
    run = fl.run(
        task=Normalised, clients=4, quorum=2, versions=3, clock="virtual", strategy="fedbuff",
        out=tmp_path / "run", progress=False, **{"aggregation.server_learning_rate": 2.0},
    )  # fmt: skip
    # Then the variance is what the clients have measured, and not 1 - 2 * 0.75
    assert run.weights()["non_trainable/variance"].tolist() == [0.25, 0.25]


@pytest.mark.slow
def test_held_out_examples_may_be_a_plain_pair(site: Path, said: list[str]) -> None:
    pair = TASK.replace("return Examples(", "return (")
    path = site / "pair.py"
    path.write_text(pair.replace("{METRICS}", LOSS))
    tasks.set_local_task(f"{path}:Means", site / "data.npy")
    finished(site)
    assert "loss on 2 held-out examples: global model 15.5000" in " ".join(said)
