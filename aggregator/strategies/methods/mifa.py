"""MIFA. Gu, Huang, Zhang, Huang: Fast Federated Learning in the Presence of Arbitrary Device
Unavailability, arXiv 2106.04159. S_t are the clients of the buffer, and N is the number of all
clients::

    h_i     <- Delta_i for i in S_t; the other h_i do not change
    x_{t+1} <- x_t + eta (1/N) sum_j h_j

This is ACE's formula for a buffer of any size. The paper has eta = 1. It divides each Delta by the
clients' learning rate, and multiplies the mean by the current rate, which is the same as long as
this rate is constant. In Fluffle, h_i is 0 until client i sends its first update, so the run does
not wait for all clients. Values that are not trained (batch-norm statistics) are averaged.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from fluffle.aggregator.strategies.arithmetic.server_optimizers import Sgd
from fluffle.aggregator.strategies.arithmetic.summation import Sum
from fluffle.aggregator.strategies.base import Parameters, State
from fluffle.aggregator.strategies.methods.ca2fl import Ca2fl, mean_delta
from fluffle.base.sizes import MB
from fluffle.schemas import Experiment
from fluffle.schemas.table_base import MayChange, Positive
from fluffle.schemas.tensors import Array


@dataclass(frozen=True, slots=True)
class Mifa(Ca2fl):
    """Moves the model by the mean of the last deltas of all clients."""

    name: ClassVar[str] = "mifa"

    def direction(self, state: State, means: Mapping[str, Array], key: str, part: slice) -> Sum:
        """Returns the new mean. If a client has two updates in the buffer, the later one counts."""
        return mean_delta(means, key, part)


class MifaParameters(Parameters):
    """After each round, take a step along the mean of all clients' last updates."""

    of_everybody: ClassVar[bool] = True

    strategy: Literal["mifa"] = "mifa"
    #: The server's learning rate (eta). Each update counts in every step until the client's next
    #: update arrives.
    server_learning_rate: Positive = 1.0
    #: The largest total size, in MB, of the last updates of all clients. If the updates could need
    #: more space, the run does not start.
    max_cache_mb: Annotated[Positive, MayChange()] = 1000.0

    def make(self, experiment: Experiment) -> Mifa:
        """Make MIFA for all clients of the experiment, including sites."""
        most = round(MB * self.max_cache_mb)
        return Mifa(Sgd(self.server_learning_rate), experiment.everybody, most)
