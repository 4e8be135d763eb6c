"""A strategy has parameters, and three pure functions on a dict of arrays, as in the library
FedJAX.

The prefix of a key in the state tells what the array is for:

- ``model/<group>/<i>``: the global model, in the dtypes of the Keras model;
- ``server/…``: the arrays that a server optimizer keeps between versions;
- ``cache/<entry>/…``: the arrays that the server keeps for one client. The ledger writes only the
  entries that have changed. Fluffle's own strategies replace these arrays and never change them in
  place, so that the ledger need not read them;
- ``buffer/…``: float64 sums over the updates since the last version. A state without
  ``buffer/`` keys has an empty buffer.

The functions are pure: no I/O, no clock, no random numbers, and the same result for the same
arguments. ``accept`` may change the arrays in the state that it receives, because no other code
uses them. ``fluffle.aggregator.strategies.extras`` describes further, optional methods.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, Protocol, runtime_checkable

from fluffle.schemas import ClientUpdate, Experiment, Tensors
from fluffle.schemas.tables.aggregation import AggregationTable
from fluffle.schemas.tables.algorithms import Asks
from fluffle.schemas.tensors import SENT, Spec, spec, without_received

State = Tensors
#: The prefix of the weights from which clients train, if a strategy has ``evaluated_model``. The
#: evaluated weights are then ``model/…``, because they are stored and exported as the version.
SENT_STATE = f"server/{SENT}"


class Strategy(Protocol):
    """Defines how the updates in a buffer become the next version of the model.

    A strategy keeps everything in its state, which is a dict of NumPy arrays. Names that begin with
    ``model/`` are the model, those with ``buffer/`` collect the updates for the next version, and
    those with ``server/`` stay from one version to the next. Names that begin with
    ``cache/CLIENT/`` stay too, and are stored only if an array of this client has changed.

    Example:
        This strategy adds the mean of the clients' changes to the model:

        >>> import numpy as np
        >>> import fluffle as fl
        >>> from types import SimpleNamespace
        >>> class Mean:
        ...     sends = "changes"
        ...     def init(self, weights):
        ...         return fl.with_model(weights)
        ...     def accept(self, state, update, staleness):
        ...         return fl.add_to_buffer(state, 1.0, update.tensors)
        ...     def step(self, state):
        ...         count = fl.buffered(state, "updates")
        ...         return fl.next_version(state, lambda key, w, total: w + total / count)
        >>> strategy = Mean()
        >>> state = strategy.init({"trainable/0": np.zeros(2, np.float32)})
        >>> for delta in ([1, 2], [3, 4]):
        ...     sent = SimpleNamespace(tensors={"trainable/0": np.array(delta, np.float32)})
        ...     state = strategy.accept(state, sent, 0)
        >>> strategy.step(state)
        {'model/trainable/0': array([2., 3.], dtype=float32)}
    """

    @property
    def sends(self) -> Literal["delta", "weights"]:
        """What the clients' updates contain: "changes", "weights" or "delta".

        With "changes", the strategy gets the change of each trained tensor, and Fluffle itself
        averages the other tensors, such as the statistics of batch normalisation. With "weights",
        it gets the new values of all tensors. With "delta", it gets the changes of the
        ``trainable/`` tensors and the values of the ``non_trainable/`` ones.
        """
        ...

    def init(self, weights: Tensors) -> State:
        """Make the first state.

        If your method also has an argument ``seed``, it gets the run's seed.

        Args:
            weights: The weights of version 0.

        Returns:
            The state at version 0.
        """
        ...

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add an update to the buffer.

        Args:
            state: The current state.
            update: The client's update, whose arrays are in ``update.tensors``.
            staleness: The number of versions that were made since the version from which the client
                trained.

        Returns:
            The state with the update in its buffer.
        """
        ...

    def step(self, state: State) -> State:
        """Make the next version from the buffer.

        Args:
            state: The current state.

        Returns:
            The state of the next version, with an empty buffer.
        """
        ...


