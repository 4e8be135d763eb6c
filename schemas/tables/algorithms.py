"""Client algorithms and their parameters.

SCAFFOLD, FedNova and FedDyn are strategies whose clients need an algorithm of their own. The
strategy is in aggregator/strategies/, and its algorithm in worker/training/algorithms/, in a file
with the same name. A strategy's attribute ``asks`` names this algorithm, which runs unless the key
``training.algorithm`` names another one.
"""

from collections.abc import Mapping
from typing import Literal

from pydantic import Field

from fluffle.plugins.registry import STRATEGY
from fluffle.schemas.table_base import NonNegative, Positive, Table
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


def implied_algorithm(asks: Asks | None, training: TrainingTable) -> Asks | None:
    """Returns the algorithm that comes with a strategy; None if the experiment has its own."""
    if asks == "normaliser" and training.algorithm in (None, "fedprox"):
        return asks  # FedNova's client has the proximal term
    return None if training.algorithm or training.proximal_mu else asks


def may_read_extras(strategy: str, training: TrainingTable) -> bool:
    """Returns whether a user's algorithm runs with a strategy that may send extras."""
    may_send = strategy in OF_STRATEGY or strategy not in STRATEGY.own
    return may_send and training.algorithm not in (None, *ALGORITHMS)


def clients_keep_state(asks: Asks | None, algorithm: str | None, keep_state: bool | None) -> bool:
    """Returns whether the algorithm's clients keep a state from one training to the next."""
    asked = asks in ("control-variate-I", "control-variate-II", "feddyn")
    return asked or algorithm in WITH_STATE or bool(keep_state)
