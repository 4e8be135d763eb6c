"""A worker that answers the turns of a real aggregator, and a check of their run."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from fluffle.aggregator.ledger.summary import summarise
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.verify import verify
from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import (
    Assignment,
    ClientUpdate,
    Experiment,
    GlobalModel,
    Message,
    Tensors,
    decode,
)

WEIGHTS: Tensors = {"trainable/0": np.zeros(1000, np.float32)}


def experiment(**tables: Any) -> Experiment:
    tables.setdefault("experiment", {"versions": 10})
    tables.setdefault("task", {"clients": 6})
    tables.setdefault("aggregation", {"quorum": 3})
    tables.setdefault("evaluation", {"every_updates": 0})
    return Experiment.model_validate(tables)


def envelope(message: Message) -> Envelope:
    return Envelope.of(message)


class Clients:
    """A worker that answers every turn with ones, or with what ``answer`` makes of them."""

    def __init__(self, broker: EmbeddedBroker, answer: Callable[[ClientUpdate], Any] | None = None):
        self.port = broker.worker("scripted", 2)
        self.sent: list[str] = []
        self._answer = answer or (lambda update: update)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._work, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._stop.set()
        self._thread.join()
        self.port.close()

    def _work(self) -> None:
        while not self._stop.is_set():
            delivery = self.port.receive_assignment(0.05)
            if delivery is None:
                continue
            turn = decode(delivery.envelope.body)
            assert isinstance(turn, Assignment)
            answer = self._answer(self.update(turn))
            if answer is not None:
                for one in answer if isinstance(answer, list) else [answer]:
                    self.port.submit(one if isinstance(one, Envelope) else envelope(one))
                self.sent.append(turn.assignment_id)
                self.port.ack(delivery)

    def update(self, turn: Assignment) -> ClientUpdate:
        newest = self.port.newest_model()
        model = decode(newest.body) if newest else None
        initial = turn.kind == "initialise"
        return ClientUpdate(
            run=turn.run,
            update_id=turn.assignment_id,
            client=turn.client,
            turn=turn.turn,
            base_version=model.version if isinstance(model, GlobalModel) else 0,
            worker="scripted",
            sends="initial" if initial else "delta",
            examples=0 if initial else 10,
            train_s=0.01,
            slot_s=0.02,
            tensors=WEIGHTS if initial else {"trainable/0": np.ones(1000, np.float32)},
        )


@contextmanager
def clients(broker: EmbeddedBroker, answer: Any = None) -> Iterator[Clients]:
    team = Clients(broker, answer)
    try:
        yield team
    finally:
        team.close()


def check(folder: Path) -> dict[str, Any]:
    ledger = Ledger(folder)
    assert verify(ledger) == []
    return summarise(ledger)
