"""What a ServerApp has started: a strategy with its first arrays, rounds and configurations.

``MessageApiStrategy`` is for apps that call ``strategy.start(…)``, and ``LegacyStrategy`` for older
apps with a ``server_fn``. The strategy's own code configures each round and evaluates; Fluffle
aggregates.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

from fluffle.flower.metrics import with_loss
from fluffle.flower.nodes import Nodes, client_of, node_of
from fluffle.flower.privacy import without_wrapper, wrapped_strategies
from fluffle.flower.releases import (
    ConfigRecord,
    EvaluateIns,
    GetParametersIns,
    Message,
    SimpleClientManager,
    ndarrays_to_parameters,
    parameters_to_ndarrays,
)
from fluffle.flower.releases import recorddict_compat as legacy
from fluffle.flower.replaced.messages import Arrays, RecordKeys, call_client, record_of
from fluffle.schemas import UserError

#: Sends a message to the ClientApp of this client, and returns its reply.
Ask = Callable[[Any, str], Any]
Metrics = Mapping[str, Any] | None


class CapturedStrategy(ABC):
    """The strategy that a ServerApp has started."""

    #: The strategy as the app has made it, and without Flower's wrapper for privacy.
    whole_strategy: Any
    strategy: Any
    rounds: int
    #: How long a round may take, in seconds. Default: as in Flower's newer interface.
    timeout_s: float = 3600.0
    format: RecordKeys
    #: The strategy's method that configures a training, and the others that Fluffle calls.
    configures: str
    called: Sequence[str]
    #: Objects with the names of their methods that Fluffle replaces.
    replaced: Sequence[tuple[Any, Sequence[str]]]
    #: Three of the strategy's attributes: the share of clients that train in a round, their
    #: smallest number in a round, and the number of clients for which the strategy waits.
    sizes: tuple[str, str, str]

    def __init__(self) -> None:
        #: What the server and the clients have measured in this process, by round.
        self.measured: dict[int, tuple[Metrics, Metrics]] = {}
        self._configured: list[dict[str, Any]] = []
        #: The newest model that the strategy has seen.
        self._newest: Arrays = {}

    @abstractmethod
    def initial(self, nodes: Nodes) -> Arrays:
        """Returns the arrays of version 0."""

    @abstractmethod
    def _configs(self, number: int) -> list[dict[str, Any]]:
        """Returns the configuration for each client of a round."""

    @abstractmethod
    def _measure(self, number: int, arrays: Arrays, ask: Ask) -> tuple[Metrics, Metrics]:
        """See ``evaluate``."""

    def evaluate(self, number: int, arrays: Arrays, ask: Ask) -> tuple[Metrics, Metrics]:
        """Returns the metrics after this round: those of the server, and those of the clients."""
        self._newest = arrays
        self.measured[number] = self._measure(number, arrays, ask)
        return self.measured[number]

    def config(self, number: int, arrays: Arrays | None = None) -> dict[str, Any]:
        """Returns the configuration that clients receive in this round. The strategy configures
        each round once, and in order, when it is first needed.

        arrays: the model of this round, if it is known. Raises: UserError if the clients of a round
        receive different configurations.
        """
        while len(self._configured) < number:
            self._newest = self._newest if arrays is None else arrays
            self._configured.append(self._only_config(len(self._configured) + 1))
        return self._configured[number - 1]

    def _only_config(self, number: int) -> dict[str, Any]:
        configs = self._configs(number)
        method = f"{type(self.strategy).__name__}.{self.configures}"
        if not configs:
            raise UserError(f"{method} selects no client for round {number}")
        if any(config != configs[0] for config in configs):
            raise UserError(
                f"{method} sends different configurations to the clients of one version. With "
                "Fluffle's strategies, all these clients must get the same configuration."
            )
        return configs[0]

    def cohort(self, clients: int) -> int:
        """Returns how many clients train in a round."""
        share, least, _ = self.sizes
        return max(int(clients * self._size(share, 1.0)), int(self._size(least, 1)))

    def least(self) -> int:
        """Returns the number of clients for which the strategy waits before a round."""
        return max(self.cohort(1), int(self._size(self.sizes[2], 1)))

    def _enough_to_configure(self, clients: int) -> int:
        """Returns how many clients the strategy must see to configure a round without waiting."""
        return self.least() if self._size(self.sizes[2], 0) else clients

    def _size(self, name: str, default: float) -> float:
        """Returns one of ``sizes``, from the strategy or from a strategy that it wraps."""
        strategies = wrapped_strategies(self.strategy)
        return next((getattr(one, name) for one in strategies if hasattr(one, name)), default)


class ListOfNodes:
    """The ``Grid`` that a ServerApp receives. It lists the nodes, but cannot send messages."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.run = SimpleNamespace(run_id=1)

    def get_node_ids(self) -> list[int]:
        """Returns the ids of all nodes."""
        return [node_of(str(client)) for client in range(self.count)]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        raise UserError(
            f"the ServerApp uses grid.{name}, so it has its own training loop, which Fluffle's "
            "strategies cannot replace. To run the app as it is, set no key of [aggregation]."
        )


