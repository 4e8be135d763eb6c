"""Lets programs and pickles import modules by the paths of release 0.2.0, with a warning.

The old path gives the same module object as the new one, so no class exists twice.
"""

from __future__ import annotations

import importlib
import sys
import warnings
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

#: Old and new paths below ``fluffle``. Of the rooms' modules, only those that define a public name
#: are listed.
MOVED = {
    "apart": "runner.child_process",
    "api.halving": "sweeps.halving",
    "api.pictures": "results.pictures",
    "api.plans": "sweeps.plan",
    "api.printed": "results.paper_tables",
    "api.random_search": "sweeps.random_search",
    "api.results": "sweeps.results",
    "api.runs": "results.run",
    "api.sources": "config.sources",
    "api.standings": "sweeps.standings",
    "api.start": "api",
    "api.sweep_display": "sweeps.display",
    "api.sweeping": "sweeps.jobs",
    "api.sweeps": "sweeps.sweep",
    "api.tables": "results.frames",
    "backup": "results.backup",
    "device_files": "config.device_files",
    "display": "monitor.display",
    "engine": "runner.choose_engine",
    "experiment_file": "config.experiment_file",
    "export": "results.export",
    "heatmap": "results.heatmap",
    "history": "base.rows",
    "initial": "runner.initial_weights",
    "invocation": "base.invocation",
    "launch": "runner.launch",
    "live": "monitor.live",
    "logs": "base.logs",
    "memory": "runner.peak_memory",
    "metrics": "monitor.metrics",
    "notebook_display": "monitor.notebook_display",
    "outputs": "base.outputs",
    "placement": "runner.placement",
    "plugins.errors": "base.errors",
    "probes": "monitor.probes",
    "reference": "config.keys",
    "report": "results.report",
    "run_folders": "results.run_folders",
    "running": "runner.services",
    "settings": "config.differences",
    "shipped": "config.lookup",
    "signals": "base.signals",
    "site_folder": "sites.folder",
    "site_keys": "sites.keys",
    "site_service": "sites.service",
    "site_trial": "sites.trial",
    "spelling": "config.spelling",
    "standstill": "monitor.standstill",
    "terminal": "base.terminal",
    "tracking": "monitor.tracking",
    "worker.tasks.given": "worker.tasks.from_keras",
    "worker_group": "runner.workers",
}


def new_path(name: str) -> str | None:
    """Returns the present path of a module that has moved, alone or with its package."""
    for old, new in MOVED.items():
        prefix = f"fluffle.{old}"
        if name == prefix or name.startswith(f"{prefix}."):
            return f"fluffle.{new}{name.removeprefix(prefix)}"
    return None


class _Importer:
    """The finder and the loader for old paths."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith("fluffle.") or new_path(name) is None:
            return None
        return ModuleSpec(name, self)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        new = new_path(old)
        assert new is not None
        # An import returns what is in sys.modules after this method.
        sys.modules[old] = importlib.import_module(new)
        # Python hides a DeprecationWarning that a task's file causes.
        warnings.warn(f"{old} has moved: import {new}", FutureWarning, stacklevel=2)


def install() -> None:
    """Accept old paths. The importer comes first, because Python's own finder would load the
    modules of a moved package a second time.
    """
    sys.meta_path.insert(0, _Importer())
