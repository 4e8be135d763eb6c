"""The results of a run's two baselines, which the run's folder keeps in ``baselines.json``."""

import logging
from itertools import product
from pathlib import Path
from statistics import fmean

from pydantic import BaseModel, Field, ValidationError

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.base.command_lines import shell_command
from fluffle.base.durable_files import replace_file
from fluffle.base.output_files import explain_os_errors
from fluffle.schemas import UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.client_spread import MEASURES
from fluffle.tabular.rows import Row

_log = logging.getLogger(__name__)

BASELINES = "baselines.json"
#: How a model was trained, in the words of tables and figures.
FEDERATED = "federated"
POOLED = "pooled"
ALONE = "alone"

Metrics = dict[str, float]


class Baseline(BaseModel):
    """The results of one model that was trained without the federation."""

    turns: int
    #: On the run's test and validation examples.
    metrics: Metrics
    #: For each client: on the examples of its ``test_…`` columns. None if the run has none.
    by_client: dict[str, Metrics] | None

    def of_client(self, client: str) -> Metrics:
        """Returns the test metrics that can be compared with the run's results for a client."""
        found = self.metrics if self.by_client is None else self.by_client.get(client, {})
        return {
            name: value
            for name, value in found.items()
            if name != "examples" and not name.startswith(VALIDATION)
        }


class Baselines(BaseModel):
    """The baselines of one run."""

    #: The hash of the version whose amount of work the baselines have.
    weights_sha256: str
    #: None if the task's examples cannot be pooled.
    pooled: Baseline | None
    #: By the client that has trained.
    alone: dict[str, Baseline] = Field(min_length=1)

    def metrics(self) -> dict[str, Metrics]:
        """Returns the metrics of each kind of baseline. Those of "alone" are the means of the
        metrics that all of its clients have.
        """
        each = [one.metrics for one in self.alone.values()]
        names = [name for name in each[0] if all(name in one for one in each)]
        means = {name: fmean(one[name] for one in each) for name in names}
        return ({POOLED: self.pooled.metrics} if self.pooled else {}) | {ALONE: means}

    def means_by_client(self) -> dict[str, Metrics]:
        """Returns each kind's accuracy and loss on the clients' own test examples, in the mean. A
        kind is left out unless it was measured for all clients.
        """
        clients = (self.pooled and self.pooled.by_client) or {}
        rows = [*map(self.columns_of, clients)]
        means: dict[str, Metrics] = {}
        for kind, name in product((POOLED, ALONE), MEASURES):
            if rows and all(f"{kind}_{name}" in row for row in rows):
                means.setdefault(kind, {})[name] = fmean(row[f"{kind}_{name}"] for row in rows)
        return means

    def columns_of(self, client: str) -> Row:
        """Returns a client's columns in ``Run.clients``."""
        return {
            f"{kind}_{name}": value
            for kind, baseline in ((POOLED, self.pooled), (ALONE, self.alone.get(client)))
            if baseline is not None
            for name, value in baseline.of_client(client).items()
        }

    def write(self, folder: Path) -> None:
        with explain_os_errors(f"write {folder / BASELINES}"):
            replace_file(folder / BASELINES, self.model_dump_json() + "\n", durable=False)


def baselines_of(ledger: LedgerReader) -> Baselines | None:
    """Returns a run's baselines; None if it has none for its last version."""
    path = ledger.folder / BASELINES
    try:
        found = Baselines.model_validate_json(path.read_bytes())
    except FileNotFoundError:
        return None
    except OSError, ValidationError:
        raise UserError(f"{path} is damaged. Remove the file.") from None
    if [found.weights_sha256] == ledger.hashes()[-1:]:
        return found
    _log.warning(
        "The baselines are left out, because the run has continued since. To train them again: %s",
        shell_command("baselines", ledger.folder),
    )
    return None