class MessageApiStrategy(CapturedStrategy):
    """A strategy of Flower's newer API. A ServerApp has started it with ``strategy.start(…)``."""

    configures = "configure_train"
    sizes = ("fraction_train", "min_train_nodes", "min_available_nodes")

    def __init__(
        self,
        strategy: Any,
        grid: ListOfNodes,
        initial_arrays: Any,
        num_rounds: int = 3,
        timeout: float = 3600,
        train_config: Any = None,
        evaluate_config: Any = None,
        evaluate_fn: Callable[[int, Any], Any] | None = None,
        should_stop: object = None,
    ) -> None:
        """The arguments of ``strategy.start``, with their defaults."""
        if should_stop is not None:
            raise UserError(
                "Fluffle's strategies would not call should_stop. Remove it, and set "
                "experiment.patience or experiment.target_value."
            )
        super().__init__()
        self.whole_strategy = strategy
        self.strategy = strategy = without_wrapper(strategy)
        self.rounds = num_rounds
        self.timeout_s = timeout or self.timeout_s
        self.called = ["configure_evaluate", "aggregate_evaluate"]
        self.called += ["evaluate_fn"] if evaluate_fn else []
        self.replaced = [(strategy, ["aggregate_train", "start"])]
        self._grid = grid
        self._initial = initial_arrays
        self._train = train_config if train_config is not None else ConfigRecord()
        self._evaluate = evaluate_config if evaluate_config is not None else ConfigRecord()
        self._evaluate_fn = evaluate_fn
        names = ("arrayrecord_key", "configrecord_key", "weighted_by_key")
        self.format = RecordKeys(
            False, *(getattr(strategy, n) for n in names if hasattr(strategy, n))
        )

    def initial(self, nodes: Nodes) -> Arrays:
        """See ``CapturedStrategy``."""
        return {name: array.numpy() for name, array in self._initial.items()}

    def _configs(self, number: int) -> list[dict[str, Any]]:
        few = ListOfNodes(self._enough_to_configure(self._grid.count))  # each message takes time
        arrays = record_of(self._newest) if self._newest else self._initial
        sent = self.strategy.configure_train(number, arrays, self._train, few)
        contents = [message.content for message in sent]
        expected = {self.format.arrays, self.format.config}
        if more := set[str]().union(*contents) - expected:
            raise UserError(
                f"{type(self.strategy).__name__}.configure_train sends {sorted(more)[0]!r}. "
                "Fluffle's strategies send only the model's arrays and a configuration."
            )
        return [dict(content[self.format.config]) for content in contents]

    def _measure(self, number: int, arrays: Arrays, ask: Ask) -> tuple[Metrics, Metrics]:
        record = record_of(arrays)
        of_server = self._evaluate_fn(number, record) if self._evaluate_fn else None
        sent = self.strategy.configure_evaluate(number, record, self._evaluate, self._grid)
        replies = [ask(one, client_of(one.metadata.dst_node_id)) for one in sent]
        of_clients = self.strategy.aggregate_evaluate(number, replies) if replies else None
        return of_server, of_clients


