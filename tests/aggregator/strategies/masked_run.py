"""A run with secure aggregation in one thread: an aggregator, a helper and clients."""

from pathlib import Path
from typing import Any

import numpy as np

from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker import Delivery, Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.helper.service import HelperService
from fluffle.schemas import Assignment, ClientUpdate, Experiment, GlobalModel, RunStamp, Tensors
from fluffle.worker.services.turn_answers import prepare_upload

RUN = RunStamp(run_id="ward-1", run_started=1, epoch=1)
WEIGHTS: Tensors = {
    "trainable/0": np.linspace(-0.4, 0.4, 12, dtype=np.float32).reshape(3, 4),
    "trainable/1": np.zeros(5),
    "non_trainable/0": np.ones(3, np.float32),
}


def experiment(**tables: Any) -> Experiment:
    given: dict[str, Any] = {
        "experiment": {"name": "ward", "versions": 2},
        "task": {"clients": 6},
        "evaluation": {"every_updates": 0},
        "secure_aggregation": {"max_weight": 8, "max_value": 2.0},
        "admission": {"norm_factor": 0, "max_examples": 64},
        "aggregation": {"strategy": "fedbuff", "quorum": 3},
    }
    return Experiment.model_validate(given | tables)


def update(client: int, base_version: int = 0, run: RunStamp = RUN, turn: int = 0) -> ClientUpdate:
    """A delta that is another for every client, as a client has it before it masks it."""
    rng = np.random.default_rng([client, base_version])
    turn = turn or client + 1
    return ClientUpdate(
        run=run,
        update_id=f"{run.run_id}:{turn}:{client}",
        client=str(client),
        turn=turn,
        base_version=base_version,
        worker="w",
        sends="delta",
        examples=8 * (client + 1),
        tensors={
            key: rng.uniform(-0.5, 0.5, a.shape).astype(a.dtype) for key, a in WEIGHTS.items()
        },
    )


class Ward:
    """An aggregator in a folder, one helper, and clients that are written out here."""

    def __init__(self, folder: Path, chosen: Experiment) -> None:
        self.folder, self.chosen = folder, chosen
        self.broker = EmbeddedBroker()
        self.helper = HelperService(chosen, self.broker.helper(), folder / "helper")
        self.worker = self.broker.worker("w", 100)
        self.now = 0.0
        self.start()

    def start(self, settle: bool = True) -> None:
        """A leader; where there was one, it is gone without a word."""
        self.port = self.broker.aggregator()
        self.port.lead(0.0)
        self.service = AggregatorService(
            RunContext(
                self.chosen,
                self.folder / "run",
                run_id="ward-1",
                initial={k: a.copy() for k, a in WEIGHTS.items()},
                now=lambda: self.now,
            ),
            self.port,
            helper_key=self.helper.public_key,
        )
        self.service.begin()
        if settle:
            self.settle()

    def crash(self) -> None:
        """It is gone, and what it held is with the broker again."""
        self.service.close()
        self.port.close()

    def helper_dies(self) -> None:
        """It is gone with what it held, which another takes on."""
        self.helper.close()
        self.helper = HelperService(self.chosen, self.broker.helper(), self.folder / "helper")

    def answer(self, delivery: Delivery, sends: bool) -> None:
        """A client takes its turn, and sends an update or nothing."""
        message = delivery.envelope.message()
        assert isinstance(message, Assignment)
        if sends:
            self.send(message)
        self.worker.ack(delivery)

    def settle(self, helps: bool = False) -> None:
        while self.service.pump(0.0) or (helps and self.helper.pump(0.0)):
            pass

    def model(self) -> GlobalModel:
        envelope = self.worker.newest_model()
        message = envelope.message() if envelope else None
        assert isinstance(message, GlobalModel)
        return message

    def turns(self) -> list[Assignment]:
        taken = []
        while (delivery := self.worker.receive_assignment(0.0)) is not None:
            message = delivery.envelope.message()
            assert isinstance(message, Assignment)
            taken.append(message)
            self.worker.ack(delivery)
        return taken

    def send(self, turn: Assignment) -> ClientUpdate:
        plain = update(int(turn.client), self.model().version, turn.run, turn.turn)
        sent = prepare_upload(plain, self.model().plan, None, np.random.default_rng)[0]
        self.worker.submit(Envelope.of(sent))
        return plain

    def version(self) -> int:
        assert self.service.coordinator is not None
        return self.service.coordinator.version
