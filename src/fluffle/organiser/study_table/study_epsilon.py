"""The epsilon of one run of a study, and that of all its runs together."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from fluffle.aggregator.ledger.client_rows import stored_rows
from fluffle.aggregator.ledger.facts.epsilon import privacy_of
from fluffle.aggregator.ledger.facts.patient_privacy import protects_groups, releases_by_client
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.organiser.study_table.model_selection import ChosenSettings
from fluffle.schemas.privacy_accounting import Gaussian, epsilon_of


class StudyEpsilon(NamedTuple):
    """The names are those of the table's columns."""

    #: The largest one among the chosen runs.
    epsilon: float
    #: None unless all runs have ``[dp_sgd]``.
    epsilon_of_all_runs: float | None
    delta: float
    #: "site", "patient" or "row".
    privacy_unit: str


def study_epsilon(choice: ChosenSettings) -> StudyEpsilon | None:
    """Returns None unless all chosen runs have an epsilon."""
    experiment = choice.experiment
    if not experiment.may_have_epsilon:
        return None
    epsilons = []
    for run in filter(None, (*choice.versions, choice.final)):
        with open_ledger(run.folder) as ledger:
            privacy = privacy_of(ledger)
        if privacy is None or privacy["epsilon"] is None:
            return None
        epsilons.append((privacy["epsilon"], privacy["delta"]))
    epsilon, delta = max(epsilons)
    total, unit = _of_all(choice.all_runs, delta) if experiment.dp_sgd else (None, "site")
    return StudyEpsilon(epsilon, total, delta, unit)


def _of_all(folders: Sequence[Path], delta: float) -> tuple[float | None, str]:
    """Returns the largest epsilon of a client over these runs, and what it protects."""
    released: dict[str, Counter[Gaussian]] = defaultdict(Counter)
    unit = "patient"
    are_all_private = True
    # The number of a simulated client depends on who validates. Only ended runs have its name.
    clients = {folder: stored_rows(folder) for folder in folders}
    first_with: dict[tuple[str, ...], Path] = {}
    for folder in sorted(folders, key=lambda one: not clients[one]):
        with open_ledger(folder) as ledger:
            rows = clients[first_with.setdefault(ledger.experiment.validators, folder)]
            if ledger.experiment.dp_sgd is None:
                are_all_private = False
                continue
            by_client = releases_by_client(ledger)
            if by_client and not protects_groups(ledger):
                unit = "row"
        for client, releases in by_client.items():
            released[rows.get(client, {}).get("name", client)] += releases
    if not are_all_private:
        return None, unit
    return round(max(epsilon_of(one, delta) for one in released.values()), 4), unit
