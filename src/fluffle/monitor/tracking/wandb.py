"""Weights & Biases: an offline run in a folder. Fluffle itself sends nothing. The command ``wandb
sync`` sends the data.

An offline run cannot be read back, so ``<run id>.json`` beside it stores the last step of every
tag. A resumed run adds another offline run with the same id.
"""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Any

os.environ["WANDB_ERROR_REPORTING"] = "false"  # by default, errors and usage data are sent

import wandb

from fluffle.base.durable_files import replace_file
from fluffle.monitor.tracking.tracker import Point, RunMetadata, scalars

#: The horizontal axis of all curves.
STEP = "version"


class WandB:
    """Writes the run's metrics for Weights & Biases into ``folder/wandb/offline-run-…``. The
    command ``wandb sync`` sends this folder.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._last: dict[str, int] = {}

    def open(self, about: RunMetadata) -> dict[str, int]:
        """Begin an offline run of Weights & Biases with this run's id. Points that an earlier
        start of the run has written are not written again.
        """
        self._folder.mkdir(parents=True, exist_ok=True)
        self._steps = self._folder / f"{about.run_id}.json"
        with suppress(OSError, ValueError):
            self._last = json.loads(self._steps.read_text(encoding="utf-8"))
        self._run: Any = wandb.init(
            id=about.run_id,
            name=about.name,
            dir=str(self._folder),
            project=about.experiment.experiment.safe_name,
            config=scalars(about.experiment),
            mode="offline",
            # No code, machine data or output: the run folder has them.
            settings=wandb.Settings(
                silent=True,
                console="off",
                disable_git=True,
                disable_code=True,
                x_disable_stats=True,
                x_disable_meta=True,
                x_save_requirements=False,
            ),
        )
        self._run.define_metric(STEP, hidden=True)
        self._run.define_metric("*", step_metric=STEP)
        return dict(self._last)

    def write(self, points: Sequence[Point]) -> None:
        """Write a row for each version. If an evaluation arrives later, write another row."""
        for step, row in groupby(points, key=lambda point: point.step):
            self._run.log({STEP: step, **{point.tag: point.value for point in row}})
        self._last |= {point.tag: point.step for point in points}
        replace_file(self._steps, json.dumps(self._last), durable=False)

    def close(self, status: str) -> None:
        """End the offline run with this status."""
        self._run.summary["status"] = "stopped" if status == "running" else status
        self._run.finish(exit_code=0 if status in ("finished", "running") else 1)
