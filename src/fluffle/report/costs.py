"""Costs of a run: worker-hours, their price, and all costs up to the target accuracy."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fluffle.report.run_data import Floats, RunData


@dataclass(frozen=True)
class Costs:
    """Everything that a run has cost up to a version."""

    updates: int
    time_s: float
    bytes: int
    worker_hours: float
    #: None if the experiment has no price.
    cost: float | None


def worker_hours(run: RunData, until_s: Floats) -> Floats:
    """Returns the total hours of all workers until these times (seconds since the start).

    Under the virtual clock, each client in training has its own worker, so there are
    ``concurrency`` workers. Under the real clock, the time of a worker counts from its first turn
    to the version that contains its last update.
    """
    if run.virtual:
        return np.asarray(until_s * run.experiment.concurrency / 3600, float)
    counted = run.updates.version > 0
    workers = run.updates.worker[counted]
    sent_s = run.versions.made_s[run.updates.version[counted]]
    began_s = np.maximum(0.0, sent_s - run.updates.response_s[counted])
    total = np.zeros(np.shape(until_s))
    for worker in np.unique(workers):
        first = began_s[workers == worker].min()
        last = sent_s[workers == worker].max()
        total += np.clip(until_s, first, last) - first
    return total / 3600


def cost_at_version(run: RunData, version: int) -> Costs:
    """Returns what the run had cost when this version was made. Version -1 is the last one."""
    made_s = run.versions.made_s[version]
    hours = float(worker_hours(run, np.array([made_s]))[0])
    table = run.experiment.cost
    return Costs(
        updates=int(run.versions.updates[version]),
        time_s=float(made_s),
        bytes=int(run.versions.bytes[version]),
        worker_hours=hours,
        cost=None if table is None else hours * table.price_per_worker_hour,
    )


def version_at_target(run: RunData, target: float) -> int | None:
    """Returns the first evaluated version with at least this accuracy; None if there is none."""
    return run.result.reached(target)


def target_of(runs: list[RunData]) -> float | None:
    """Returns the target accuracy of the first run that has a target; None if no run has one."""
    targets = (run.experiment.experiment.target_accuracy for run in runs)
    return next((target for target in targets if target is not None), None)


def common_currency(runs: list[RunData]) -> str | None:
    """Returns the currency of the runs' prices; None if a price is missing or currencies differ."""
    currencies = {run.experiment.cost.currency if run.experiment.cost else None for run in runs}
    return currencies.pop() if len(currencies) == 1 else None
