"""Writes two readable files about a run: an experiment file that repeats the run, and the run's
environment.

``experiment.toml`` has every setting, defaults included. ``environment.json`` has the versions
of packages on the machine that led the run, and the place of the data, with a new entry after each
change. Each entry also lists the devices on which workers trained. The ledger records the machine's
``numeric_platform``. ``.inputs.json`` lists the files that no export may replace.
"""

import json
import os
import platform
import sys
import threading
import time
from contextlib import suppress
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import numpy as np

from fluffle.aggregator.ledger.folder_contents import holds_runs
from fluffle.base.durable_files import replace_file
from fluffle.base.input_files import given_inputs, opened_inputs
from fluffle.base.toml_text import to_toml
from fluffle.schemas import Experiment
from fluffle.schemas.tables.device_tables import HARDWARE_COLUMNS, TRACE_COLUMNS, parse_rows

EXPERIMENT = "experiment.toml"
ENVIRONMENT = "environment.json"
_INPUTS = ".inputs.json"
#: The keys of [devices] that name a table's file. Each key has two values: the file in the run
#: folder to which the table is copied, and the table's columns.
TABLES = {
    "trace": ("trace.csv", tuple(TRACE_COLUMNS)),
    "hardware": ("hardware.csv", tuple(HARDWARE_COLUMNS)),
}
FILES = (EXPERIMENT, ENVIRONMENT, *(name for name, _ in TABLES.values()))
#: Packages that can change results.
_PACKAGES = (
    "fluffle",
    "numpy",
    "ml-dtypes",
    "msgpack",
    "pydantic",
    "pika",
    "keras",
    "tensorflow",
    "tensorflow-cpu",
    "jax",
    "torch",
    "scikit-learn",
    "dp-accounting",
)
#: The longest name of a device, and the most devices in one entry. Workers are not trusted.
MAX_DEVICE_NAME = 100
_MAX_DEVICES = 32
_TRAINED_ON = "trained_on"
_WRITING = threading.Lock()


def write_record(folder: Path, experiment: Experiment, data: Path | None = None) -> None:
    """Write two files into a run folder: the experiment, and the versions of the installed
    software. data: the value of ``--data``. Raises: OSError.
    """
    document = experiment.model_dump(mode="json", exclude_none=True)
    devices = document.get("devices") or {}
    for key, (name, columns) in TABLES.items():
        if key in devices:
            rows = [",".join(map(str, row)) for row in parse_rows(devices[key])]
            replace_file(folder / name, "\n".join([",".join(columns), *rows]) + "\n")
            devices[key] = name
    head = (
        "# Every setting of the run in this folder. To repeat the run: fluffle run "
        f"{EXPERIMENT}\n\n"
    )
    replace_file(folder / EXPERIMENT, head + to_toml(document))
    record_inputs(folder)
    now = _environment() | ({"data": str(data)} if data else {})
    with _WRITING:
        known = read_environments(folder)
        last = {k: v for k, v in (known or [{}])[-1].items() if k not in ("since", _TRAINED_ON)}
        if last != now:
            since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            _write_environments(folder, [*known, {"since": since, **now}])


def record_inputs(folder: Path) -> None:
    """Add the files that this process has read to the run's list of them. Each has two paths, so
    that it is found whether the run folder moves alone or with its project. Raises: OSError.
    """
    opened = opened_inputs(lambda file: any(map(holds_runs, file.parents[:3])))
    files = [*given_inputs(), *opened]
    names = {*map(str, files), *(os.path.relpath(file, folder.resolve()) for file in files)}
    known = _input_names(folder)
    if not names <= known:
        replace_file(folder / _INPUTS, json.dumps(sorted(names | known)), durable=False)


def recorded_inputs(folder: Path) -> list[Path]:
    """Returns the paths that ``record_inputs`` has stored."""
    return [folder / name for name in _input_names(folder)]


def _input_names(folder: Path) -> set[str]:
    try:
        return {*map(str, json.loads((folder / _INPUTS).read_bytes()))}
    except OSError, ValueError, TypeError:
        return set()


def record_device(folder: Path, device: str) -> None:
    """Add a device on which a worker trains to the newest entry, unless the entry has it."""
    with _WRITING, suppress(OSError):  # the ledger reports a full disk
        known = read_environments(folder)
        devices = _devices_in(known[-1:])
        if known and device not in devices and len(devices) < _MAX_DEVICES:
            known[-1][_TRAINED_ON] = sorted([*devices, device])
            _write_environments(folder, known)


def training_devices(folder: Path) -> list[str]:
    """Returns the devices that the run's workers have named, such as "CPU"."""
    return _devices_in(read_environments(folder))


def _devices_in(entries: list[dict[str, Any]]) -> list[str]:
    lists = [entry.get(_TRAINED_ON) for entry in entries]
    return sorted({str(name) for names in lists if isinstance(names, list) for name in names})


def _write_environments(folder: Path, entries: list[dict[str, Any]]) -> None:
    replace_file(folder / ENVIRONMENT, json.dumps(entries, indent=1) + "\n")


def read_environments(folder: Path) -> list[dict[str, Any]]:
    """Returns the software versions of each aggregator that has led the run, the newest last.
    The list is empty if no versions were recorded.
    """
    try:
        found = json.loads((folder / ENVIRONMENT).read_text(encoding="utf-8"))
    except OSError, ValueError:
        return []
    return found if isinstance(found, list) and all(isinstance(e, dict) for e in found) else []


def first_start(folder: Path) -> str | None:
    """Returns when the run was first started, in ISO 8601; None if this was not recorded."""
    since = (read_environments(folder) or [{}])[0].get("since")
    return since if isinstance(since, str) else None


def data_of(folder: Path) -> Path | None:
    """Returns the ``--data`` with which the run was last started; None if there was none."""
    place = (read_environments(folder) or [{}])[-1].get("data")
    return Path(place) if isinstance(place, str) else None


def numeric_platform() -> str:
    """Returns the system, the processor family, NumPy's version, and the vector instructions that
    NumPy uses. If any of these differ, the same updates may make a version with slightly different
    bytes, because numbers may be rounded differently.
    """
    config: dict[str, Any] = np.show_config(mode="dicts")  # type: ignore[assignment]
    found = config.get("SIMD Extensions", {}).get("found", [])
    vectors = f" ({', '.join(found)})" if found else ""
    return f"{platform.system()} {platform.machine()}, NumPy {np.__version__}{vectors}"


@cache
def _environment() -> dict[str, Any]:
    packages = {}
    for name in _PACKAGES:
        with suppress(PackageNotFoundError):
            packages[name] = version(name)
    return {
        "python": platform.python_version(),
        "platform": platform.platform(),
        "cores": os.cpu_count(),
        "byte_order": sys.byteorder,
        "packages": packages,
    }
