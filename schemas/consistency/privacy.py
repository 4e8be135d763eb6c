"""Checks which other settings ``[privacy]`` allows."""

from fluffle.plugins.registry import MECHANISM
from fluffle.schemas.settings import AdmissionTable, Settings
from fluffle.schemas.table_base import NoEffect
from fluffle.schemas.tables.participation import separation_of

#: Selections that depend on the clients' data, for example on their losses.
BY_DATA = ("power-of-choice", "oort")


def check_privacy(experiment: Settings, stored: bool) -> None:
    """Raises: ValueError if ``[privacy]`` does not fit the rest of the experiment."""
    table = experiment.privacy
    if table is None:
        return
    if not stored:
        MECHANISM.check_name("privacy.mechanism", table.mechanism)
    if experiment.admission.norm_factor not in (0, AdmissionTable().norm_factor):
        raise NoEffect("admission.norm_factor", "with [privacy], which clips long updates")
    participation = experiment.participation
    if participation.selection in BY_DATA:
        raise ValueError(
            f"participation.selection = {participation.selection!r} depends on the clients' data, "
            "which [privacy] does not allow: choose uniform or min-separation"
        )
    if table.mechanism == "banded-mf" and separation_of(participation) < 2:
        raise ValueError(
            "privacy.mechanism = 'banded-mf' needs participation.selection = 'min-separation'. "
            "Set selection_parameters.separation to the number of bands, 2 or more"
        )
    if table.sampling:
        _check_sampling(experiment)


def _check_sampling(experiment: Settings) -> None:
    participation = experiment.participation
    aggregation = experiment.aggregation
    wrong = {
        "with participation.mode = 'cohort'": participation.mode != "cohort",
        "with participation.over_selection = 1": participation.over_selection > 1,
        "without aggregation.quorum": aggregation.quorum is not None,
        "with aggregation.on_deadline = 'step'": aggregation.on_deadline != "step",
        "with participation.selection = 'uniform'": participation.selection != "uniform",
        "without participation.residents": bool(experiment.residents),
        "without aggregation.deterministic": aggregation.deterministic,
        "with participation.sampling_rate below 1": participation.sampling_rate == 1,
    }
    for needed, missing in wrong.items():
        if missing:
            raise ValueError(
                f"privacy.sampling = 'poisson' works only {needed}, because each version must use "
                "the updates of exactly the selected clients"
            )
