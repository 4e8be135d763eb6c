"""One task for three simulated clients and for three sites, without random numbers."""

from collections.abc import Iterable
from pathlib import Path

import numpy as np

from fluffle.aggregator.ledger.view import open_ledger
from fluffle.schemas import group
from fluffle.worker.services.client_state_store import ClientStates
from tests.integration.processes import Start, Started

SITES = ("site-0", "site-1", "site-2")
#: A batch has all of a client's examples, so their order does not matter.
TRAINING = {"optimizer": "sgd", "learning_rate": 0.1, "batch_size": 64, "epochs": 3}
TASKS = '''
import numpy as np
from fluffle import ArrayTask, Examples, Task


def rows(owner):
    rng = np.random.default_rng(owner)
    x = rng.normal(owner / 4, 1, (10 + 5 * owner, 4)).astype(np.float32)
    return x, (x @ rng.normal(1, 1, (4, 1))).astype(np.float32)


class Arrays(ArrayTask):
    def weights(self):
        return {"w": np.full((4, 1), 0.5, np.float32)}

    def client_indices(self, client):
        return np.arange(10 + 5 * int(client))

    def train(self, weights, client, rng, state):
        x, y = rows(int(client[-1]))
        w = weights["w"]
        return {"w": w - 0.1 * x.T @ (x @ w - y) / len(y)}, len(y), {}, None

    def evaluate(self, weights):
        return {"loss": 1.0}


class Layers(Task):
    """A site's folder is named like the site."""

    loss = "mse"
    metrics = ()

    def model(self):
        import keras
        return keras.Sequential([keras.Input((4,)), keras.layers.Dense(1, use_bias=False)])

    def dataset(self):
        owners = range(self.clients) or [int(self.data_dir.name[-1])]
        x, y = map(np.concatenate, zip(*map(rows, owners)))
        return Examples(x, y)

    def owners(self):
        return np.repeat(range(3), [10, 15, 20]) if self.clients else None

    def test(self):
        return Examples(*rows(3))
'''
FIRST = np.full((4, 1), 0.5, np.float32)


def start_site(start: Start, folder: Path, site: str, task: str, *where: object) -> Started:
    """Start a site that stays. ``folder`` has tasks.py, and gets the states."""
    (folder / site).mkdir(exist_ok=True)
    return start(
        *("worker", "--client-id", site, "--stay", "--task", f"{folder}/tasks.py:{task}"),
        *("--data", folder / site, "--state", folder / "states", *where),
    )


def check_mean_of_variates(run: Path, states: Path, sites: Iterable[str] = SITES) -> None:
    """SCAFFOLD's c must be the mean of the c_i from which the sites would continue."""
    with open_ledger(run) as ledger:
        (server,) = group("server/control", ledger.load().state or {})
        names = ledger.client_states()
        kept = [ClientStates(states).load(ledger.meta["run_id"], s, names[s]) for s in sites]
    variates = [(state or {})["control/0"] for state in kept]
    assert np.abs(variates).max() > 0.005
    np.testing.assert_allclose(server, np.mean(variates, axis=0), atol=2e-5)
