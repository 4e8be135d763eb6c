"""What each client has contributed to a run."""

import json

from fluffle.aggregator.ledger.facts.failed_clients import failed_clients
from fluffle.aggregator.ledger.facts.history import TRAIN
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.schemas.metrics.client_spread import PERSONAL
from fluffle.tabular.rows import Row

_COUNTS = ("updates", "dropouts", "failures", "bytes_up", "bytes_down")


def client_rows(ledger: LedgerReader) -> list[Row]:
    """Returns a row for each simulated client and each site, also if it has sent nothing.

    ``examples``, ``last_version``, ``train_…`` and ``personal_…`` are those of the client's newest
    counted update. ``failures`` counts trainings that failed or whose update was rejected, and
    ``failure`` is the last reason.
    """
    experiment = ledger.experiment
    rows: dict[str, Row] = {}

    def row_of(client: str) -> Row:
        return rows.setdefault(client, {"client": client, **dict.fromkeys(_COUNTS, 0)})

    for client in (*map(str, range(experiment.task.clients)), *experiment.residents):
        row_of(client)
    for client, counted, up, down, staleness, train_s in ledger.query(
        "SELECT client, SUM(disposition = 'counted'), SUM(bytes_up), SUM(bytes_down),"
        " AVG(staleness), AVG(train_s) FROM updates WHERE turn > 0 GROUP BY client"
    ):
        row_of(client).update(
            updates=counted,
            bytes_up=up,
            bytes_down=down,
            staleness_mean=staleness,
            train_s_mean=train_s,
        )
    for client, version, examples, text in ledger.query(
        "SELECT client, version, examples, metrics FROM updates WHERE rowid IN (SELECT MAX(rowid)"
        " FROM updates WHERE disposition = 'counted' AND turn > 0 GROUP BY client)"
    ):
        metrics = {_column(name): value for name, value in json.loads(text).items()}
        row_of(client).update(metrics, examples=examples, last_version=version)
    for client, count in ledger.query("SELECT client, COUNT(*) FROM dropouts GROUP BY client"):
        row_of(client)["dropouts"] = count
    for failed in failed_clients(ledger):
        row_of(failed.client).update(failures=failed.times, failure=failed.reason)
    return list(rows.values())


def _column(metric: str) -> str:
    return metric if metric.startswith(PERSONAL) else TRAIN + metric
