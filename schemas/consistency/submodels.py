"""The settings with which a turn cannot have a submodel."""

from fluffle.schemas.settings import Settings
from fluffle.schemas.tables.aggregation import ROBUST
from fluffle.schemas.tables.algorithms import OF_STRATEGY


def submodel_conflict(experiment: Settings) -> str | None:
    """Returns the first setting that needs whole models, with the reason; None if there is none."""
    strategy = experiment.aggregation.strategy
    conflicts = {
        "participation.residents: sites have no turns": experiment.residents,
        "[privacy], which protects only updates of the whole model": experiment.privacy,
        "[dp_sgd], whose noise changes every weight": experiment.dp_sgd,
        "[secure_aggregation], which adds only updates of one size": experiment.secure_aggregation,
        "[[update]], whose steps need updates of one size": experiment.update,
        "transfer.bits, which needs updates of one size": experiment.bits,
        "weights.receive, which needs whole models": experiment.weights
        and experiment.weights.receive,
        f"{strategy}, whose clients correct every weight": strategy in OF_STRATEGY,
        f"{strategy}, which would take the missing values for votes": strategy in ROBUST,
    }
    return next((setting for setting, is_set in conflicts.items() if is_set), None)


def check_lora_ranks(experiment: Settings) -> None:
    """Raises: ValueError if ``participation.lora_ranks`` does not fit the experiment."""
    ranks = experiment.participation.lora_ranks
    if ranks is None:
        return
    if setting := submodel_conflict(experiment):
        raise ValueError(
            f"participation.lora_ranks does not work with {setting}. Remove one of the two"
        )
    if len(ranks) > experiment.task.clients:
        raise ValueError(
            f"participation.lora_ranks has {len(ranks)} ranks, but task.clients is "
            f"{experiment.task.clients}"
        )
