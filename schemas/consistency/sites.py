"""The settings of a simulation that sites cannot have (docs/studies.md)."""

import re

from fluffle.schemas.consistency.selection_and_trigger import UNIFORM
from fluffle.schemas.settings import Settings
from fluffle.schemas.table_base import NoEffect
from fluffle.schemas.tables.participation import SITE_NAME


def check_endless(experiment: Settings) -> None:
    """Raises: ValueError if the run has something that cannot go on for ever."""
    if not experiment.experiment.is_endless:
        if experiment.experiment.hold:
            raise ValueError("experiment.hold needs experiment.versions = 'endless'")
        return
    obstacles = {
        "only the data of sites can change: name them in participation.residents, and set "
        "task.clients = 0": experiment.task.clients or not experiment.residents,
        # An epsilon follows from the records of all updates, and an endless run deletes old ones.
        "a privacy budget needs an end: remove [privacy], [dp_sgd] and [secure_aggregation]": (
            experiment.may_have_epsilon
        ),
        "the kept updates would fill the disk: remove aggregation.keep_updates": (
            experiment.aggregation.keep_updates
        ),
    }
    for obstacle, applies in obstacles.items():
        if applies:
            raise ValueError(f"experiment.versions is 'endless', but {obstacle}, or give a number")


def check_recent_rows_and_encoding(experiment: Settings) -> None:
    """Raises: ValueError if ``task.window`` or ``task.encoding`` cannot work in this run."""
    task = experiment.task
    obstacles = {
        "is only for sites: name them in participation.residents, and set task.clients = 0": (
            task.clients or not experiment.residents
        ),
        "needs a task that reads the data: set task.name": task.is_absent,
        "is not for a study's table: remove task.columns": task.columns,
        "would let one row change how others are used, which a privacy budget forbids": (
            experiment.may_have_epsilon
        ),
        "needs a user on the broker for each site: set participation.identity = 'broker'": (
            task.encoding and not experiment.has_letters
        ),
    }
    for obstacle, applies in obstacles.items() if task.needs_trust else ():
        if applies:
            raise ValueError(f"{task.needs_trust} {obstacle}")


def check_sites(experiment: Settings) -> None:
    """Raises: ValueError if the experiment's sites could not do what it asks."""
    for name in experiment.validators:
        if name.isdecimal() or not re.fullmatch(SITE_NAME, name):
            raise ValueError(f"task.validators: {name!r} cannot be the name of a site")
    if experiment.validators and experiment.task.clients:
        raise ValueError("among sites, task.validators needs task.clients = 0")
    strategy = experiment.aggregation.strategy
    if strategy in ("scaffold", "feddyn") and experiment.training.algorithm:
        raise ValueError(
            f"sites (participation.residents) run {strategy} only with its own client algorithm: "
            "remove training.algorithm"
        )
    if not experiment.has_site_rounds:
        return
    participation = experiment.participation
    remedies = {
        "set task.clients = 0": experiment.task.clients,
        "remove participation.sampling_rate": participation.sampling_rate < 1,
        "remove participation.selection": participation.selection != UNIFORM,
    }
    if needed := [remedy for remedy, is_needed in remedies.items() if is_needed]:
        raise ValueError(
            "with participation.mode = 'cohort', each round has all sites "
            f"(participation.residents) and nobody else: {', and '.join(needed)}"
        )
    idle = {
        "over_selection": participation.over_selection > 1,
        "stop_stale": participation.stop_stale,
        "assignment_deadline_s": participation.assignment_deadline_s,
    }
    for key, is_set in idle.items():
        if is_set:
            raise NoEffect(f"participation.{key}", "in rounds among sites, which get no turns")
