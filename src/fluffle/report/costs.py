"""Costs of a run: worker-hours, their price, and all costs up to the target accuracy."""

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


def worker_hours(run: RunData, versions: slice | list[int] = slice(None)) -> Floats:
    """Returns the total hours of all workers until each of these versions was made.

    Under the virtual clock, each client in training has its own worker, so there are
    ``concurrency`` workers. Under the real clock, these are the hours that machines were held.
    """
    if run.virtual:
        return run.versions.made_s[versions] * run.experiment.concurrency / 3600
    made_at = run.versions.made_at[versions]
    total = np.zeros(made_at.shape)
    for machine in run.machines:
        for began_at, ended_at in machine.held:
            total += np.clip(made_at, began_at, ended_at) - began_at
    return total / 3600


def total_hours(run: RunData) -> float:
    """Returns the hours of all workers, also those after the last version."""
    if run.virtual:
        return float(worker_hours(run, [-1])[0])
    return sum(machine.hours for machine in run.machines)


def cost_of(run: RunData, hours: float) -> float | None:
    """Returns the price of these worker-hours; None if the experiment has no price."""
    table = run.experiment.cost
    return None if table is None else hours * table.price_per_worker_hour


def cost_at_version(run: RunData, version: int) -> Costs:
    """Returns what the run had cost when this version was made. Version -1 is the last one."""
    made_s = run.versions.made_s[version]
    hours = float(worker_hours(run, [version])[0])
    return Costs(
        updates=int(run.versions.updates[version]),
        time_s=float(made_s),
        bytes=int(run.versions.bytes[version]),
        worker_hours=hours,
        cost=cost_of(run, hours),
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
