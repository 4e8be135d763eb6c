"""Opens a ledger, and makes records for it."""

from pathlib import Path
from typing import Any

import numpy as np

from fluffle.aggregator.coordinator.effects import MakeVersion, UpdateRecord
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.schemas import Experiment


def state(value: float) -> dict[str, Any]:
    return {"model/trainable/0": np.full(4, value, np.float32)}


def update_record(turn: int, base_version: int = 0, staleness: int = 0) -> UpdateRecord:
    client = str(turn % 10)
    return UpdateRecord(
        update_id=f"run:{turn}:{client}",
        client=client,
        turn=turn,
        base_version=base_version,
        staleness=staleness,
        examples=10,
        worker="w",
    )


def opened(folder: Path, experiment: Experiment | None = None) -> Ledger:
    ledger = Ledger(folder)
    ledger.open_run(experiment or Experiment(), "run", 1000)
    ledger.lead()
    return ledger


def made(version: int, *records: UpdateRecord, turn: int = 0) -> MakeVersion:
    return MakeVersion(version, state(version), "quorum" if version else "initial", records, turn)
