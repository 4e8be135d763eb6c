"""The task of a Flower app: each client is a node that runs the app's ClientApp."""

import os
from collections.abc import Callable, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.flower.earlier import stored_config
from fluffle.flower.generators import exclusive_rng, noise_repeats, seed_of
from fluffle.flower.metrics import merge_metrics
from fluffle.flower.nodes import Nodes
from fluffle.flower.replaced.captured_strategy import CapturedStrategy
from fluffle.flower.replaced.messages import (
    Arrays,
    RecordKeys,
    call_client,
    config_in,
    parse_train_reply,
    train_message,
)
from fluffle.flower.replaced.server_app import started_strategy
from fluffle.flower.serialisation import message_among
from fluffle.flower.task_parameters import TaskParameters
from fluffle.plugins.registry import FOLDER
from fluffle.schemas import UserError
from fluffle.schemas.tensors import tensors_sha256
from fluffle.worker.tasks.array_task import ArrayTask


class FlowerTask(ArrayTask):
    """A task that trains with the ClientApp of the Flower app in the folder ``FLUFFLE_TASK``."""

    seeds_generators = (
        False  # ``exclusive_rng`` seeds them, because it knows when noise must be secret
    )
    corrects_mode = False  # an app has the same results as in Flower

    def __init__(self, app: str, **parameters: Any) -> None:
        """app, parameters: see ``TaskParameters.to_parameters``."""
        self._sent = TaskParameters.of(app, **parameters)
        self._format = RecordKeys(**self._sent.format)
        self._names = [name for name, _, _ in self._sent.arrays]
        self._measured: tuple[Any, Mapping[str, float]] = None, {}

    def weights(self) -> Arrays:
        """Returns the arrays with which the ServerApp begins."""
        return self._started.initial(self._nodes)

    def empty_weights(self) -> Arrays:
        """See ``ArrayTask``. Workers need not run the ServerApp."""
        return {name: np.zeros(shape, dtype) for name, dtype, shape in self._sent.arrays}

    def client_indices(self, client: str) -> NDArray[np.int32]:
        """Returns one index, because an app reports its number of examples only after training."""
        return np.zeros(1, np.int32)

    def train(
        self,
        weights: dict[str, Any],
        client: str,
        rng: np.random.Generator,
        state: Arrays | None,
        version: int = 0,
        extras: Arrays | None = None,
    ) -> Any:
        """See ``ArrayTask``. On a grid, the extras are a message, and the reply is sent as extras.
        Otherwise they are the configuration, and Flower counts the training as round
        ``version + 1``.
        """
        nodes = self._nodes
        if of_grid := message_among(extras or {}):
            answer, kept = nodes.answer(of_grid, client, state)
            return weights, 1, {}, kept, answer
        config = config_in(extras) if extras else self._config(version, weights)
        message = train_message(self._format, weights, config, client)
        with exclusive_rng(nodes.seed_or_secret(int(rng.integers(2**32)))):
            reply, kept = nodes.reply(message, client, state)
        arrays, examples, metrics = parse_train_reply(self._format, reply, self._names)
        # An app may return only the arrays that clients share. The others keep their values.
        return {**weights, **arrays}, examples, metrics, kept

    def evaluate(
        self,
        weights: dict[str, Any],
        version: int = 0,
        state_of: Callable[[str], Arrays | None] = lambda client: None,
    ) -> Mapping[str, float]:
        """Returns the metrics that the app's server and its clients measure. Each client continues
        with the state that it kept after its newest training.

        Version 0 is evaluated twice, before the run and during the run, but the app is called only
        once.
        """
        key = version, tensors_sha256(weights)
        if key != self._measured[0]:
            self._measured = key, self._measure(weights, version, state_of)
        return self._measured[1]

    def _measure(
        self, weights: Arrays, version: int, state_of: Callable[[str], Arrays | None]
    ) -> Mapping[str, float]:
        def ask_client(message: Any, client: str) -> Any:
            return call_client(self._nodes, message, client, state_of(client))

        with exclusive_rng(seed_of(self.seed, version)):
            return merge_metrics(*self._started.evaluate(version, weights, ask_client))

    def _config(self, version: int, weights: Arrays) -> Mapping[str, Any]:
        """In a simulation, the first training of a version asks the strategy, so that it already
        knows the version's evaluation.
        """
        if self._sent.configs:
            return stored_config(self._sent, version + 1)
        started = self._started
        with exclusive_rng(seed_of(self.seed, version, 1)):
            return started.config(version + 1, weights)

    @cached_property
    def _folder(self) -> Path:
        """The app's folder on this machine."""
        folder = self.code_dir or os.environ.get(FOLDER)
        if not folder:
            raise UserError(
                f"Fluffle does not send code. Set {FOLDER} to the folder of the Flower app."
            )
        return Path(folder).resolve()

    @cached_property
    def _nodes(self) -> Nodes:
        sent = self._sent
        return Nodes(
            self._folder,
            sent.clientapp,
            self.clients,
            sent.run_config,
            sent.node_configs,
            self.seed,
            noise_repeats(),
        )

    @cached_property
    def _started(self) -> CapturedStrategy:
        return started_strategy(self._sent.serverapp, self._nodes)
