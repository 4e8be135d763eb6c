"""Simulations that stop and continue, with a task whose result depends on everything."""

from contextlib import closing
from pathlib import Path
from typing import Any

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.run_context import RunContext
from fluffle.schemas import Experiment
from fluffle.simulation.resuming import resumption_of
from fluffle.simulation.virtual_run import VirtualRun
from fluffle.worker.services.client_state_store import ClientStates

#: Client 3 always fails. The task writes down every training. At the trainings that the file
#: ``signals`` lists, it sends a signal to its own process.
TASK = """
import os
from pathlib import Path

import numpy as np
from fluffle import ArrayTask
from fluffle.aggregator.strategies.extras import Order

HERE = Path(__file__).parent

class Walk(ArrayTask):
    def weights(self):
        return {"w": np.zeros((3, 4), np.float32)}

    def client_indices(self, client):
        return np.arange(10 + int(client))

    def train(self, weights, client, rng, state):
        with open(HERE / "trained", "ab") as file:
            file.write(b".")
            number = file.tell()
        if (HERE / "signals" / str(number)).exists():
            os.kill(os.getpid(), int((HERE / "signals" / str(number)).read_text()))
        if client == "3":
            raise ValueError("no data")
        pace = (state or {}).get("pace", 0.0) / 2 + rng.normal(int(client) / 20, 0.1, (3, 4))
        weights["w"] += (pace - weights["w"] / 4).astype(np.float32)
        kept = {"pace": pace} if self.training.keep_state else {}
        return weights, 10 + int(client), {"loss": float(np.square(pace).sum())}, kept

    def evaluate(self, weights, state_of):
        paces = [(state_of(str(client)) or {}).get("pace", 0.0) for client in range(3)]
        loss = float(np.square(weights["w"] - 3).mean())
        return {"loss": loss, "accuracy": 1 / (1 + loss), "pace": float(sum(map(np.sum, paces)))}

class Own:
    '''A strategy that gives clients their own weights, and lets some of them wait.'''

    sends = "delta"

    def init(self, weights):
        return {"model/trainable/w": weights["trainable/w"], "server/seen": np.zeros(16)}

    def for_client(self, state, client):
        if state["server/seen"][int(client)] > state["server/seen"].mean() + 0.5:
            return None
        return Order(weights={"trainable/w": state["model/trainable/w"] + np.float32(int(client))})

    def accept(self, state, update, staleness):
        state["server/seen"][int(update.client)] += 1
        state["buffer/sum"] = state.get("buffer/sum", 0) + update.tensors["trainable/w"]
        return state

    def step(self, state):
        change = state.pop("buffer/sum") / 3
        return state | {"model/trainable/w": state["model/trainable/w"] + change}
"""

#: Slow clients, and lost turns.
DEVICES = {
    **{"dropout": 0.2, "delay": "half_normal", "delay_s": 4.0, "seconds_per_example": 0.01},
    **{"latency_s": 0.2, "upload_bytes_per_s": 100.0},
}
TABLES: dict[str, Any] = {
    "experiment": {"versions": 12},
    "task": {"name": "walk.py:Walk", "clients": 16},
    "training": {"keep_state": True},
    "participation": {"concurrency": 6},
    "aggregation": {"strategy": "fedbuff", "quorum": 3},
    "evaluation": {"every_updates": 5},
    "devices": DEVICES,
}


def experiment(**tables: Any) -> Experiment:
    """``TABLES`` with further keys. None removes a key or a table."""
    merged = dict(TABLES)
    for name, table in tables.items():
        if isinstance(table, dict):
            table = {k: v for k, v in (merged.get(name, {}) | table).items() if v is not None}
        merged[name] = table
    return Experiment.model_validate({k: v for k, v in merged.items() if v is not None})


class Crash(Exception):
    """Ends a run without a checkpoint."""


class Interrupted(VirtualRun):
    """Stops, or crashes, after a number of events."""

    events: float = float("inf")
    crashes = False

    def _advance(self) -> bool:
        self.events -= 1
        if self.events < 0 and self.crashes:
            raise Crash
        if self.events <= 0 and not self.crashes:
            self.stop()
        return super()._advance()


def start(
    given: Experiment, folder: Path, events: float = float("inf"), crashes: bool = False, **how: Any
) -> Interrupted:
    """Begin or continue a run beside the task's file. Most states do not fit into memory."""
    resumption = resumption_of(
        RunContext(given, folder, code=folder.parent, clock="virtual", run_id="experiment-1")
    )
    resumption.prepare()
    states = ClientStates(folder / "clients", memory_bytes=2000)
    how = {"slots": 2, "states": states, "checkpoint": resumption.checkpoint} | how
    virtual = Interrupted(resumption.run, **how)
    virtual.events = events
    virtual.crashes = crashes
    return virtual


def trained(folder: Path) -> int:
    """How many trainings the task in this folder has begun since it was asked last."""
    path = folder / "trained"
    count = path.stat().st_size if path.exists() else 0
    path.unlink(missing_ok=True)
    return count


def record(folder: Path) -> list[Any]:
    """All that a run folder knows of what happened when, except ids and real times."""
    with closing(LedgerReader(folder)) as ledger:
        return [
            ledger.query("SELECT version, closed_by, weights_sha256, elapsed_s FROM versions"),
            ledger.query(
                "SELECT client, turn, base_version, staleness, examples, train_s, slot_s, metrics,"
                " version, disposition, norms, bytes_up, bytes_down FROM updates ORDER BY rowid"
            ),
            ledger.query("SELECT version, metrics, elapsed_s FROM evaluations ORDER BY version"),
            ledger.query("SELECT reason, SUM(times) FROM rejections GROUP BY reason"),
            ledger.query("SELECT client, reason, times FROM failures ORDER BY rowid"),
            ledger.query("SELECT client FROM dropouts ORDER BY rowid"),
            ledger.query("SELECT * FROM traffic ORDER BY version, disposition"),
            ledger.query("SELECT * FROM heard"),
            [ledger.meta[key] for key in ("status", "detail", "elapsed_s")],
            (folder / "events.jsonl").read_text(),
        ]
