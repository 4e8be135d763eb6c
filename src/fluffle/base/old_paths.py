"""Lets programs and pickles import modules by the paths of earlier releases, with a warning.

The old path gives the same module object as the new one, so no class exists twice.
"""

from __future__ import annotations

import importlib
import sys
import warnings
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

#: Old and new paths below ``fluffle``.
MOVED = {
    "aggregator.ledger.absent_clients": "aggregator.ledger.facts.absent_clients",
    "aggregator.ledger.client_rows": "aggregator.ledger.facts.client_rows",
    "aggregator.ledger.decline": "aggregator.ledger.facts.decline",
    "aggregator.ledger.distributed": "aggregator.ledger.facts.distributed",
    "aggregator.ledger.failed_clients": "aggregator.ledger.facts.failed_clients",
    "aggregator.ledger.far_sites": "aggregator.ledger.facts.far_sites",
    "aggregator.ledger.history": "aggregator.ledger.facts.history",
    "aggregator.ledger.personal": "aggregator.ledger.facts.personal",
    "aggregator.ledger.privacy": "aggregator.ledger.facts.privacy",
    "aggregator.ledger.sites": "aggregator.ledger.facts.sites",
    "aggregator.ledger.sums": "aggregator.ledger.facts.sums",
    "aggregator.strategies.trail": "aggregator.strategies.trajectory",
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
    "broker.rabbitmq.pika_limits": "broker.rabbitmq.internals",
    "device_files": "config.device_files",
    "display": "monitor.display",
    "engine": "runner.choose_engine",
    "experiment_file": "config.experiment_file",
    "export": "results.export",
    "heatmap": "results.heatmap",
    "history": "tabular.rows",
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
    "schemas.aggregation": "schemas.tables.aggregation",
    "schemas.algorithms": "schemas.tables.algorithms",
    "schemas.data": "schemas.tables.data",
    "schemas.decisions": "schemas.consistency.decisions",
    "schemas.device_tables": "schemas.tables.device_tables",
    "schemas.devices": "schemas.tables.devices",
    "schemas.participation": "schemas.tables.participation",
    "schemas.privacy": "schemas.tables.privacy",
    "schemas.schedules": "schemas.tables.schedules",
    "schemas.secure": "schemas.tables.secure",
    "schemas.steps": "schemas.tables.steps",
    "schemas.stored": "schemas.earlier",
    "schemas.training": "schemas.tables.training",
    "settings": "config.differences",
    "shipped": "config.lookup",
    "signals": "base.signals",
    "simulation.room": "simulation.disk_space",
    "site_folder": "sites.folder",
    "site_keys": "sites.keys",
    "site_service": "sites.service",
    "site_trial": "sites.trial",
    "spelling": "config.spelling",
    "standstill": "monitor.standstill",
    "terminal": "base.terminal",
    "tracking": "monitor.tracking",
    "worker.checks.dry_run": "worker.engines.dry_run",
    "worker.engines.cards": "worker.engines.gpus",
    "worker.engines.room": "worker.engines.capacity",
    "worker.files.dropping": "worker.files.remedies",
    "worker.tasks.accuracy": "worker.tasks.keras.accuracy",
    "worker.tasks.batches": "worker.data.batches",
    "worker.tasks.builtin": "worker.tasks.built_in.keras_tasks",
    "worker.tasks.builtin_torch": "worker.tasks.built_in.torch_tasks",
    "worker.tasks.client_data": "worker.data.client_data",
    "worker.tasks.clone": "worker.tasks.keras.clone",
    "worker.tasks.custom_partition": "worker.data.custom_partition",
    "worker.tasks.declared": "worker.data.declared",
    "worker.tasks.facts": "worker.data.facts",
    "worker.tasks.frames": "worker.data.frames",
    "worker.tasks.from_keras": "worker.tasks.keras.from_keras",
    "worker.tasks.generators": "worker.engines.arrays.generators",
    "worker.tasks.given": "worker.tasks.keras.from_keras",
    "worker.tasks.global_generators": "base.generators",
    "worker.tasks.losses": "worker.tasks.keras.losses",
    "worker.tasks.origins": "worker.data.journal",
    "worker.data.origins": "worker.data.journal",
    "worker.tasks.partitions": "worker.data.partitions",
    "worker.tasks.readings": "worker.data.readings",
    "worker.tasks.shared_model": "worker.engines.arrays.shared_model",
    "worker.tasks.structure": "worker.data.structure",
    "worker.tasks.synthetic": "worker.tasks.built_in.synthetic",
    "worker.tasks.torch_data": "worker.tasks.torch.data",
    "worker.tasks.torch_description": "worker.tasks.torch.description",
    "worker.tasks.torch_mode": "worker.engines.arrays.torch_mode",
    "worker.tasks.torch_networks": "worker.tasks.built_in.torch_networks",
    "worker.tasks.torch_settings": "worker.tasks.torch.settings",
    "worker.tasks.torch_task": "worker.tasks.torch.task",
    "worker.tasks.torch_watch": "worker.engines.arrays.torch_watch",
    "worker.tasks.warn_once": "base.logs",
    "worker.tasks.weighting": "worker.tasks.keras.weighting",
    "worker.training.architecture": "worker.training.keras.architecture",
    "worker.training.building": "worker.training.keras.building",
    "worker.training.keras_optimizers": "worker.training.keras.optimizers",
    "worker.training.keras_trainer": "worker.training.keras.trainer",
    "worker.training.local_state": "worker.training.keras.local_state",
    "worker.training.saving": "worker.training.keras.saving",
    "worker.training.transfer": "worker.training.keras.transfer",
    "worker.training.variables": "worker.training.keras.variables",
    "worker.training.weight_groups": "worker.training.keras.weight_groups",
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
