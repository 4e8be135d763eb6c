"""The clients' names, and how good the run's model is for each client.

The process that has the data measures this model at the end of a run, and writes the file
``clients.json``. A site's result is what its policy has shared.

If a run has more than 1,000 clients, Fluffle measures a sample of them.

With ``weights.keep``, the exported models are measured on the same examples as the clients' own. If
a finished run lacks these results, repeat its call or command with the same run folder, which
trains nothing.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from fluffle.aggregator.ledger.client_rows import CLIENTS, EXPORTED, TEST, stored_rows
from fluffle.aggregator.ledger.facts.personal_models import keeps_layers
from fluffle.aggregator.ledger.facts.sites import sites
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.base.durable_files import replace_file
from fluffle.results.baselines import baselines_of
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.tabular.rows import Row

if TYPE_CHECKING:
    from fluffle.results.export import VersionWeights
    from fluffle.worker.training.interface import LocalTrainer

_log = logging.getLogger(__name__)


def save_client_results(
    folder: Path, code: Path | None, unasked: bool, always: bool = False
) -> None:
    """Store the clients' names, and their results of the run's model. If that fails, only log the
    reason.

    unasked: whether clients with their own test examples are measured even without
    ``evaluation.by_client``. always: whether all clients are.
    """
    from fluffle.results.export import read_weights
    from fluffle.worker.engines.registry import make_trainer
    from fluffle.worker.tasks.per_client_metrics import client_names, has_own_tests
    from fluffle.worker.tasks.registry import load_task, users_code

    try:
        with open_ledger(folder) as ledger:
            plan = Plan.of(ledger.experiment, "delta", code=code)
            is_natural = plan.partition.kind == "natural"
            is_wanted = always or plan.evaluation.by_client
            may_measure = unasked and plan.evaluation.every_updates
            is_evaluated = is_wanted or plan.evaluation.every_updates
            measures_own = keeps_layers(ledger.experiment) and is_evaluated
            if not (plan.task.clients and (is_natural or is_wanted or measures_own)):
                return
            result = read_weights(ledger)
        task = load_task(plan)
        with users_code(task):
            names = client_names(task)
        rows: dict[int, Row] = {client: {"name": name} for client, name in enumerate(names)}
        with users_code(task):
            if measures_own:
                _add_exported(rows, folder, make_trainer(plan), result)
            elif is_wanted or (may_measure and is_natural and has_own_tests(task)):
                each = measure_clients(make_trainer(plan), result.tensors, result.version)
                for client, metrics in each.items():
                    rows.setdefault(client, {}).update(_columns(metrics, result.version))
        replace_file(folder / CLIENTS, json.dumps(rows) + "\n", durable=False)
    except (UserError, OSError) as error:
        _log.warning("The results of each client were not saved: %s", error)


def _add_exported(
    rows: dict[int, Row], folder: Path, trainer: LocalTrainer, weights: VersionWeights
) -> None:
    """Measure each client's model as an export writes it. A client has measured its kept weights
    only with the shared weights of its own training, which may fit them much better.
    """
    from fluffle.results.export import state_of
    from fluffle.worker.services.turn_answers import defined_metrics
    from fluffle.worker.tasks.per_client_metrics import measured_clients
    from fluffle.worker.training.model_trainer import ModelTrainer

    if not isinstance(trainer, ModelTrainer):
        return
    with open_ledger(folder) as ledger:
        for client in measured_clients(trainer.task).tolist():
            with suppress(UserError):  # the client has not trained, or its state is elsewhere
                found = trainer.evaluate_own(weights.tensors, state_of(ledger, str(client)), client)
                measured = defined_metrics(found) | {"version": weights.version}
                rows.setdefault(client, {}).update({EXPORTED + n: v for n, v in measured.items()})


def has_results_by_client(folder: Path) -> bool:
    """Returns whether the run has measured its model for simulated clients."""
    return any(f"{TEST}version" in row for row in stored_rows(folder).values())


def with_results(ledger: LedgerReader, rows: Sequence[Row]) -> list[Row]:
    """Returns the rows of ``client_rows`` with each client's name, test results and baselines."""
    known = stored_rows(ledger.folder)
    for site in sites(ledger):
        if site.evaluated_version is not None:
            metrics = site.metrics | ({"examples": site.held_out} if site.held_out else {})
            known[site.name] = _columns(metrics, site.evaluated_version)
    if baselines := baselines_of(ledger):
        for client in (row["client"] for row in rows):
            known.setdefault(client, {}).update(baselines.columns_of(client))
    return [{"name": row["client"]} | known.get(row["client"], {}) | row for row in rows]


def measure_clients(
    trainer: LocalTrainer, weights: Tensors, version: int
) -> dict[int, dict[str, float]]:
    """Returns a model's metrics for each client that can be measured. Raises: as ``evaluate``."""
    from fluffle.worker.engines.arrays.trainer import ArrayTrainer
    from fluffle.worker.services.turn_answers import defined_metrics, sanitise_metrics
    from fluffle.worker.training.model_trainer import ModelTrainer

    each = {}
    if isinstance(trainer, ModelTrainer):
        each = trainer.evaluate_clients(weights)
    elif isinstance(trainer, ArrayTrainer):
        each = trainer.evaluate_clients(weights, version)
    return {client: defined_metrics(sanitise_metrics(metrics)) for client, metrics in each.items()}


def _columns(metrics: Mapping[str, float], version: int) -> Row:
    return {TEST + name: value for name, value in metrics.items()} | {f"{TEST}version": version}
