"""Norm bounding. Sun, Kairouz, Suresh, McMahan: Can You Really Backdoor Federated Learning?,
arXiv 1911.07963, section 4, for the n updates of the buffer::

    Delta = (1/n) sum_i Delta_i / max(1, |Delta_i| / M)
    x <- ServerOpt(x, Delta)

|Delta_i| is the Euclidean norm over all ``trainable`` tensors, so no update moves the model by more
than M / n. The numbers of examples are ignored, because a bad client may claim any number. Values
that are not trained (batch-norm statistics) are averaged without a bound, so ``median`` is safer
for models with such values. Norm bounding stores only one sum, like FedBuff. s(tau) scales the
deltas of stale updates.
"""

from dataclasses import dataclass
from typing import Literal

from fluffle.aggregator.strategies.arithmetic.clipping import global_norm
from fluffle.aggregator.strategies.arithmetic.server_optimizers import OptimizerParameters
from fluffle.aggregator.strategies.arithmetic.staleness_weights import Staleness, constant
from fluffle.aggregator.strategies.arithmetic.state_operations import (
    Optimized,
    add_to_buffer,
    is_non_trainable,
)
from fluffle.aggregator.strategies.base import State
from fluffle.schemas import ClientUpdate, Experiment
from fluffle.schemas.table_base import Positive


@dataclass(frozen=True, slots=True)
class NormBounding(Optimized):
    """Averages the deltas. Deltas that are larger than ``bound`` (M) are scaled down first."""

    bound: float
    s: Staleness = constant

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add the update to the buffer: sum += s(tau) Delta / max(1, |Delta| / M)"""
        deltas = {k: array for k, array in update.tensors.items() if not is_non_trainable(k)}
        norm = global_norm(deltas)
        s = self.s(staleness)
        return add_to_buffer(state, s / max(1.0, norm / self.bound), update.tensors, value_weight=s)


class NormBoundingParameters(OptimizerParameters):
    """Scale down updates whose norm is too large, then average all updates."""

    strategy: Literal["norm-bounding"] = "norm-bounding"
    #: Larger updates are scaled down to this L2 norm (M). Required.
    norm_bound: Positive | None = None

    def check(self, experiment: Experiment) -> None:
        """The parameter norm_bound (M) has no default. Raises: ValueError if it is missing."""
        if self.norm_bound is None:
            raise ValueError(
                "norm-bounding needs aggregation.norm_bound, the largest norm of an update. "
                "Larger updates are scaled down to this norm."
            )

    def make(self, experiment: Experiment) -> NormBounding:
        """Make the strategy ``norm-bounding`` with these parameters."""
        assert self.norm_bound is not None, "check() has made sure that it is set"
        return NormBounding(self.optimizer, self.norm_bound, self.s)
