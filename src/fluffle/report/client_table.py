"""The table by client: whole names, updates, response times and results."""

from collections.abc import Sequence

from fluffle.aggregator.ledger.client_rows import TEST
from fluffle.aggregator.ledger.facts.client_contributions import client_rows
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.base.durations import seconds_unit
from fluffle.base.errors import printable
from fluffle.report.client_figures import figure_labels, mean_response_times
from fluffle.report.run_data import RunData
from fluffle.report.style import digits
from fluffle.results.client_results import with_results
from fluffle.schemas.metrics.client_spread import PERSONAL
from fluffle.schemas.metrics.criterion import metric_text
from fluffle.tabular.rows import Row
from fluffle.tabular.table import PrintedColumn, PrintedTable

#: The most rows, and the most letters of a name.
_ROWS = 100
_NAME = 200
#: Of more clients than this, a hundred tell nothing, and reading all of them takes long.
_CROWD = 10_000
#: The beginning of a result's key in a client's row, and of its column's head.
_RESULTS = {TEST: "test", PERSONAL: "own model's"}


def client_table(run: RunData) -> PrintedTable | None:
    """Returns a row for each client, in the order of the figures; None for one, or a crowd."""
    if not 1 < run.experiment.everybody <= _CROWD:
        return None
    with open_ledger(run.folder) as ledger:
        known = {row["client"]: row for row in with_results(ledger, client_rows(ledger))}
    response_s = mean_response_times(run)
    ordered = [*dict.fromkeys([*filter(known.__contains__, response_s), *known])]
    caption = "From the fastest client to the slowest, as in the figures."
    if len(ordered) > _ROWS:
        caption += (
            f" These are the first and the last {_ROWS // 2} of {len(ordered):,} clients. In "
            "Python, fluffle.load(FOLDER).clients has all."
        )
        ordered[_ROWS // 2 : -_ROWS // 2] = []
    rows = [known[client] for client in ordered]
    names = {row["client"]: printable(str(row["name"]), _NAME) for row in rows}
    cut = {one: label for one, label in figure_labels(run).items() if label != names.get(one)}
    columns = [
        PrintedColumn("client", [*names.values()]),
        PrintedColumn("in the figures", [cut.get(client, "–") for client in ordered]),
        PrintedColumn("updates counted", [f"{row['updates']:,}" for row in rows]),
        PrintedColumn("mean response time", [_duration(response_s.get(one)) for one in ordered]),
        *_result_columns(rows, run.result.version),
    ]
    return PrintedTable([one for one in columns if {*one.cells} != {"–"}], caption)


def _result_columns(rows: Sequence[Row], version: int | None) -> list[PrintedColumn]:
    """Returns the accuracies, or else the losses. Those of another version than the result's are
    left out: the run has gone on since.
    """

    def cell(row: Row, source: str, metric: str) -> str:
        is_current = source != TEST or row.get(f"{TEST}version") == version
        value = row.get(source + metric) if is_current else None
        return "–" if value is None else metric_text(metric, value)

    has_accuracy = any(f"{source}accuracy" in row for row in rows for source in _RESULTS)
    metric = "accuracy" if has_accuracy else "loss"
    return [
        PrintedColumn(f"{head} {metric}", [cell(row, source, metric) for row in rows])
        for source, head in _RESULTS.items()
    ]


def _duration(seconds: float | None) -> str:
    if seconds is None:
        return "–"
    by, unit = seconds_unit(seconds)
    return f"{digits(seconds / by)} {unit}"
