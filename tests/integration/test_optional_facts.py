"""An update's optional facts reach the run's table, and change no format."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.broker import Envelope
from fluffle.schemas import ClientUpdate, RunStamp, encode

UPDATE = ClientUpdate(
    run=RunStamp(run_id="run", run_started=1, epoch=1),
    update_id="run:1:0",
    client="0",
    turn=1,
    base_version=0,
    worker="worker",
    sends="delta",
    examples=1,
    tensors={"trainable/0": np.zeros(1, np.float32)},
)


def arrived(headers: dict[str, Any]) -> Any:
    return Envelope(encode(UPDATE), UPDATE.type, UPDATE.message_id, headers).message()


def test_they_travel_in_a_header_so_that_earlier_releases_can_read_the_body() -> None:
    sent = Envelope.of(UPDATE.model_copy(update={"straggler_epochs": 2}))
    assert sent.body == encode(UPDATE)
    assert arrived(dict(sent.headers)).straggler_epochs == 2
    assert "facts" not in UPDATE.headers()


@pytest.mark.parametrize(
    ("header", "facts"),
    [
        ('{"straggler_epochs":2,"of_a_later_release":[1]}', {"straggler_epochs": 2}),
        ('{"examples":99,"client":"7"}', {}),
        ('{"straggler_epochs":-1}', {}),
        ('{"straggler_epochs":"=1+1"}', {}),
        ("[" * 500, {}),
        (7, {}),
    ],
)
def test_a_header_can_set_only_known_and_valid_optional_facts(header: Any, facts: Any) -> None:
    update = arrived({"facts": header})
    assert update.optional_facts() == facts
    assert encode(update) == encode(UPDATE)


def check_stragglers(folder: Path, **how: Any) -> None:
    tables = {
        "task": {"name": "synthetic-lr", "clients": 4},
        "training": {"epochs": 3},
        "devices": {"stragglers": 0.5, "straggler_epochs": [1, 2], "exact_of": 4},
    }
    keys = {"mode": "cohort", "strategy": "fedavg", "versions": 2, "every_updates": 0, "slots": 1}
    run = fl.run(tables, out=folder, progress=False, **keys, **how)
    epochs = run.updates["straggler_epochs"].dropna()
    assert len(epochs) == 4
    assert set(epochs) <= {1, 2}
    with open_ledger(folder) as ledger:
        assert sum("straggler_epochs" in one for one in ledger.optional_facts().values()) == 4


@pytest.mark.slow
@pytest.mark.tensorflow
def test_a_simulation_shows_how_many_epochs_each_straggler_has_trained(tmp_path: Path) -> None:
    check_stragglers(tmp_path, clock="virtual")


@pytest.mark.nightly
@pytest.mark.tensorflow
def test_a_run_over_rabbitmq_shows_them_too(tmp_path: Path, rabbitmq: Any) -> None:
    check_stragglers(tmp_path, broker=rabbitmq.url)
