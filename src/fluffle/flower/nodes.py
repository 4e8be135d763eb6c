"""The nodes of a run: each client runs the app's ClientApp with a ``Context`` of its own."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from fluffle.flower.apps import explain_app_errors, load
from fluffle.flower.generators import exclusive_rng, seed_of
from fluffle.flower.releases import Context, Message, RecordDict, pack_records, unpack_records
from fluffle.flower.serialisation import message_of, tensors_of
from fluffle.schemas import Tensors, UserError

#: The ids 0 and 1 belong to Flower's server.
_FIRST_NODE = 2
#: The array that contains what a client keeps in ``context.state``.
_STATE = "records"


def node_of(client: str) -> int:
    """Returns the client's node id in Flower's messages."""
    return int(client) + _FIRST_NODE


def client_of(node_id: int) -> str:
    """Reverses ``node_of``."""
    return str(node_id - _FIRST_NODE)


def server_context(run_config: Mapping[str, Any]) -> Any:
    """Returns the ``Context`` of the ServerApp."""
    return Context(
        run_id=1, node_id=1, node_config={}, state=RecordDict(), run_config=dict(run_config)
    )


@dataclass(frozen=True)
class Nodes:
    """All nodes of a run. They share one ClientApp."""

    folder: Path
    #: Where the app's code has its ClientApp: ``MODULE:NAME``.
    clientapp: str
    count: int
    run_config: Mapping[str, Any]
    #: One configuration for all nodes, or one for each node, or none.
    node_configs: Sequence[Mapping[str, Any]] = ()
    seed: int = 0
    #: Whether the seed may decide the noise that clients add for their privacy. Everybody who knows
    #: the seed can remove such noise, so this is only for simulations.
    noise_repeats: bool = False

    @cached_property
    def app(self) -> Any:
        """The ClientApp."""
        return load(self.folder, self.clientapp)

    def reply(
        self, message: Any, client: str, state: Mapping[str, Any] | None
    ) -> tuple[Any, Tensors]:
        """Returns the client's reply, and what the client keeps. Raises: UserError if the app
        fails.

        state: what the client has kept. None: the state is lost.
        """
        own = self.node_configs[int(client) % len(self.node_configs)] if self.node_configs else {}
        context = Context(
            run_id=1,
            node_id=node_of(client),
            node_config={"partition-id": int(client), "num-partitions": self.count, **own},
            state=unpack_records(state[_STATE].tobytes()) if state else RecordDict(),
            run_config=dict(self.run_config),
        )
        with explain_app_errors("ClientApp", self.folder):
            reply = self.app(message, context)
            if not isinstance(reply, Message):
                raise UserError(f"the ClientApp must return a Message, not {type(reply).__name__}")
            if not context.state:
                return reply, {}
            return reply, {_STATE: np.frombuffer(pack_records(context.state), np.uint8)}

    def seed_or_secret(self, seed: int) -> int | None:
        """Returns the seed of a client's work; None under the real clock.

        Any app may draw noise for privacy from the global generators, which Flower does not seed.
        """
        return seed if self.noise_repeats else None

    def answer(
        self, message: Mapping[str, Any], client: str, state: Mapping[str, Any] | None
    ) -> tuple[Tensors, Tensors]:
        """As ``reply``, for messages of a ``Grid``. The message's id decides the random numbers."""
        received = message_of(message)
        seed = seed_of(self.seed, int(received.metadata.message_id))
        with exclusive_rng(self.seed_or_secret(seed)):
            reply, kept = self.reply(received, client, state)
        with explain_app_errors("ClientApp", self.folder):
            return tensors_of(reply), kept
