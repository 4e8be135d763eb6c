"""Consistency: checks that several tables and keys of an experiment fit together.

Raises: NoEffect if a key has no effect, and ValueError for other mistakes. The error is one line
that names the keys. If an earlier release has stored an experiment (``stored``), checks that did
not exist then are left out.
"""

from collections.abc import Iterator, Mapping

from fluffle.plugins.registry import PARTITION, UPDATE_STEP
from fluffle.schemas.consistency.algorithms import (
    check_algorithm,
    check_algorithm_name,
    check_fedrep,
    check_local_solver,
)
from fluffle.schemas.consistency.dp_sgd import check_dp_sgd
from fluffle.schemas.consistency.privacy import check_privacy
from fluffle.schemas.consistency.secure_aggregation import check_secure
from fluffle.schemas.consistency.selection_and_trigger import check_decisions, check_names
from fluffle.schemas.consistency.sites import (
    check_endless,
    check_recent_rows_and_encoding,
    check_sites,
)
from fluffle.schemas.consistency.submodels import check_lora_ranks
from fluffle.schemas.settings import Settings
from fluffle.schemas.table_base import NoEffect, Table, check_idle_keys
from fluffle.schemas.tables.aggregation import strategies
from fluffle.schemas.tables.devices import DevicesTable
from fluffle.schemas.tables.training import ENGINES_WITH_LANES
from fluffle.schemas.tables.update_steps import MAX_STEPS


def check_consistent(experiment: Settings, *, stored: bool) -> None:
    """Check that the tables fit together. The check with the clearest message comes first."""
    if not stored:
        _check_sizes(experiment)
        _check_names(experiment)
        check_endless(experiment)
        check_recent_rows_and_encoding(experiment)
    check_dp_sgd(experiment)
    check_lora_ranks(experiment)
    _check_allow_list(experiment)
    _check_quorum(experiment, stored)
    experiment.aggregation.check(experiment)
    if experiment.aggregation.plateau_patience and not experiment.evaluation.every_updates:
        raise NoEffect("aggregation.plateau_patience", "with evaluation.every_updates = 0")
    is_measured = experiment.evaluation.every_updates or experiment.residents
    if experiment.experiment.best_by and not is_measured:
        raise NoEffect("experiment.best_by", "with evaluation.every_updates = 0")
    averages = getattr(experiment.aggregation, "averages", None)
    if averages == "weights" and experiment.needs_deltas and not stored:
        why = "with [[update]], [privacy] or [secure_aggregation], which need deltas"
        raise NoEffect("aggregation.averages", "with transfer.bits" if experiment.bits else why)
    if experiment.participation.stop_stale and experiment.stops_beyond is None:
        raise NoEffect("participation.stop_stale", "without aggregation.max_staleness")
    if experiment.transfer and experiment.transfer.whole_models is not None:
        raise NoEffect("transfer.whole_models", "because large models always travel in parts")
    if len(experiment.update_steps) > MAX_STEPS:
        raise ValueError(f"with transfer.bits, [[update]] can have {MAX_STEPS - 1} steps at most")
    check_decisions(experiment)
    _check_training(experiment, stored)
    _check_deterministic(experiment)
    if experiment.participation.pause_s[0] > experiment.participation.pause_s[1]:
        raise ValueError(
            "participation.pause_s must be [low, high], and low must not be larger than high"
        )
    if experiment.evaluation.by_client and not experiment.task.clients:
        raise NoEffect(
            "evaluation.by_client",
            "with task.clients = 0: sites evaluate the model on their own examples",
        )
    _check_secrets(experiment, stored)
    if experiment.training.nesterov and not experiment.training.momentum:
        raise NoEffect("training.nesterov", "without training.momentum")
    fills_batch = (experiment.training.micro_batch_size or 0) >= experiment.training.batch_size
    if fills_batch and experiment.dp_sgd is None:
        raise NoEffect("training.micro_batch_size", "unless training.batch_size is larger")
    _check_stragglers(experiment)
    _check_final_model(experiment)


def _check_final_model(experiment: Settings) -> None:
    task, evaluation = experiment.task, experiment.evaluation
    if task.final_model and experiment.aggregation.plateau_patience:
        raise ValueError(
            "aggregation.plateau_patience needs evaluations, but the run of task.final_model has "
            "none. Remove one of these keys"
        )
    measures = evaluation.every_updates or evaluation.by_client or task.validation
    if task.holds_nothing_out and (measures or experiment.experiment.stops_by_results):
        raise ValueError(
            "task.fold = 'none' leaves no examples to evaluate. Remove this key, and run a sweep "
            "with task.final_model = true"
        )


def _check_sizes(experiment: Settings) -> None:
    """Check that whole numbers fit into the 64 bits of ledgers, messages and arrays."""
    for where, number in _whole_numbers("", experiment):
        if abs(number) >= 2**63:
            raise ValueError(f"{where} must be below 2^63")


def _whole_numbers(where: str, value: object) -> Iterator[tuple[str, int]]:
    """Yields the whole numbers in a table, mapping or list, each with its key."""
    if isinstance(value, int):
        yield where, value
    elif isinstance(value, Table | Mapping):
        for key, one in value.items() if isinstance(value, Mapping) else value:
            yield from _whole_numbers(f"{where}.{key}".lstrip("."), one)
    elif isinstance(value, tuple | list):
        for one in value:
            yield from _whole_numbers(where, one)


def _check_names(experiment: Settings) -> None:
    for name, table in experiment.tables():
        check_idle_keys(name, table)
    PARTITION.check_name("partition.kind", experiment.partition.kind)
    check_names(experiment)
    for step in experiment.update or ():
        UPDATE_STEP.check_name("update.kind", step.kind)


