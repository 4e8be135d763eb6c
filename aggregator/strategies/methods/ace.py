"""ACE. Chang, Yao, Krishnamurthy, Shelton, Chakraborty, Swami, Oymak, Roy-Chowdhury: Mitigating
Participation Imbalance Bias in Asynchronous Federated Learning, arXiv 2511.19066. Every update
makes a step, which is the mean of the last updates of all N clients::

    h_i <- Delta_i for the client that answers; the other h_i do not change
    x_{t+1} <- x_t + eta (1/N) sum_j h_j

So fast clients do not count more than slow clients. The paper uses a gradient step -g. Fluffle uses
Delta, the result of a client's local training. The paper begins with a gradient of every client at
x_0. In Fluffle, h_i is 0 until client i sends its first update, as in CA2FL. So the run does not
wait for all clients, and its first steps are short. Values that are not trained (batch-norm
statistics) come from the newest update.

Like CA2FL, ACE stores N models in memory.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from fluffle.aggregator.strategies.arithmetic.server_optimizers import Sgd
from fluffle.aggregator.strategies.base import Parameters
from fluffle.aggregator.strategies.methods.ca2fl import Ca2fl
from fluffle.base.sizes import MB
from fluffle.schemas import Experiment
from fluffle.schemas.table_base import MayChange, Positive


@dataclass(frozen=True, slots=True)
class Ace(Ca2fl):
    """Moves the model after each update, by the mean of the last deltas of all clients."""

    name: ClassVar[str] = "ace"

    def among(self, updates: float) -> float:
        """Returns N, by which the buffer's sum is divided, because the new mean is
        h + (Delta_i - h_i) / N.
        """
        return self.clients


class AceParameters(Parameters):
    """After each update, take a step along the mean of all clients' last updates."""

    one_by_one: ClassVar[bool] = True
    of_everybody: ClassVar[bool] = True

    strategy: Literal["ace"] = "ace"
    #: The server's learning rate (eta). Each update counts in every step until the client's next
    #: update arrives. In total, an update has the same effect as in fedbuff with
    #: server_learning_rate = eta * quorum.
    server_learning_rate: Positive = 0.1
    #: The largest total size, in MB, of the last updates of all clients. If the updates could need
    #: more space, the run does not start.
    max_cache_mb: Annotated[Positive, MayChange()] = 1000.0

    def make(self, experiment: Experiment) -> Ace:
        """Make ACE for all clients of the experiment, including sites."""
        return Ace(
            Sgd(self.server_learning_rate), experiment.everybody, round(MB * self.max_cache_mb)
        )
