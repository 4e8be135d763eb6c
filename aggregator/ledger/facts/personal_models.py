"""How good the clients' own models are.

After its training, a client measures its own model (personal layers, Ditto) on test examples that
resemble its data (``fluffle.worker.tasks.per_client_metrics``), and sends ``personal_accuracy`` and
``personal_loss`` with its update. At a version, each client counts with its newest counted update.

With ``weights.keep``, a user gets other models: what each client has kept, with the last version's
shared weights. These are measured after the run, and their figures are the run's result.
"""

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np

from fluffle.aggregator.ledger.client_rows import EXPORTED, stored_rows
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.schemas import Experiment
from fluffle.schemas.earlier import began_before_0_9
from fluffle.schemas.metrics.client_spread import CLIENT, GLOBAL, MEASURES, PERSONAL, spread

Metrics = dict[str, float]


@dataclass(frozen=True)
class OwnModels:
    """What the clients have told of their own models, up to one version."""

    version: int = -1
    #: For each measure, the newest value of each client.
    newest: Mapping[str, Metrics] = field(default_factory=dict)
    #: The spread of these values over clients. It is empty if nothing is measured.
    summary: Metrics = field(default_factory=dict)


#: What is known before the first version.
UNTOLD = OwnModels()


def own_models_at(ledger: LedgerReader, version: int, known: OwnModels = UNTOLD) -> OwnModels:
    """Returns the clients' own models at a version.

    known: an earlier result. Unless it is of a later version, only newer updates are read.
    """
    return _update_own_models(ledger, version, known) if _are_measured(ledger) else UNTOLD


def summarise_own_models(ledger: LedgerReader, known: OwnModels = UNTOLD) -> Metrics | None:
    """Summarises how good the clients' own models are now: the worst client, the worst tenth, mean
    and standard deviation, and the number of ``clients``.

    Returns None if the run has not measured such models. Clients without a counted update are left
    out. known: as in ``own_models_at``.
    """
    return own_models_at(ledger, ledger.latest_version(), known).summary or None


def with_own_models(
    ledger: LedgerReader, evaluations: Mapping[int, Metrics], known: OwnModels = UNTOLD
) -> dict[int, Metrics]:
    """Returns these evaluations of versions with the metrics of the clients' own models, whose
    names begin with ``personal_``. known: as in ``own_models_at``.

    If the global model is untrained, the own models are the result: they give ``accuracy``,
    ``loss`` and ``client_…``, and the global model's metrics get the prefix ``global_``.
    """
    if not _are_measured(ledger):
        return dict(evaluations)
    summaries = {}
    for version in sorted(evaluations):
        known = _update_own_models(ledger, version, known)
        summaries[version] = known.summary
    if not any(summaries.values()):
        return dict(evaluations)
    merge = _prefer_own_metrics if has_untrained_model(ledger) else _add_own_metrics
    return {version: merge(metrics, summaries[version]) for version, metrics in evaluations.items()}


def first_versions(ledger: LedgerReader) -> list[int]:
    """Returns the version with the first counted update of each client, the earliest first."""
    rows = ledger.query(
        "SELECT MIN(version) FROM updates WHERE disposition = 'counted' AND turn > 0"
        " GROUP BY client ORDER BY 1"
    )
    return [version for (version,) in rows]


def has_untrained_model(ledger: LedgerReader) -> bool:
    """Returns whether the global model has parts that clients keep, or is still that of version 0,
    as in a method whose turns have no weights.
    """
    hashes = ledger.query(
        "SELECT weights_sha256 FROM versions WHERE version IN (0, ?)", ledger.latest_version()
    )
    return keeps_layers(ledger.experiment) or (len(hashes) == 2 and hashes[0] == hashes[1])


def keeps_layers(experiment: Experiment) -> bool:
    """Returns whether clients keep weights on which a prediction depends. With secure aggregation,
    they may keep only the counters of PyTorch's batch norms.
    """
    patterns = experiment.weights.keep if experiment.weights else None
    return any(not pattern.endswith("num_batches_tracked") for pattern in patterns or ())


def only_clients_have_models(ledger: LedgerReader) -> bool:
    """Returns whether the run has no model unless a client is named."""
    if keeps_layers(ledger.experiment):
        return True
    return has_untrained_model(ledger) and summarise_own_models(ledger) is not None


def exported_metrics(ledger: LedgerReader) -> Metrics:
    """Returns ``accuracy``, ``loss`` and ``client_…`` of the clients' models as an export writes
    them; nothing if these were not measured.
    """
    if ledger.meta["status"] != "finished" or not keeps_layers(ledger.experiment):
        return {}
    if began_before_0_9(ledger.meta):  # the finished runs of its sweep may lack these figures
        return {}
    last = ledger.latest_version()
    rows = {
        client: row
        for client, row in stored_rows(ledger.folder).items()
        if row.get(f"{EXPORTED}version", last) == last
    }
    values = {
        name: {
            client: row[EXPORTED + name] for client, row in rows.items() if EXPORTED + name in row
        }
        for name in MEASURES
    }
    return _as_result(_summary(values))


def _add_own_metrics(metrics: Metrics, own: Metrics) -> Metrics:
    # In tables, NAME_std is the deviation of NAME over seeds.
    named = {
        PERSONAL + name.removesuffix("_mean").replace("_std", "_spread"): value
        for name, value in own.items()
        if name != "clients"
    }
    return metrics | {name: value for name, value in named.items() if name not in metrics}


def _prefer_own_metrics(metrics: Metrics, own: Metrics) -> Metrics:
    of_global = {GLOBAL + name: value for name, value in metrics.items()}
    return _add_own_metrics(_as_result(own) | of_global, own)


def _as_result(own: Metrics) -> Metrics:
    means = {name: own[f"{name}_mean"] for name in MEASURES if f"{name}_mean" in own}
    return means | {CLIENT + name: value for name, value in own.items() if name != "clients"}


def _are_measured(ledger: LedgerReader) -> bool:
    experiment = ledger.experiment
    return bool(experiment.keeps_models or experiment.evaluation.by_client)


def _update_own_models(ledger: LedgerReader, version: int, known: OwnModels) -> OwnModels:
    if version == known.version:
        return known
    start = known if known.version < version else UNTOLD
    newest = {name: dict(start.newest.get(name, {})) for name in MEASURES}
    for client, text in ledger.query(
        "SELECT client, metrics FROM updates WHERE disposition = 'counted' AND turn > 0"
        " AND version > ? AND version <= ? AND instr(metrics, ?) ORDER BY version, position",
        start.version,
        version,
        f'"{PERSONAL}',
    ):
        metrics = json.loads(text)
        for name, by_client in newest.items():
            if PERSONAL + name in metrics:
                by_client[client] = metrics[PERSONAL + name]
    return OwnModels(version, newest, _summary(newest))


def _summary(newest: Mapping[str, Metrics]) -> Metrics:
    summary: Metrics = {}
    for name, by_client in newest.items():
        if by_client:
            values = np.fromiter(by_client.values(), float)
            summary |= {**spread(name, values), "clients": len(values)}
    return {name: value for name, value in summary.items() if math.isfinite(value)}
