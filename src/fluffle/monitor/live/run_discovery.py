"""Finds what the live page can show: runs in folders, and federations on a broker."""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fluffle.aggregator.ledger.reader import LEDGER
from fluffle.monitor.live.run_snapshot import RunReading

if TYPE_CHECKING:
    from fluffle.monitor.live.broker_reader import BrokerReader

#: The maximum number of runs in the list. The runs that changed last come first.
MAX_RUNS = 100
#: The folders are searched again only after this time, in seconds.
_FRESH_S = 0.5
#: The fields of a run in the list.
_BRIEF = ("label", "name", "status", "version", "of_versions")


class RunDiscovery:
    """Finds run folders, also in folders that contain runs (a sweep, or ``runs/``). Thread-safe."""

    def __init__(self, folders: Sequence[Path], federations: Sequence[BrokerReader] = ()) -> None:
        """federations: the page also shows these federations, which are on a broker."""
        self._folders = list(folders)
        self._federations = list(federations)
        self._readings: dict[str, RunReading] = {}
        self._lock = threading.Lock()
        self._looked = -_FRESH_S
        self._list: list[dict[str, Any]] = []

    def state(self, label: str | None, others: Collection[str] = ()) -> dict[str, Any]:
        """Returns the state for the page. ``runs`` is the list of all runs, newest first. ``run``
        is the full state of one run.

        ``run`` is the run with this label, or the newest run, or None if there is no run.
        ``others`` has the curves of the runs with these labels.
        """
        with self._lock:
            if time.monotonic() - self._looked >= _FRESH_S:
                self._find()
                looks = [run for one in self._readings.values() if (run := one.look()) is not None]
                looks.sort(key=lambda run: -run["run_started"])
                self._list = [{k: run[k] for k in _BRIEF} for run in looks]
                self._looked = time.monotonic()
            found = {one.label: one.look for one in self._federations}
            federations = [look() for look in found.values()]
            choice = [*self._list, *({k: one[k] for k in _BRIEF} for one in federations)]
            found |= {one["label"]: self._readings[one["label"]].look for one in self._list}
            wanted = label if label in found else next((one["label"] for one in choice), None)
            run = found[wanted]() if wanted is not None else None
            # If a federation works on this run, its broker's state is shown with the run.
            for one in federations:
                if run is not None and "broker" not in run and one["run_id"] == run["run_id"]:
                    run |= {"broker": one["broker"], "depths": one["depths"]}
            compared = [look() for name, look in found.items() if name in others]
            curves = [_curves(one) for one in compared if one is not None]
            return {"runs": choice, "run": run, "others": curves}

    def _find(self) -> None:
        found = [place for folder in self._folders for place in _run_folders(folder)]
        newest = sorted(found, key=lambda one: -one[0])[:MAX_RUNS]
        labels = _labels([folder for _, folder in newest])
        self._readings = {
            label: self._readings.get(label) or RunReading(folder, label)
            for label, (_, folder) in zip(labels, newest, strict=True)
        }


def _curves(run: dict[str, Any]) -> dict[str, Any]:
    return {"label": run["label"], "virtual": bool(run.get("virtual")), "curves": run["curves"]}


def _run_folders(folder: Path) -> list[tuple[float, Path]]:
    """Returns a list of pairs: the time of a run's last change, and the run's folder. If this
    folder is not a run, the list has all runs one or two levels below.
    """
    patterns = [LEDGER] if (folder / LEDGER).is_file() else [f"*/{LEDGER}", f"*/*/{LEDGER}"]
    found = []
    for file in (file for pattern in patterns for file in folder.glob(pattern)):
        with suppress(OSError):  # it was deleted meanwhile
            found.append((file.parent.stat().st_ctime, file.parent))
    return found


def _labels(folders: Sequence[Path]) -> list[str]:
    """Returns the folders' names, with parent folders if the names alone are not unique."""
    names = [folder.resolve().name for folder in folders]
    if len(set(names)) == len(names):
        return names
    return [str(Path(*folder.resolve().parts[-3:])) for folder in folders]