def _check_allow_list(experiment: Settings) -> None:
    residents = experiment.residents
    clients = experiment.task.clients
    if experiment.partition.noise and residents:
        raise ValueError(
            "partition.noise is for simulated clients, but sites (participation.residents) have "
            "real data: remove partition.noise"
        )
    if experiment.task.validation and not clients:
        raise NoEffect(
            "task.validation", "with task.clients = 0: add a method validation() to the task"
        )
    for name in residents:
        if name.isdecimal():
            raise ValueError(
                f"participation.residents: {name!r} is a number, like the names of simulated "
                "clients. Choose a name that contains a letter"
            )
    if len(set(residents)) < len(residents):
        raise ValueError("participation.residents names a client twice")
    trusted = experiment.participation.trusted_users
    if trusted is not None and experiment.identity != "broker":
        raise NoEffect("participation.trusted_users", "without participation.identity = 'broker'")
    if both := set(trusted or ()) & set(residents):
        raise ValueError(f"participation.trusted_users names the site {min(both)}: remove it")
    if not clients and not residents:
        raise ValueError(
            "task.clients = 0, but there are no sites either, so nobody would train: set "
            "task.clients to 1 or more, or name sites in participation.residents"
        )
    if experiment.keeps_weights:
        _check_personal(experiment)
    if residents:
        check_sites(experiment)


def _check_personal(experiment: Settings) -> None:
    algorithm = experiment.training.algorithm or experiment.aggregation.strategy
    if algorithm in ("scaffold", "feddyn", "moon", "ditto"):
        raise ValueError(
            f"weights.keep does not work with {algorithm}, which needs a tensor for every weight: "
            "choose balanced, fedavg or another strategy, or use weights.freeze instead"
        )


def _check_quorum(experiment: Settings, stored: bool) -> None:
    aggregation = experiment.aggregation
    quorum = experiment.quorum
    residents = experiment.residents
    most = experiment.in_flight
    if quorum > most:
        cohort = experiment.participation.mode == "cohort"
        others = "participation.residents, " if residents else ""
        raise ValueError(
            f"aggregation.quorum = {quorum} can never be reached: at most {most} clients train at "
            f"the same time. This number depends on {others}task.clients and "
            f"participation.{'sampling_rate' if cohort else 'concurrency'}"
        )
    if aggregation.has_quorum and aggregation.min_updates > quorum:
        raise ValueError("aggregation.min_updates is larger than the quorum")
    least = aggregation.least_updates(quorum)
    if not stored and least > quorum:
        raise ValueError(
            f"{aggregation.strategy} needs {least} updates {aggregation.needs(quorum)}, but the "
            f"quorum is {quorum}: set aggregation.quorum to {least} or more"
        )
    if aggregation.one_by_one and quorum != 1:
        raise ValueError(
            f"{aggregation.strategy} makes a new version after each update: remove "
            "aggregation.quorum, or set it to 1"
        )


def _check_training(experiment: Settings, stored: bool) -> None:
    training = experiment.training
    strategy = experiment.aggregation.strategy
    check_algorithm(experiment)
    _check_steps(experiment)
    if training.algorithm == "fedrep":
        check_fedrep(experiment)
    if not stored:
        check_algorithm_name(training.algorithm)
    if strategy in ("scaffold", "fednova"):
        check_local_solver(experiment)
    if training.algorithm == "fedprox" and not training.proximal_mu:
        raise ValueError("training.algorithm = 'fedprox' needs training.proximal_mu")
    if training.algorithm not in (None, "fedprox") and training.proximal_mu:
        raise NoEffect("training.proximal_mu", f"with training.algorithm = {training.algorithm!r}")


def _check_steps(experiment: Settings) -> None:
    training = experiment.training
    if training.steps is None:
        return
    if training.epochs != 1:
        raise NoEffect("training.epochs", "beside training.steps")
    devices = experiment.devices or DevicesTable()
    others = {
        f"training.engine = {training.engine!r}": training.engine in ENGINES_WITH_LANES,
        "training.algorithm = 'fedrep'": training.algorithm == "fedrep",
        "devices.stragglers": devices.effective("stragglers"),
    }
    for key, counts_epochs in others.items():
        if counts_epochs:
            raise ValueError(
                f"{key} counts epochs, but training.steps replaces epochs: remove one of these keys"
            )


def _check_stragglers(experiment: Settings) -> None:
    devices = experiment.devices
    epochs = experiment.training.epochs
    low, high = (devices and devices.straggler_epochs) or (1, epochs)
    if not low <= high <= epochs:
        raise ValueError(
            f"devices.straggler_epochs = [{low}, {high}] must be [low, high], with "
            f"low <= high <= {epochs} (training.epochs)"
        )


def _check_deterministic(experiment: Settings) -> None:
    if not experiment.aggregation.deterministic:
        return
    whole = experiment.quorum == experiment.in_flight
    if experiment.participation.mode != "cohort" or not whole:
        raise ValueError(
            "aggregation.deterministic needs participation.mode = 'cohort' and a quorum of the "
            "whole cohort"
        )
    if experiment.aggregation.on_deadline != "extend":
        raise ValueError("aggregation.deterministic needs aggregation.on_deadline = 'extend'")


def _check_secrets(experiment: Settings, stored: bool) -> None:
    if experiment.privacy is not None and not experiment.aggregation.private:
        able = [name for name, table in strategies().items() if table.private]
        raise ValueError(
            f"[privacy] does not work with {experiment.aggregation.strategy}. Choose one of these "
            f"strategies: {', '.join(able)}"
        )
    check_privacy(experiment, stored)
    check_secure(experiment)
