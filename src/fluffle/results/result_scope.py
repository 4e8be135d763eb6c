"""What a result has measured: which model, on whose examples.

Tables, curves, tests and times to a target all take a run's metrics from ``result_of``. If the
clients of one run have their own models, all runs are compared *by client*: each client's model on
that client's test examples, in the mean over the clients. In a run without own models, each
client's model is the global one.

A client that has not trained yet is missing from the mean. So a target counts as reached only after
95 % of the clients have trained. If a run ends before that, the table has the column
``clients_left_out``, and ranks nothing.

Metrics other than the accuracy and the loss always describe the global model. Printed tables say
so, as in "global auc", but data frames and CSV files keep the name ``auc``.
"""

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from fluffle.aggregator.ledger.client_rows import TEST, stored_rows
from fluffle.aggregator.ledger.facts.history import TRAIN
from fluffle.aggregator.ledger.facts.personal_models import (
    Metrics,
    first_versions,
    summarise_own_models,
    with_own_models,
)
from fluffle.aggregator.ledger.facts.totals import newest_evaluation
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.view import measured_on, open_ledger, read_run_facts
from fluffle.schemas import UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.client_spread import (
    CLIENT,
    GLOBAL,
    MEASURES,
    OF_GLOBAL,
    OF_GLOBAL_BY_CLIENT,
    OF_OWN,
    PERSONAL,
    spread,
)

#: Results with these values of ``measured_on`` are alike.
BY_CLIENT = frozenset((OF_OWN, OF_GLOBAL_BY_CLIENT))
#: A mean of own models stands for all clients once this share of them has trained.
_ENOUGH = 0.95


@dataclass(frozen=True)
class ScopedResult:
    """The metrics by which a run is judged."""

    #: What ``accuracy`` and ``loss`` describe.
    measured_on: str
    by_version: Mapping[int, Metrics]
    #: The metrics of the run's result, and the version on which they were measured.
    final: Metrics
    version: int | None
    #: How many clients have no own model that was measured.
    missing_clients: int = 0
    #: The first version whose metrics stand for all clients; None if too few have ever trained.
    complete_from: int | None = 0

    @property
    def has_curve(self) -> bool:
        """False if the run was measured by client only at its end."""
        return self.measured_on != OF_GLOBAL_BY_CLIENT or all(
            metrics.keys() & MEASURES.keys() for metrics in self.by_version.values()
        )

    @property
    def shows_targets(self) -> bool:
        """Whether it is known if and when the run has reached a target."""
        return self.has_curve and self.complete_from is not None

    @property
    def target_metric(self) -> str:
        """The accuracy to which a target applies. Clients are measured only on test examples."""
        name = f"{VALIDATION}accuracy"
        is_measured = any(name in metrics for metrics in self.by_version.values())
        return name if is_measured and self.measured_on not in BY_CLIENT else "accuracy"

    def at_its_ends(self) -> ScopedResult:
        """Returns only the first and the last evaluation, for a table of thousands of runs."""
        versions = sorted(self.by_version)
        return replace(
            self, by_version={v: self.by_version[v] for v in versions[:1] + versions[-1:]}
        )

    def reached(self, target: float) -> int | None:
        """Returns the first version with this accuracy; None if none is known."""
        name = self.target_metric
        enough = [v for v, metrics in self.by_version.items() if metrics.get(name, 0) >= target]
        complete = [version for version in enough if version >= (self.complete_from or 0)]
        return min(complete) if complete and self.shows_targets else None


def are_compared_by_client(folders: Sequence[Path]) -> bool:
    """Returns whether there are several runs, and the clients of one have their own models."""
    return len(folders) > 1 and any(map(_has_own_models, folders))


def result_of(ledger: LedgerReader, by_client: bool = False) -> ScopedResult:
    """Returns the run's result. by_client: whether to use that measure, if the run has it."""
    now = read_run_facts(ledger)
    stored = {version: json.loads(text) for version, text, *_ in ledger.evaluations()}
    newest, again = newest_evaluation(ledger)
    if newest is not None:  # the last version may have been evaluated twice
        stored[newest] = again
    by_version = with_own_models(ledger, stored)
    final, version = now.metrics, now.evaluated_version
    measure = measured_on(ledger, now)
    own = now.own_models.summary
    if by_client and measure == OF_GLOBAL and version is not None:
        found = _of_clients(final, bool(own)) or _of_clients_file(ledger.folder, version)
        if found:
            measure = OF_OWN if own else OF_GLOBAL_BY_CLIENT
            final = _judged_by(found, final)
            by_version = {
                v: _judged_by(_of_clients(one, bool(own)) or (found if v == version else {}), one)
                for v, one in by_version.items()
            }
    if measure != OF_OWN:
        return ScopedResult(measure, by_version, final, version)
    clients = now.experiment.task.clients
    later = first_versions(ledger)[math.ceil(_ENOUGH * clients) - 1 :]
    missing = clients - int(own["clients"])
    return ScopedResult(measure, by_version, final, version, missing, min(later, default=None))


