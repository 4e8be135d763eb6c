"""A site with a task of its own, real children and a table that a test changes."""

import json
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.aggregator.task_headers import task_headers
from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import ClientUpdate, Evaluation, Event, Experiment, GlobalModel, Plan, RunStamp
from fluffle.schemas.wire.task_headers import RunTask
from fluffle.site.gate.gate import Gate
from fluffle.site.policy.rules import ALL_RESULTS, OpenPolicy
from fluffle.site.service.service import SiteService
from fluffle.site.training_process.protocol import TaskSource
from tests.integration.processes import wait_until
from tests.site.policies import policy_of

#: It returns the rows of both parts as its update: 1 for training, 2 for test.
TASK = """
from functools import cached_property
import numpy as np
import fluffle as fl

class Shop(fl.ArrayTask):
    def read(self):
        kinds = {"kind": ["a", "b"]}
        names = {"features": ["row", "x", "kind"], "categories": kinds}
        return fl.read_csv(self.data_dir, target="y", by_file=False, **names)

    @cached_property
    def parts(self):
        return self.read().split(0.25)

    def dataset(self):
        return self.parts[0].examples

    def test(self):
        return self.parts[1].examples

    def weights(self):
        return {"slope": np.zeros(1, np.float32), "sides": np.zeros(1000, np.float32)}

    def train(self, weights, client, rng, state):
        for side, part in enumerate(self.parts, 1):
            assert (abs(abs(part.y) - abs(2 * part.x[:, 1])) < 0.6).all(), "half a row"
            weights["sides"][part.x[:, 0].astype(int)] = side
        return weights, len(self.parts[0].y), {}, None

    def evaluate(self, weights, test_indices=slice(None)):
        x, y = (array[test_indices] for array in self.test())
        return {"loss": float(np.mean((weights["slope"] * x[:, 1] - y) ** 2))}
"""
HEADER = "kind,row,x,y\n"


def lines(rows: range, slope: float = 2, kind: str = "a") -> str:
    """Returns rows whose target is ``slope`` times x, with noise."""
    xs = {row: 5 + row % 7 for row in rows}
    return "".join(
        f"{kind},{row},{x},{slope * x + row % 11 / 10 - 0.5:.2f}\n" for row, x in xs.items()
    )


class Shop:
    """The site, and a leader that publishes what the test says."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.data = folder / "rows.csv"
        self.data.write_text(HEADER + lines(range(200)))
        self.task = folder / "shop.py"
        self.task.write_text(TASK)
        self.current = folder / "site/current"
        self.version = 0
        self.run_id = "run"
        self.sides_size = 1000
        self.tables: dict[str, Any] = {}
        self.evaluations: list[Evaluation] = []
        self._thread: threading.Thread | None = None

    def start(self, follows: bool = True, is_open: bool = False, **policy: Any) -> None:
        self.stop()
        broker = EmbeddedBroker()
        self.leader = broker.aggregator()
        self.leader.lead(1)
        self.leader.consume(100)
        rules = policy_of({"evaluation": {}, **policy})
        self.service = SiteService(
            Gate(
                broker.worker("shop", 0), OpenPolicy(evaluation=ALL_RESULTS) if is_open else rules
            ),
            "shop",
            stay=True,
            models_folder=self.folder / "site/models",
            current=self.current if follows else None,
            own=TaskSource(task=f"{self.task}:Shop", data=self.data, reports_columns=True),
        )
        self._thread = threading.Thread(target=self.service.run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        if self._thread is not None:
            self.service.stop()
            self._thread.join()

    def publish(self, slope: float, final: bool = False, **headers: Any) -> None:
        self.version += 1
        experiment = Experiment.model_validate(
            {
                "task": {"name": "shop.py:Shop", "clients": 0},
                "participation": {"residents": ["shop"], "identity": "none"},
                **self.tables,
            }
        )
        task = RunTask.of(self.run_id, task_headers(self.run_id, experiment, self.folder))
        model = GlobalModel(
            run=RunStamp(run_id=self.run_id, run_started=1, epoch=1),
            version=self.version,
            final=final,
            plan=Plan.of(experiment, "delta").in_run(task),
            tensors={
                "trainable/slope": np.array([slope], np.float32),
                "trainable/sides": np.zeros(self.sides_size, np.float32),
            },
        )
        self.leader.publish_model(Envelope.of(model, headers))

    def receive(self, is_wanted: Callable[[Any], bool]) -> Any:
        found: list[Any] = []

        def has_come() -> bool:
            assert self._thread
            assert self._thread.is_alive()
            if delivery := self.leader.receive(0.1):
                message = delivery.envelope.message()
                if not delivery.is_event:
                    self.leader.ack([delivery])
                    assert isinstance(message, ClientUpdate | Evaluation), message
                if isinstance(message, Evaluation):
                    self.evaluations.append(message)
                found.extend(filter(is_wanted, [message]))
            return bool(found)

        wait_until(has_come)
        return found[0]

    def answer(self, slope: float = 2) -> ClientUpdate:
        """Publish a version, and return the update."""
        self.publish(slope)
        return self.receive(lambda one: isinstance(one, ClientUpdate))

    def news(self) -> Event:
        return self.receive(lambda one: isinstance(one, Event) and one.kind == "new_data")

    def sides(self) -> dict[int, int]:
        """Returns the side of each row that the next training has."""
        sides = self.answer().tensors["trainable/sides"]
        return {int(row): int(sides[row]) for row in np.flatnonzero(sides)}

    def append(self, text: str) -> None:
        with self.data.open("a") as file:
            file.write(text)

    def in_use(self) -> tuple[int, float]:
        """Stops the site, and returns the version and the slope in its files."""
        self.stop()
        with np.load(self.current / "model.npz") as arrays:
            version = json.loads((self.current / "version.json").read_text())["version"]
            return version, pytest.approx(float(arrays["slope"][0]))


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(tmp_path)
    yield shop
    shop.stop()