class Parameters(AggregationTable):
    """The ``[aggregation]`` table of one strategy, with the common keys and the strategy's own
    keys.

    A subclass in this package is registered under the name in its field ``strategy``. The type of
    this field must be a ``Literal`` with one value.
    """

    @abstractmethod
    def make(self, experiment: Experiment) -> Strategy:
        """Make the strategy with these parameters."""


@runtime_checkable
class Reshaping(Protocol):
    """A further method of a strategy whose updates do not have the same tensors as the model."""

    def update_spec(self, model: Tensors) -> Spec:
        """Returns the expected names, dtypes and shapes of an update."""
        ...


class Summing(ABC):
    """A strategy whose buffer has only sums. A strategy with sums can add many updates in one call,
    which is faster than one call for each update, with the same result.
    """

    __slots__ = ()

    @abstractmethod
    def accept_all(self, state: State, updates: Sequence[tuple[ClientUpdate, int]]) -> State:
        """Add these updates to the buffer, in this order. Each update comes with its staleness."""

    def accept(self, state: State, update: ClientUpdate, staleness: int) -> State:
        """Add an update to the buffer."""
        return self.accept_all(state, [(update, staleness)])


@runtime_checkable
class Evaluating(Protocol):
    """An additional method for strategies that use the results of evaluations.

    The strategy receives one evaluation per version, in the order of versions, and always before a
    new version is made. For each evaluation, the ledger stores the first version that the strategy
    made after it received the evaluation.
    """

    def on_evaluation(self, state: State, version: int, metrics: Mapping[str, float]) -> State:
        """Returns the state after this evaluation. Like all methods of a strategy, this method must
        not use clocks, files or random numbers.
        """
        ...


def unwrap_strategy(strategy: Strategy) -> Strategy:
    """Returns the strategy inside all wrappers."""
    inner: Strategy | None = getattr(strategy, "inner", None)
    return strategy if inner is None else unwrap_strategy(inner)


def listener_of(strategy: Strategy) -> Evaluating | None:
    """Returns the strategy that receives evaluations: this strategy, or the strategy that it wraps.
    Returns None if no strategy needs evaluations.
    """
    if isinstance(strategy, Evaluating):
        return strategy
    inner: Strategy | None = getattr(strategy, "inner", None)
    return None if inner is None else listener_of(inner)


def with_evaluations(
    strategy: Strategy, state: State, evaluations: Iterable[tuple[int, Mapping[str, float]]]
) -> State:
    """Pass evaluations to the strategy. Each evaluation is a pair of a version and its metrics.
    Returns the strategy's new state.
    """
    listener = listener_of(strategy)
    if listener is not None:
        for version, metrics in evaluations:
            state = listener.on_evaluation(state, version, metrics)
    return state


def default_algorithm(strategy: Strategy) -> Asks | None:
    """Returns the client algorithm that runs with this strategy if the experiment names none."""
    return getattr(strategy, "asks", None)


def broadcast_of(strategy: Strategy, state: State) -> Tensors:
    """Returns the tensors of a version's message: its weights, the weights from which clients
    train if these are others, and the extras for all clients.
    """
    tensors = model_of(state)
    if hasattr(strategy, "evaluated_model"):
        sent = [key for key in state if key.startswith(SENT_STATE)]
        tensors |= {key.removeprefix("server/"): state[key] for key in sent}
    if hasattr(strategy, "broadcast"):
        tensors |= strategy.broadcast(state)
    return tensors


def update_spec(strategy: Strategy, model: Tensors) -> Spec:
    """Returns the names, dtypes and shapes that every update must have."""
    if isinstance(strategy, Reshaping):
        return strategy.update_spec(model)
    extras = strategy.wants(model) if hasattr(strategy, "wants") else {}
    return spec(without_received(model) | extras)


def model_of(state: State) -> Tensors:
    """Returns the global model that a strategy's state contains."""
    return {k.removeprefix("model/"): a for k, a in state.items() if k.startswith("model/")}
