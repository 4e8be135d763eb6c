"""FedNova at the client. aggregator/strategies/methods/fednova.py is the aggregator's half. Wang,
Liu, Liang, Joshi, Poor: Tackling the Objective Inconsistency Problem in Heterogeneous Federated
Optimization, arXiv 2007.07481, section 4.

A local solver adds up its tau gradients G with the weights a, so that y - x = -eta G a::

    SGD        a = (1, …, 1)                                    ||a||_1 = tau
    momentum   a = (1 - rho^tau, …, 1 - rho) / (1 - rho)
    proximal   a = ((1 - alpha)^(tau-1), …, 1), alpha = eta mu

The client sends ||a||_1 with the update (``fednova/norm``, float64). To find ``a``, Fluffle gives
the solver one gradient of 1, followed by zeros, and takes the solver's response. This method gives
the same result as the paper's formulas, and also works for Nesterov's momentum and for
combinations. Weight decay and clipping belong to the gradients G, and do not change ``a``.
"""

import numpy as np

from fluffle.schemas import Tensors
from fluffle.schemas.tables.training import TrainingTable
from fluffle.worker.training.algorithms.base import After, Turn
from fluffle.worker.training.algorithms.fedprox import FedProx


def norm(table: TrainingTable, steps: int) -> float:
    """Returns ||a||_1, the amount of local work, for ``steps`` steps of SGD with the table's
    momentum and proximal term.
    """
    rho = table.momentum
    pull = table.rate * (table.proximal_mu or 0.0)
    moved = velocity = total = 0.0  # in units of eta
    for step in range(steps):
        gradient = (1.0 if step == 0 else 0.0) - pull * moved
        velocity = rho * velocity + gradient
        moved += rho * velocity + gradient if table.nesterov else velocity
        total += abs(moved)
    return total


class FedNova(FedProx):
    """Plain training that also sends ||a||_1, the amount of local work."""

    def __init__(self, mu: float = 0.0) -> None:
        """mu: the strength of the proximal term."""
        super().__init__(mu)

    def after(self, turn: Turn, local: Tensors) -> After:
        """Returns ||a||_1, the amount of local work, to send it with the update."""
        own = {"proximal_mu": self._mu, "learning_rate": turn.learning_rate}
        table = turn.plan.training.model_copy(update=own)
        return After({"fednova/norm": np.array(norm(table, turn.steps))})