class LegacyStrategy(CapturedStrategy):
    """A strategy of Flower's older API, from the ``ServerAppComponents`` of a ``server_fn``."""

    format = RecordKeys(older=True)
    configures = "configure_fit"
    called = ("initialize_parameters", "evaluate", "configure_evaluate", "aggregate_evaluate")
    sizes = ("fraction_fit", "min_fit_clients", "min_available_clients")

    def __init__(
        self, server: Any, strategy: Any, grid: ListOfNodes, config: Any, client_manager: Any
    ) -> None:
        super().__init__()
        self.whole_strategy = strategy if server is None else server.strategy
        self.strategy = without_wrapper(self.whole_strategy)
        self.replaced = [
            (self.strategy, ["aggregate_fit"]),
            (server, ["fit", "fit_round"]),
            (client_manager if server is None else server.client_manager(), ["sample"]),
        ]
        self.rounds = getattr(config, "num_rounds", 1)
        self.timeout_s = getattr(config, "round_timeout", None) or self.timeout_s
        self._clients = SimpleClientManager()
        self._few = SimpleClientManager()
        few = self._enough_to_configure(grid.count)
        for manager, count in ((self._clients, grid.count), (self._few, few)):
            for client in range(count):
                proxy: Any = _Proxy(str(client))
                manager.register(proxy)
        self._initial: Any = None

    def initial(self, nodes: Nodes) -> Arrays:
        """Returns the arrays of version 0. If the strategy has none, a client provides them."""
        if self._initial is None:
            self._initial = self.strategy.initialize_parameters(client_manager=self._clients)
        if self._initial is None:
            content = legacy.getparametersins_to_recorddict(GetParametersIns({}))
            asked = Message(content, dst_node_id=node_of("0"), message_type="get_parameters")
            reply = call_client(nodes, asked, "0")
            if reply.has_error():
                raise UserError(f"the client has no initial parameters: {reply.error.reason}")
            found = legacy.recorddict_to_getparametersres(reply.content, keep_input=True)
            self._initial = found.parameters
        return {str(at): one for at, one in enumerate(parameters_to_ndarrays(self._initial))}

    def _configs(self, number: int) -> list[dict[str, Any]]:
        arrays = ndarrays_to_parameters([*self._newest.values()]) if self._newest else self._initial
        sent = self.strategy.configure_fit(number, arrays, self._few)
        return [dict(instruction.config) for _, instruction in sent]

    def _measure(self, number: int, arrays: Arrays, ask: Ask) -> tuple[Metrics, Metrics]:
        parameters = ndarrays_to_parameters([*arrays.values()])
        of_server = with_loss(self.strategy.evaluate(number, parameters))
        results: list[Any] = []
        failures: list[BaseException] = []
        for proxy, configured in self.strategy.configure_evaluate(
            number, parameters, self._clients
        ):
            instruction = EvaluateIns(configured.parameters, configured.config)
            content = legacy.evaluateins_to_recorddict(instruction, keep_input=True)
            node = node_of(proxy.cid)
            reply = ask(Message(content, dst_node_id=node, message_type="evaluate"), proxy.cid)
            if reply.has_error():
                failures.append(UserError(reply.error.reason))
            else:
                results.append((proxy, legacy.recorddict_to_evaluateres(reply.content)))
        if not results:
            return of_server, {}
        return of_server, with_loss(self.strategy.aggregate_evaluate(number, results, failures))


class _Proxy:
    """What a strategy of the older interface knows of a client."""

    def __init__(self, cid: str) -> None:
        self.cid = cid
        self.node_id = node_of(cid)
        self.properties: dict[str, Any] = {}
