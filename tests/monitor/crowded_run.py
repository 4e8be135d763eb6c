"""Writes the folder of a run with many workers and clients."""

from pathlib import Path

from fluffle.aggregator.coordinator.effects import MakeVersion, UpdateRecord
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.schemas import Evaluation, Experiment
from tests.runs import RUN

MARKUP = "<img src=x onerror=alert(1)>"


def write_crowd(folder: Path, clients: int = 1000, versions: int = 500, name: str = "w") -> Path:
    """A run with as many workers as clients, evaluated often, with every kind of rejection."""
    ledger = Ledger(folder, durable=False)
    experiment = {"task": {"clients": clients}, "experiment": {"versions": versions + 1}}
    ledger.open_run(Experiment.model_validate(experiment), "run", 1, "real")
    ledger.lead()
    for version in range(versions):
        folds = [
            UpdateRecord.model_construct(  # with names that no message could have
                **{"update_id": f"run:{turn}", "client": str(turn % clients), "turn": turn + 1},
                **{"base_version": 0, "staleness": version, "examples": 10, "slot_s": 1.0},
                worker=f"{name * 200}{turn % clients}",
            )
            for turn in range(2 * version, 2 * version + 2)
        ]
        made = MakeVersion(version, {}, "quorum", folds if version else [], 9)
        ledger.make_version(made, {fold.update_id: 1 for fold in folds}, float(version), keep=1)
        measured = {f"metric {i}": float(i) for i in range(20)} | {"loss": float("nan")}
        measured["accuracy"] = version / versions
        told = Evaluation.model_construct(
            run=RUN, version=version, worker="e", metrics=measured, examples=9, seconds=0.0
        )
        ledger.record_evaluation(told, float(version))
    for number in range(50):
        ledger.record_rejection(f"sha{number}", "", f"reason {number} " + "x" * 1000)
    ledger.close()
    return folder
