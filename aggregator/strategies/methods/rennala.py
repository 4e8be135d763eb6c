"""Rennala. Tyurin, Richtárik: Optimal Time Complexities of Parallel Stochastic Optimization Methods
Under a Fixed Computation Model, arXiv 2305.12387, Method 4::

    collect:  if k' = k:  g <- g + grad / S;  s <- s + 1    until s = S; older updates are ignored
    step:     x_{k+1} <- x_k + eta (1/S) sum_i Delta_i

k' is the version that an update was trained from, and S is ``aggregation.quorum``. So each version
uses exactly S updates, which all started from the newest model. Most of these updates come from
fast clients. The paper uses a gradient step -gamma grad. Fluffle uses Delta, the result of a
client's local training. Older updates are rejected as ``too_stale`` before the strategy receives
them (``staleness_limit`` is 0). A deadline never makes a version from fewer than S updates. Values
that are not trained (batch-norm statistics) are averaged. The paper's workers always finish their
training. With ``participation.stop_stale``, Fluffle's workers stop a training if its result would
be ignored.
"""

from typing import ClassVar, Literal

from fluffle.aggregator.strategies.arithmetic.server_optimizers import Sgd
from fluffle.aggregator.strategies.arithmetic.staleness_weights import constant
from fluffle.aggregator.strategies.base import Parameters
from fluffle.aggregator.strategies.methods.fedbuff import FedBuff
from fluffle.schemas import Experiment
from fluffle.schemas.table_base import Positive


class RennalaParameters(Parameters):
    """Average a fixed number of updates that started from the newest version. Older updates are
    ignored.
    """

    private: ClassVar[bool] = True

    strategy: Literal["rennala"] = "rennala"
    #: The server's learning rate (eta).
    server_learning_rate: Positive = 1.0

    def check(self, experiment: Experiment) -> None:
        """Raises: ValueError if ``max_staleness`` allows stale updates. Rennala ignores them."""
        if self.max_staleness:
            raise ValueError(
                "rennala already ignores stale updates. Remove aggregation.max_staleness."
            )

    def least_updates(self, quorum: int) -> int:
        """Returns the quorum S, because a version needs all S updates."""
        return quorum

    @property
    def staleness_limit(self) -> int | None:
        """Returns 0: an update must start from the newest version."""
        return 0

    def make(self, experiment: Experiment) -> FedBuff:
        """Make FedBuff. The quorum is S, and ``staleness_limit`` rejects stale updates."""
        return FedBuff(Sgd(self.server_learning_rate), constant)
