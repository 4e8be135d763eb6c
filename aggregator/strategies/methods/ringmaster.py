"""Ringmaster. Maranjyan, Tyurin, Richtárik: Ringmaster ASGD: The First Asynchronous SGD with
Optimal Time Complexity, arXiv 2501.16168, Algorithm 4::

    if delta < R:  x_{k+1} <- x_k + eta Delta;  k <- k + 1
    else:          ignore what arrived

delta is the staleness of the update, and R is ``aggregation.delay_threshold``. The paper uses a
gradient step -gamma g. Fluffle uses Delta, the result of a client's local training. Staler updates
are rejected as ``too_stale`` before the strategy receives them (``staleness_limit`` is R - 1). The
ledger records the rejected update, and its client gets the next turn at once. With
``participation.stop_stale``, a training is stopped when its delta reaches R, and starts again from
the newest version (Algorithm 5). Values that are not trained (batch-norm statistics) come from the
update.
"""

from typing import ClassVar, Literal

from pydantic import Field

from fluffle.aggregator.strategies.arithmetic.server_optimizers import Sgd
from fluffle.aggregator.strategies.arithmetic.staleness_weights import StalenessParameters
from fluffle.aggregator.strategies.methods.fedbuff import FedBuff
from fluffle.schemas import Experiment
from fluffle.schemas.table_base import Positive


class RingmasterParameters(StalenessParameters):
    """Add each update to the model if it is not too stale."""

    one_by_one: ClassVar[bool] = True
    private: ClassVar[bool] = True

    strategy: Literal["ringmaster"] = "ringmaster"
    #: Updates with this staleness or more are ignored (R). Required.
    delay_threshold: int | None = Field(None, ge=1)
    #: The server's learning rate (eta).
    server_learning_rate: Positive = 1.0

    def check(self, experiment: Experiment) -> None:
        """The parameter delay_threshold (R) has no default. Raises: ValueError if it is missing."""
        if self.delay_threshold is None:
            raise ValueError(
                "ringmaster needs aggregation.delay_threshold. Updates with this staleness or more "
                "are ignored."
            )

    @property
    def staleness_limit(self) -> int | None:
        """Returns R - 1 or ``max_staleness``, whichever is smaller."""
        limits = [self.max_staleness, self.delay_threshold and self.delay_threshold - 1]
        return min((limit for limit in limits if limit is not None), default=None)

    def make(self, experiment: Experiment) -> FedBuff:
        """Make FedBuff with K = 1. ``staleness_limit`` rejects updates whose staleness is R or
        more.
        """
        return FedBuff(Sgd(self.server_learning_rate), self.s)
