"""Each strategy of Flower gives the same weights and metrics under Fluffle as under Flower's own
server code, whose grid here only calls the ClientApp.
"""

import copy
import importlib
import re
import shutil
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

pytest.importorskip("flwr")

from flwr.app import Context, RecordDict
from flwr.server import strategy as older_strategies
from flwr.serverapp import strategy as strategies

import fluffle as fl
from fluffle.flower import releases  # noqa: F401 lets Flower make messages outside its runtime
from fluffle.flower.internals import set_message_id
from tests.flower.commands import flower

pytestmark = pytest.mark.extras

CLIENTS = 7
PROJECT = """
[tool.flwr.app]
components = {{serverapp = "oracle:{0}server", clientapp = "oracle:{0}client"}}
config = {{strategy = ""}}
"""
PRIVATE = [
    f"DifferentialPrivacy{side}Side{how}"
    for side in ("Server", "Client")
    for how in (
        "FixedClipping(FedAvg(**usual), 0.3, 0.2, 5)",
        "AdaptiveClipping(FedAvg(**usual), 0.3, 5, clipped_count_stddev=0.5)",
    )
]
OF_BOTH = [
    *PRIVATE,
    *(f"{name}(**usual)" for name in ("FedAvg", "FedAdagrad", "FedAdam", "FedYogi", "FedMedian")),
    "FedAvgM(server_learning_rate=0.8, server_momentum=0.5, **usual)",
    "FedProx(proximal_mu=0.05, **usual)",
    "FedTrimmedAvg(beta=0.25, **usual)",
    "FedXgbBagging(**usual)",
    "FedXgbCyclic(**usual)",
    "Krum(**usual)",
]
NEWER = [
    *OF_BOTH,
    "Bulyan(num_malicious_nodes=1)",
    "MultiKrum(num_malicious_nodes=1, num_nodes_to_select=3, **usual)",
    "QFedAvg(0.1, q=0.5, **usual)",
]
OLDER = [
    *OF_BOTH,
    "Bulyan(num_malicious_clients=1, to_keep=0, **usual | dict(fraction_fit=1.0))",
    "DPFedAvgAdaptive(FedAvg(**usual), 5, noise_multiplier=0.1)",
    "DPFedAvgFixed(FedAvg(**usual), 5, 0.2, noise_multiplier=0.1)",
    "FaultTolerantFedAvg(**usual)",
    # The sum of only two numbers of 32 bits does not depend on the order of Flower's threads.
    "FedAvgAndroid(**usual | dict(fraction_fit=0.3))",
    "FedOpt(**usual)",
    "Krum(num_malicious_clients=1, num_clients_to_keep=3, **usual)",
    "QFedAvg(**usual)",
]


class DirectGrid:
    """As little as Flower's server code needs."""

    run = SimpleNamespace(run_id=1)

    def __init__(self, app: Any, config: dict[str, str]) -> None:
        self.app = app
        self.lock = threading.Lock()
        self.contexts = {
            client + 2: Context(1, client + 2, {"partition-id": client}, RecordDict(), config)
            for client in range(CLIENTS)
        }

    def get_node_ids(self) -> list[int]:
        return [*self.contexts]

    def send_and_receive(self, messages: Any, timeout: object = None) -> list[Any]:
        copies = [copy.deepcopy(message) for message in messages]
        # Flower's older server calls this from several threads, and drops a client that raises.
        with self.lock:
            return [self.app(one, self.contexts[one.metadata.dst_node_id]) for one in copies]

    def push_messages(self, messages: list[Any]) -> list[str]:
        for number, message in enumerate(messages):
            set_message_id(message.metadata, str(number))
        self.replies = self.send_and_receive(messages)
        return [message.metadata.message_id for message in messages]

    def pull_messages(self, ids: Any) -> list[Any]:
        return self.replies


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("oracle")
    shutil.copy(Path(__file__).with_name("oracle_app.py"), folder / "oracle.py")
    sys.path.insert(0, str(folder))
    yield folder
    sys.path.remove(str(folder))


def leaves(found: Any, path: str = "") -> dict[str, float]:
    if not isinstance(found, dict | list):
        return {path: found}
    parts = found.items() if isinstance(found, dict) else enumerate(found)
    return {k: v for key, part in parts for k, v in leaves(part, f"{path}/{key}").items()}


def compare(folder: Path, strategy: str, prefix: str, *words: object) -> tuple[Any, fl.Run]:
    """Returns what the ServerApp has seen, and Fluffle's run."""
    app = importlib.import_module("oracle")
    config = {"strategy": strategy}
    grid = DirectGrid(getattr(app, f"{prefix}client"), config)
    getattr(app, f"{prefix}server")(grid, Context(1, 1, {}, RecordDict(), config))
    wanted = copy.deepcopy(app.seen)
    app.seen.clear()
    (folder / "pyproject.toml").write_text(PROJECT.format(prefix))
    nodes = ("--federation-config", f"num-supernodes={CLIENTS}")
    _, summary = flower(folder, "-c", f"strategy='{strategy}'", *nodes, *words)
    assert leaves(app.seen) == pytest.approx(leaves(wanted), rel=0, abs=1e-9)
    assert (summary["status"], summary["versions"], summary["failures"]) == ("finished", 3, 0)
    models = [one for one in wanted if isinstance(one, list)]
    assert models[0] != models[-1]
    run = fl.load(summary["folder"])
    assert run.verify()
    if "Xgb" not in strategy:  # the run folder has the app's model, and its loss
        for stored, last in zip(run.weights().values(), models[-1], strict=True):
            stored = stored.view(np.float32) if "Android" in strategy else stored
            assert stored == pytest.approx(last, rel=0, abs=1e-9)
    return wanted, run


@pytest.mark.parametrize("strategy", NEWER)
def test_a_strategy_gives_flowers_result(folder: Path, strategy: str) -> None:
    (*_, of_clients, of_server), run = compare(folder, strategy, "")
    assert run.loss == pytest.approx(of_server[3]["loss"])
    assert run.summary["metrics"]["clients_eval_loss"] == pytest.approx(of_clients[3]["eval_loss"])


@pytest.mark.parametrize("strategy", OLDER)
def test_a_strategy_of_the_older_interface_gives_flowers_result(
    folder: Path, strategy: str
) -> None:
    _, run = compare(folder, strategy, "older_")
    assert run.loss is not None


@pytest.mark.parametrize("prefix", ["", "older_"])
def test_the_real_clock_gives_flowers_result(folder: Path, prefix: str) -> None:
    compare(folder, "FedAdam(**usual)", prefix, "--clock", "real")


def test_the_oracle_has_every_strategy_that_flower_ships() -> None:
    def names(expressions: list[str]) -> set[str]:
        return {re.split(r"\(", one)[0] for one in expressions}

    assert set(strategies.__all__) - names(NEWER) == {"Result", "Strategy"}
    # FedXgbNnAvg expects a list where Flower's own server gives it Parameters.
    assert set(older_strategies.__all__) - names(OLDER) == {"Strategy", "FedXgbNnAvg"}
