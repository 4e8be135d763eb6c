"""Finds what the live page can show: runs in folders, and federations on a broker."""

from __future__ import annotations

import os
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
_BRIEF = ("label", "status", "version", "of_versions")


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

        ``run`` is the run with this label; without a label, the newest run. It is None if there is
        no such run. ``others`` has the curves of the runs with these labels. ``unreadable``
        has the label and the reason for each run that cannot be read now.
        """
        with self._lock:
            is_unknown = label is not None and label not in self._readings
            if is_unknown or time.monotonic() - self._looked >= _FRESH_S:
                self._find(label)
                looks = [run for one in self._readings.values() if (run := one.look()) is not None]
                looks.sort(key=lambda run: (-run["run_started"], run["label"]))
                self._list = [{k: run[k] for k in _BRIEF} for run in looks]
                self._looked = time.monotonic()
            found = {one.label: one.look for one in self._federations}
            federations = [look() for look in found.values()]
            choice = [*self._list, *({k: one[k] for k in _BRIEF} for one in federations)]
            found |= {one["label"]: self._readings[one["label"]].look for one in self._list}
            wanted = label or next((one["label"] for one in choice), "")
            run = found[wanted]() if wanted in found else None
            # If a federation works on this run, its broker's state is shown with the run.
            for one in federations:
                if run is not None and "broker" not in run and one["run_id"] == run["run_id"]:
                    run |= {"broker": one["broker"], "depths": one["depths"]}
            compared = [look() for name, look in found.items() if name in others]
            curves = [_curves(one) for one in compared if one is not None]
            folders = [_text(folder.absolute()) for folder in self._folders]
            unreadable = [
                [k, one.unreadable] for k, one in self._readings.items() if one.unreadable
            ]
            return {
                "runs": choice,
                "run": run,
                "others": curves,
                "folders": folders,
                "unreadable": unreadable,
            }

    def _find(self, chosen: str | None) -> None:
        found = {
            self._label(watched, folder): (changed_at, folder)
            for watched in self._folders
            for changed_at, folder in _run_folders(watched)
        }
        newest = sorted(found, key=lambda label: (label != chosen, -found[label][0]))[:MAX_RUNS]
        self._readings = {
            label: self._readings.get(label) or RunReading(found[label][1], label)
            for label in newest
        }

    def _label(self, watched: Path, folder: Path) -> str:
        """Returns a run's name on the page, which does not depend on the other runs."""
        if len(self._folders) > 1:
            return _text(folder if folder.name else folder.resolve())
        return _text(folder.resolve().name if folder == watched else folder.relative_to(watched))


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


def _text(path: Path | str) -> str:
    """A folder's name may contain bytes that are not valid text."""
    return os.fsencode(path).decode("utf-8", "backslashreplace")