def are_comparable(measures: Iterable[str]) -> bool:
    """Returns whether results with these values of ``measured_on`` may be ranked."""
    different = set(measures)
    return len(different) < 2 or different <= BY_CLIENT


def meaning_of(measures: Iterable[str]) -> str:
    """Returns a sentence for a caption; nothing if all results have the usual meaning."""
    different = set(measures)
    if not are_comparable(different):
        return "The results measure different things, so they are not ranked."
    if different & BY_CLIENT:
        return (
            "Test accuracy and loss are those of each client's model on that client's test "
            "examples, in the mean over the clients that have a model."
        )
    return ""


def scoped_label(label: str, metric: str, measures: Iterable[str]) -> str:
    """Returns a metric's label, with "global" in front if it describes the global model among
    results by client. measures: the values of ``measured_on``.
    """
    says_whose = metric in MEASURES or metric.startswith((CLIENT, GLOBAL, PERSONAL, TRAIN))
    return label if says_whose or BY_CLIENT.isdisjoint(measures) else f"global {label}"


def comparison_caveats(results: Mapping[Path, ScopedResult], needs_curves: bool) -> list[str]:
    """Returns what limits a comparison of these runs, with the keys that would help."""
    doubts = []
    example_of = {result.measured_on: folder.name for folder, result in results.items()}
    if not are_comparable(example_of):
        listed = "; ".join(f"{name}: {measure}" for measure, name in example_of.items())
        remedy = " To compare by client, set evaluation.by_client = true for all runs."
        doubts.append(
            f"These runs measure different things, so they are not ranked ({listed})."
            + (remedy if {OF_OWN, OF_GLOBAL} <= example_of.keys() else "")
        )
    if needs_curves and not all(result.has_curve for result in results.values()):
        doubts.append(
            "A global model was measured by client only at the end, so it has no curve and no time "
            "to a target. To get them, set evaluation.by_client = true and evaluation.test = "
            "'always'. To keep the same training examples, also set task.validation."
        )
    return [*doubts, *_client_caveats(results, needs_curves)] if len(results) > 1 else doubts


def _client_caveats(results: Mapping[Path, ScopedResult], needs_curves: bool) -> list[str]:
    doubts = []
    worst = max(results, key=lambda folder: results[folder].missing_clients)
    if missing := results[worst].missing_clients:
        doubts.append(
            f"Means of own models leave out up to {missing} of the clients ({worst.name}), because "
            "they have not trained or have no test examples."
        )
    if any(result.complete_from is None for result in results.values()):
        doubts.append(f"Runs are ranked only if {_ENOUGH:.0%} of their clients have trained.")
    elif needs_curves and any((result.complete_from or 0) > 1 for result in results.values()):
        doubts.append(
            "A curve of own models shows only the clients that have trained so far. A target "
            f"counts as reached only after {_ENOUGH:.0%} of them have."
        )
    of_clients = [result.final for result in results.values() if result.measured_on in BY_CLIENT]
    names = {name for metrics in of_clients for name in metrics} - {*MEASURES}
    if others := sorted(
        n for n in names if not n.startswith((CLIENT, GLOBAL, PERSONAL, VALIDATION))
    ):
        doubts.append(
            "Only accuracy and loss are measured by client. In every row, these metrics describe "
            f"the global model: {', '.join(others)}."
        )
    return doubts


def _has_own_models(folder: Path) -> bool:
    with (
        suppress(UserError),
        open_ledger(folder) as ledger,
    ):  # the next reader reports a damaged run
        return "experiment" in ledger.meta and summarise_own_models(ledger) is not None
    return False


def _of_clients(metrics: Metrics, has_own_models: bool) -> Metrics:
    """Returns an evaluation's spread over the clients' models, as ``client_accuracy_mean`` etc."""
    found = {}
    for name, percentile in MEASURES.items():
        endings = {"mean": "", "std": "_spread", "worst": "_worst"}
        endings[f"p{percentile}"] = f"_p{percentile}"
        for statistic, ending in endings.items():
            column = f"{CLIENT}{name}_{statistic}"
            source = PERSONAL + name + ending if has_own_models else column
            if source in metrics:
                found[column] = metrics[source]
    return found


def _of_clients_file(folder: Path, version: int) -> Metrics:
    rows = [row for row in stored_rows(folder).values() if row.get(f"{TEST}version") == version]
    found: Metrics = {}
    for name in MEASURES:
        if values := [row[TEST + name] for row in rows if TEST + name in row]:
            found |= spread(name, np.array(values), CLIENT)
    return found


def _judged_by(of_clients: Metrics, metrics: Metrics) -> Metrics:
    """Returns an evaluation whose accuracy and loss are the clients' means."""
    names = {name: f"{CLIENT}{name}_mean" for name in MEASURES}
    means = {name: of_clients[mean] for name, mean in names.items() if mean in of_clients}
    others = {
        GLOBAL + name if name in MEASURES else name: value
        for name, value in metrics.items()
        if not name.startswith(tuple(CLIENT + measure for measure in MEASURES))
    }
    return means | others | of_clients
