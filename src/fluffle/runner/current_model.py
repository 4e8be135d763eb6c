"""Keeps the present model of an endless run in the folder ``current`` of its run folder.

The centre has no data, so the sites judge for it: it takes the version that most of them use. The
folder always has ``model.npz`` and ``version.json``. If this machine can build the task's model,
it also has the framework's file.
"""

import json
import logging
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from statistics import median_low
from tempfile import TemporaryDirectory

import numpy as np

from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.service import AggregatorService
from fluffle.base.errors import UserError
from fluffle.base.linked_folder import replacing_folder
from fluffle.base.logs import WarnOnce
from fluffle.base.memory import memory
from fluffle.runner.child_process import LEAST_BYTES, Answer, call_in_subprocess
from fluffle.schemas import Experiment
from fluffle.worker.tasks.named_arrays import write_npz

_warn = WarnOnce(logging.getLogger(__name__))

CURRENT = "current"
_FACTS = "version.json"
#: While the run learns, following takes at most this share of the time.
_SHARE = 0.2
_EVERY_S = 2.0


@contextmanager
def following(service: AggregatorService, code: Path) -> Iterator[None]:
    """Inside this context, the folder follows the run while this aggregator leads it."""
    done = threading.Event()

    def follow() -> None:
        due, has_failed = 0.0, False
        while not done.wait(_EVERY_S):
            started, coordinator = time.monotonic(), service.coordinator
            if coordinator is None:
                continue
            if started >= due or (coordinator.rest.since is not None and not has_failed):
                try:
                    update_current(service.folder, service.experiment, code)
                    has_failed = False
                except (UserError, OSError) as error:
                    _warn(f"{service.folder / CURRENT} was not replaced: {error}")
                    has_failed = True
                due = started + (time.monotonic() - started) / _SHARE

    thread = threading.Thread(target=follow, name="current model", daemon=True)
    if service.experiment.experiment.is_endless:
        thread.start()
    try:
        yield
    finally:
        done.set()
        if thread.is_alive():
            thread.join()


def update_current(folder: Path, experiment: Experiment, code: Path) -> None:
    """Replace the folder if the sites use another version. Raises: UserError, OSError."""
    stored = {}
    with suppress(OSError, ValueError):
        stored = json.loads((folder / CURRENT / _FACTS).read_bytes())
    if _version_in_use(folder) in (None, stored.get("version")):
        return
    with TemporaryDirectory() as files:
        words = (str(folder), files, "model" if memory()[1] >= LEAST_BYTES else "arrays")
        facts, _ = call_in_subprocess(_export, experiment, code, *words)
        if not facts:
            return  # the run has moved on meanwhile
        trouble = facts.pop("trouble")
        if stored.get("file") not in (None, "model.npz", facts["file"]):
            raise UserError(trouble)  # a program would miss its file
        if trouble:
            _warn(f"{folder / CURRENT} has only the model's arrays, in model.npz: {trouble}")
        with replacing_folder(folder / CURRENT) as new:
            shutil.copytree(files, new, dirs_exist_ok=True, copy_function=shutil.copyfile)
            new.chmod(new.parent.stat().st_mode)  # a temporary folder is private
            facts["stored_at"] = datetime.now(UTC).isoformat(timespec="seconds")
            (new / _FACTS).write_text(json.dumps(facts, indent=1) + "\n", encoding="utf-8")


def _version_in_use(folder: Path) -> int | None:
    """Returns None for version 0 unless the run is held, and if the weights were deleted."""
    with open_ledger(folder) as ledger:
        if ledger.experiment.experiment.hold and ledger.latest_version() >= 0:
            return ledger.latest_version()
        version = median_low(ledger.versions_in_use() or [0])
        is_there = version and (ledger.store.folder / ledger.file_of(version)).exists()
        return version if is_there else None


def _drop_groups(file: Path) -> None:
    """Name the arrays as a site does. Only numbered ones need their group, as in trainable/0."""
    with np.load(file) as stored:
        own = {name.partition("/")[2]: stored[name] for name in stored}
        has_names = len(own) == len(stored) and not any(map(str.isdecimal, own))
    if has_names:
        write_npz(own, file)


def _export(experiment: Experiment, run: str, files: str, wanted: str) -> Answer:
    from fluffle.results.export import export, usual_format
    from fluffle.results.model_loading import SourcePaths

    folder = Path(run)
    # The framework's import takes so long that the run may delete a version that was chosen before.
    kind = usual_format(folder, SourcePaths()) if wanted == "model" else "npz"
    if (version := _version_in_use(folder)) is None:
        return {}, {}
    file, trouble = "model.npz", "" if wanted == "model" else "too little memory is free"
    try:
        export(folder, "npz", str(version), Path(files, file))
        _drop_groups(Path(files, file))
        if kind != "npz":
            file = export(folder, kind, str(version), Path(files, f"model.{kind}")).name
    except UserError as error:
        if _version_in_use(folder) != version:
            return {}, {}
        if not Path(files, file).exists():
            raise
        trouble = str(error)
    with open_ledger(folder) as ledger:
        facts = {"run_id": ledger.meta["run_id"], "version": version, "file": file}
        return facts | {"metrics": ledger.newest_evaluation(version)[0], "trouble": trouble}, {}
