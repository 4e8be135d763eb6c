"""Makes many runs under the virtual clock with ``fl.sweep``. Other benchmarks use this module."""

import json
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from fluffle import Run

Tables = Mapping[str, Any]


@dataclass(frozen=True)
class Measured:
    """One evaluation of a run."""

    version: int
    #: The number of updates that were counted up to this evaluation, and the bytes of these
    #: updates.
    updates: int
    bytes_up: int
    #: The time of the evaluation in virtual seconds.
    at: float
    accuracy: float
    loss: float


def merged(*documents: Tables) -> dict[str, Any]:
    """Merges several experiments into one. If several experiments set a key, the last one
    counts.
    """
    result: dict[str, Any] = {}
    for document in documents:
        for key, value in document.items():
            known = result.get(key)
            both = isinstance(value, dict) and isinstance(known, dict)
            result[key] = {**known, **value} if both else value
    return result


def sweep(
    jobs: Iterable[tuple[Any, Tables]], processes: int = 0, folder: Path | None = None
) -> Iterator[tuple[Any, list[Measured]]]:
    """Make many runs, given as (key, experiment). Returns the evaluations of each run.

    processes: the number of processes. 0: one process for each core. 1: only this process, which is
    necessary for tasks that no other process can load. folder: keeps the runs, so that none is
    repeated.
    """
    import fluffle as fl

    keys: dict[tuple[str, int], Any] = {}
    seeds: dict[str, list[int]] = {}
    for key, document in jobs:
        own = dict(document["experiment"])
        seed = own.pop("seed")
        setting = json.dumps({**document, "experiment": own}, sort_keys=True)
        seeds.setdefault(setting, []).append(seed)
        keys[setting, seed] = key
    by_seeds: dict[tuple[int, ...], list[str]] = {}
    for setting, of in seeds.items():
        by_seeds.setdefault(tuple(of), []).append(setting)
    with tempfile.TemporaryDirectory() as passing:
        for numbers, settings in by_seeds.items():
            done = fl.sweep(
                *({}, [json.loads(setting) for setting in settings]),
                seeds=numbers,
                jobs=processes or os.cpu_count() or 1,
                slots=1,
                out=folder or passing,
            )
            for failed, why in done.failed.items():
                raise SystemExit(f"{failed}: {why}")
            cells = {cell.folder: cell for cell in done.plan.cells}
            for run in done:
                cell = cells[run.folder.name]
                name = json.dumps(cell.settings, sort_keys=True), cell.seed
                if name in keys:  # leaves out repeated keys, and older runs in the folder
                    yield keys.pop(name), measured(run)


def measured(run: Run) -> list[Measured]:
    """Returns the evaluations of a run, in order."""
    history = run.history
    history["sent"] = history["bytes_up"].cumsum()
    evaluated = history[history["accuracy"].notna()]
    return [
        Measured(int(row.Index), row.updates_total, row.sent, row.time_s, row.accuracy, row.loss)
        for row in evaluated.itertuples()
    ]


def save(figure: Any, path: Path) -> None:
    """Save a Matplotlib figure as SVG. The same figure always gives the same bytes."""
    import matplotlib

    with matplotlib.rc_context({"svg.hashsalt": "fluffle"}):
        figure.savefig(path, metadata={"Date": None})


def reached(run: list[Measured], target: float) -> Measured | None:
    """Returns the first evaluation with at least this accuracy."""
    return next((m for m in run if m.accuracy >= target), None)
