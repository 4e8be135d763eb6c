"""A site's service, and a leader that publishes what a test says."""

import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import Experiment, GlobalModel, Message, Plan, RunStamp
from fluffle.site.gate.gate import Gate
from fluffle.site.service.service import SiteService
from fluffle.worker.tasks import registry as tasks
from tests.site.in_process import in_process

TASK = """
import numpy as np
from fluffle import Examples, Task


class Site(Task):
    def model(self):
        import keras
        return keras.Sequential([keras.Input((4,)), keras.layers.Dense(3, activation="softmax")])

    def dataset(self):
        return self.read("train")

    def test(self):
        return self.read("test")

    def read(self, name):
        with np.load(self.data_dir) as arrays:
            return Examples(arrays[name], arrays[name + "_y"])

    def preprocess(self, x):
        if (self.data_dir.parent / "broken").exists():
            raise ValueError("patient 4711 has a bad row")
        return x
"""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Path]:
    """A site's folder: 60 examples, 20 of them held out."""
    folder = tmp_path / "site"
    folder.mkdir()
    rng = np.random.default_rng(0)
    x = rng.normal(size=(60, 4)).astype(np.float32)
    y = x[:, :3].argmax(axis=1).astype(np.uint8)
    arrays = {"train": x[:40], "train_y": y[:40], "test": x[40:], "test_y": y[40:]}
    np.savez(folder / "data.npz", **arrays)
    (folder / "site_task.py").write_text(TASK)
    tasks.set_local_task(f"{folder / 'site_task.py'}:Site", folder / "data.npz")
    yield folder
    tasks.set_local_task(None, None)


def experiment(**tables: Any) -> Experiment:
    participation = {"residents": ["lab-3", "clinic-2"], "identity": "none"}
    return Experiment.model_validate(
        {
            "task": {"name": "site_task.py:Site", "clients": 0},
            "training": {"optimizer": "sgd", "learning_rate": 0.5, "epochs": 2},
            "evaluation": {"every_updates": 0},
            **tables,
            "participation": {**participation, **tables.get("participation", {})},
        }
    )


WEIGHTS = {"trainable/0": np.zeros((4, 3), np.float32), "trainable/1": np.zeros(3, np.float32)}


@dataclass
class Scripted:
    """A broker with one site on it, and a leader that publishes what a test says."""

    broker: EmbeddedBroker = field(default_factory=EmbeddedBroker)
    sent: list[Message] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.leader = self.broker.aggregator()
        self.leader.lead(1)
        self.leader.consume(10)
        self.port = self.broker.worker("lab-3", 0)

    def start(self, stay: bool = False, **more: Any) -> None:
        """A real child imports Keras again, so only tests with ``launches=None`` have one."""
        more.setdefault("launches", in_process())
        self.heard: list[int] = []
        self.service = SiteService(
            *(Gate(self.port), "lab-3"),
            stay=stay,
            **more,
            on_model=lambda model, size: self.heard.append(model.version),
            on_turn=self.sent.append,
        )
        self.error: BaseException | None = None
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self) -> None:
        try:
            self.service.run()
        except BaseException as error:
            self.error = error

    def publish(self, version: int, attempt: int = 0, epoch: int = 1, **changes: Any) -> None:
        run = RunStamp(run_id=changes.pop("run_id", "run"), run_started=1, epoch=epoch)
        plan = Plan.of(changes.pop("experiment", experiment()), "delta")
        fields = {"tensors": WEIGHTS, **changes}
        model = GlobalModel(run=run, version=version, attempt=attempt, plan=plan, **fields)
        self.leader.publish_model(Envelope.of(model))

    def hears(self, version: int) -> None:
        """Until the site has looked at this version."""
        while version not in self.heard:
            self.thread.join(0.01)

    def take(self) -> Any:
        """The next message that is no event."""
        while True:
            delivery = self.leader.receive(60)
            assert delivery is not None
            if delivery.is_event:
                continue
            self.leader.ack([delivery])
            return delivery.envelope.message()

    def nothing(self) -> bool:
        """Nothing more comes, until the site has left."""
        self.service.stop()
        self.thread.join(60)
        assert not self.thread.is_alive()
        while (delivery := self.leader.receive(0.01)) is not None:
            if not delivery.is_event:
                return False
        return True
