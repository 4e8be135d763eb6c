"""What the user asks for with ``fluffle flower``, and who must aggregate for it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from fluffle.config.differences import flatten_table
from fluffle.config.experiment_file import apply_settings
from fluffle.flower.apps import FlowerApp, table_at
from fluffle.flower.nodes import Nodes
from fluffle.runner.placement import Placement
from fluffle.schemas import UserError
from fluffle.schemas.settings import ExperimentTable

#: Beginnings of keys. The first one that fits says whether a key "works" with the app's own
#: aggregation, is "idle" because the app's code decides, or needs "ours".
_KEYS = {
    "experiment.name": "works",
    "experiment.seed": "works",
    "experiment.versions": "works",
    "task.clients": "works",
    "training.engine": "works",
    "aggregation.keep_versions": "works",
    "participation.only_available": "works",
    "participation.pause_s": "works",
    "cost.": "works",
    "devices.byzantine": "ours",
    "devices.straggler": "idle",
    "devices.": "works",
    "evaluation.every_updates": "ours",
    "evaluation.": "idle",
    "partition.": "idle",
    "task.": "idle",
    "training.": "idle",
    "": "ours",
}


@dataclass(frozen=True)
class RunOptions:
    """An app with the options of the command."""

    app: FlowerApp
    run_config: Mapping[str, Any]
    #: One configuration for all nodes, or one for each node, or none.
    node_configs: Sequence[Mapping[str, Any]] = ()
    #: ``KEY=VALUE``, as for ``--set``, and the variables that may set keys, too.
    settings: Sequence[str] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    out: Path | None = None
    clock: str = "real"
    placement: Placement = Placement(slots=1)  # noqa: RUF009 frozen
    accept_changes: bool = False
    progress: bool = True

    def with_settings(self, document: dict[str, Any]) -> dict[str, Any]:
        """Returns these tables with the user's settings."""
        return apply_settings(document, self.settings, self.environment)

    @cached_property
    def asked(self) -> Mapping[str, Any]:
        """The user's settings as tables, which are not validated yet."""
        return self.with_settings({})

    def keys_that_are(self, meaning: str) -> list[str]:
        """Returns the user's keys with this meaning in ``_KEYS``."""
        keys = [
            key
            for key, value in flatten_table(self.asked)
            if (key, value) != ("devices.stragglers", 0)
        ]
        return [
            key
            for key in keys
            if meaning == next(of for start, of in _KEYS.items() if key.startswith(start))
        ]

    def number(self, table: str, key: str) -> int | None:
        """Returns the number that the user has set for a key, if it is a possible one."""
        value = table_at(self.asked, table).get(key)
        return value if isinstance(value, int) and 0 <= value < 2**32 else None

    @cached_property
    def nodes(self) -> Nodes:
        """The run's nodes."""
        own = len(self.node_configs) if len(self.node_configs) > 1 else None
        count = self.number("task", "clients") or own or self.app.supernodes
        if own not in (None, count):
            raise UserError(
                f"The run has {count} nodes, but --node-config is given {own} times. Give it once "
                "for all nodes, or once for each node."
            )
        seed = self.number("experiment", "seed")
        return Nodes(
            self.app.folder,
            self.app.clientapp,
            count,
            self.run_config,
            self.node_configs,
            seed=ExperimentTable.model_fields["seed"].default if seed is None else seed,
            noise_repeats=self.clock == "virtual",
        )
