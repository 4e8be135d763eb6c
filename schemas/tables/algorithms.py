"""Client algorithms and their parameters.

SCAFFOLD, FedNova and FedDyn are strategies whose clients need an algorithm of their own. The
strategy is in aggregator/strategies/, and its algorithm in worker/training/algorithms/, in a file
with the same name. A strategy's attribute ``asks`` names this algorithm, which runs unless the key
``training.algorithm`` names another one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Literal

from pydantic import Field, ValidationError

from fluffle.plugins.registry import ALGORITHM, STRATEGY, TASK
from fluffle.plugins.user_code import is_custom
from fluffle.schemas.table import NoEffect, NonNegative, Positive, Table

if TYPE_CHECKING:
    from fluffle.schemas.experiment import Experiment
    from fluffle.schemas.tables.training import TrainingTable

#: What a strategy may require of clients besides the update: SCAFFOLD's control variates (arXiv
#: 1910.06378, equation 4, option I or II), FedNova's ||a||_1 (arXiv 2007.07481, equation 5),
#: FedDyn's regularised loss (arXiv 2111.04263).
Asks = Literal["control-variate-I", "control-variate-II", "normaliser", "feddyn"]


class FedProxParameters(Table):
    """FedProx has no parameters here: its mu is ``training.proximal_mu``."""


class MoonParameters(Table):
    """MOON (arXiv 2103.16257)."""

    #: The weight of the contrastive loss.
    mu: Positive = 1.0
    #: The temperature of the contrastive loss.
    temperature: Positive = 0.5


class DittoParameters(Table):
    """Ditto (arXiv 2012.04221)."""

    #: How strongly the personal model is pulled towards the global one (lambda).
    pull: NonNegative = 1.0


class FedRepParameters(Table):
    """FedRep (arXiv 2102.07078). ``[weights] keep`` selects the heads."""

    #: How many of ``training.epochs`` train the head. The other epochs train the body. Default: all
    #: epochs except one.
    head_epochs: int | None = Field(None, ge=1)


#: The values of ``training.algorithm``, each with its ``training.algorithm_parameters``.
ALGORITHMS: Mapping[str, type[Table]] = {
    "fedprox": FedProxParameters,
    "moon": MoonParameters,
    "ditto": DittoParameters,
    "fedrep": FedRepParameters,
}
#: Algorithms whose clients keep state between turns.
WITH_STATE = ("moon", "ditto")
#: Strategies that include an algorithm for their clients.
OF_STRATEGY = ("scaffold", "fednova", "feddyn")


def asked_of_clients(asks: Asks | None, training: TrainingTable) -> Asks | None:
    """Returns the algorithm that comes with a strategy; None if the experiment has its own."""
    if asks == "normaliser" and training.algorithm in (None, "fedprox"):
        return asks  # FedNova's client has the proximal term
    return None if training.algorithm or training.proximal_mu else asks


def may_read_extras(experiment: Experiment) -> bool:
    """Returns whether a user's algorithm runs with a strategy that may send extras."""
    strategy = experiment.aggregation.strategy
    may_send = strategy in OF_STRATEGY or strategy not in STRATEGY.own
    return may_send and experiment.training.algorithm not in (None, *ALGORITHMS)


def state_of(asks: Asks | None, algorithm: str | None, keep_state: bool | None) -> bool:
    """Returns whether the algorithm's clients keep a state from one training to the next."""
    asked = asks in ("control-variate-I", "control-variate-II", "feddyn")
    return asked or algorithm in WITH_STATE or bool(keep_state)


def check_algorithm(experiment: Experiment) -> None:
    """Check that ``training.algorithm`` fits the rest of the experiment. Raises: ValueError if the
    algorithm does not fit; NoEffect for a key that has no effect.
    """
    training = experiment.training
    task = experiment.task.name
    name = training.algorithm
    parameters = training.algorithm_parameters
    strategy = experiment.aggregation.strategy
    with_fluffle = not is_custom(task) and task not in TASK.installed()
    if training.keep_state and (name is None or name in ALGORITHMS) and with_fluffle:
        raise NoEffect(
            "training.keep_state",
            "unless the task is an ArrayTask, or the algorithm comes from a file "
            "(training.algorithm = 'FILE.py:Class')",
        )
    if name is None:
        if parameters is not None:
            raise NoEffect("training.algorithm_parameters", "without training.algorithm")
        return
    if (
        strategy in OF_STRATEGY
        and name in ALGORITHMS
        and (name, strategy) != ("fedprox", "fednova")
    ):
        raise ValueError(f"{strategy} has its own client algorithm: remove training.algorithm")
    if name not in ALGORITHMS:
        return
    try:
        ALGORITHMS[name].model_validate(parameters or {})
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(["training.algorithm_parameters", *map(str, first["loc"])])
        known = ", ".join(ALGORITHMS[name].model_fields) or "none"
        raise ValueError(f"{where}: {first['msg']} (the parameters of {name}: {known})") from None


def check_fedrep(experiment: Experiment) -> None:
    """Checks that each training has epochs for both of FedRep's phases. Raises: ValueError."""
    training = experiment.training
    devices = experiment.devices
    if not experiment.keeps_weights:
        raise ValueError(
            "training.algorithm = 'fedrep' needs the key weights.keep, which selects the client's "
            'own layers, for example keep = ["head/*"]'
        )
    head = FedRepParameters.model_validate(training.algorithm_parameters or {}).head_epochs
    if training.epochs <= (head or 1):
        raise ValueError(
            f"fedrep: training.epochs = {training.epochs} must be larger than "
            f"training.algorithm_parameters.head_epochs ({head or 1}), because the shared layers "
            "train in the remaining epochs"
        )
    if devices and devices.effective("stragglers"):
        raise ValueError(
            "fedrep does not work with devices.stragglers. Stragglers train fewer epochs, so they "
            "might not train the shared layers. Set stragglers = 0"
        )
    for key in ("gradient_accumulation_steps", "use_ema"):
        if (training.optimizer_parameters or {}).get(key):
            raise ValueError(
                f"fedrep does not work with training.optimizer_parameters.{key}: remove it"
            )


def refuse_unknown(name: str | None) -> None:
    """Raises: ValueError if there is no algorithm with this name."""
    if name in OF_STRATEGY:
        raise ValueError(
            f"training.algorithm = {name!r} belongs to a strategy: set aggregation.strategy = "
            f"{name!r} instead"
        )
    if name is not None:
        ALGORITHM.check_name("training.algorithm", name)
