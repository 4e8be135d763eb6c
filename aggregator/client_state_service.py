"""Keeps the states of pooled clients for a leader: takes them out of updates, sends them to workers
that lack them, and notes when one was lost. ``schemas.weights.client_states`` has the protocol.
"""

import logging
import secrets
from dataclasses import replace

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.ledger.client_states import StateKey
from fluffle.aggregator.ledger.disk import explain_write_errors
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.base.durable_files import replace_file
from fluffle.base.sizes import MIB
from fluffle.broker import AggregatorPort, Delivery, Envelope
from fluffle.broker.topology import LEDGER_MAX_BYTES
from fluffle.schemas import ClientUpdate, Tensors, UserError
from fluffle.schemas.codec import MAX_BODY_BYTES
from fluffle.schemas.messages import ClientState, StateRequest, state_name
from fluffle.schemas.tensors import copy_tensors
from fluffle.schemas.weights.client_states import (
    STATE_TENSOR,
    STATES,
    SUFFIX,
    TOKEN_FILE,
    StateOffer,
    pack_state_file,
)
from fluffle.schemas.wire.field_types import is_site

_log = logging.getLogger(__name__)

#: The most bytes of states in a replicated run: a quarter of what a copy of its folder may have.
REPLICATED_BYTES = LEDGER_MAX_BYTES // 16
#: The log names only the first losses of a worker in this number of seconds.
_SAID_EVERY_S = 600.0


class StateService:
    """Does nothing in a run whose pooled clients keep no state."""

    def __init__(
        self, coordinator: Coordinator, ledger: Ledger, port: AggregatorPort, shared_state: bool
    ) -> None:
        """shared_state: as in ``RunContext``."""
        self._shared_state = shared_state
        self._coordinator = coordinator
        self._ledger = ledger
        self._port = port
        self._is_active = bool(coordinator.plan.keeps_state and coordinator.experiment.task.clients)
        #: What this leader's models tell the workers. None: the workers keep the states.
        self.offer: StateOffer | None = None
        #: The name of each client's state in the newest version.
        self._in_version: dict[str, str] = {}
        #: The update that is being judged, and the state that came with it.
        self._arrived: tuple[ClientUpdate, Tensors] | None = None
        self._losses = 0

    def start(self) -> None:
        """Make the offer, if states may and can travel. Call this before the first model."""
        if not self._is_active:
            if self._shared_state:
                _log.warning("--shared-state has no effect: no simulated client keeps a state")
            return
        if reason := self._coordinator.plan.why_states_stay:
            _log.info(
                f"the clients' states stay at the workers, because {reason}. All workers must have "
                "the same --state folder"
            )
        elif self._port.can_send_states():
            self._in_version = self._ledger.client_states(with_buffer=False)
            self.offer = self._new_offer()

    def _new_offer(self) -> StateOffer:
        if self._shared_state:  # workers may still fetch the states that the run already has
            _log.info("with --shared-state, the clients' states stay at the workers")
            return StateOffer("", 0)
        if self._ledger.is_replicated:  # the other hosts would not get what workers write here
            experiment = self._coordinator.experiment
            states = experiment.task.clients + experiment.quorum
            return StateOffer("", REPLICATED_BYTES // states)
        # A copy of the run folder must not pass for the folder, so each leader has its own token.
        token = secrets.token_hex(8)
        folder = self._ledger.folder / STATES
        with explain_write_errors(folder):
            folder.mkdir(exist_ok=True)
            replace_file(folder / TOKEN_FILE, token, durable=False)
        return StateOffer(token, MAX_BODY_BYTES - MIB)

    # ---- updates

    def take_from(self, delivery: Delivery, update: ClientUpdate) -> tuple[Delivery, ClientUpdate]:
        """Returns the delivery and the update as they would be without a state. So a state is not
        archived, and does not count as the client's traffic. ``keep`` stores it.
        """
        if not self._is_active or is_site(update.client):
            return delivery, update
        tensors = dict(update.tensors)
        state = {STATE_TENSOR: tensors.pop(STATE_TENSOR)} if STATE_TENSOR in tensors else {}
        if state:
            # A view would keep the whole message for as long as the update waits in the buffer.
            if state[STATE_TENSOR].nbytes > delivery.envelope.size // 2:
                tensors = copy_tensors(tensors)
            update = update.model_copy(update={"tensors": tensors})
            delivery = replace(delivery, envelope=delivery.envelope.with_message(update))
        self._arrived = update, state
        return delivery, update

    def keep(self) -> None:
        """Store the state of the update from ``take_from``, because this update was accepted."""
        if self._arrived is None:
            return
        update, state = self._arrived
        if state:
            name = state_name(update.after or "", update.turn, update.base_version)
            self._ledger.keep_state((update.client, name), state)
        if update.lost_state:
            self._warn_of_loss(update)

    def forget_update(self) -> None:
        """Free the memory of the update from ``take_from``."""
        self._arrived = None

    def _warn_of_loss(self, update: ClientUpdate) -> None:
        self._losses += 1
        _log.warning(
            f"{update.worker} has trained client {update.client} without its state, which neither "
            "the run folder nor this worker had. The worker's log says more "
            f"({self._losses} such updates since this aggregator started)",
            extra={"kind": f"lost state at {update.worker}", "every_s": _SAID_EVERY_S},
        )

    # ---- versions

    def version_made(self) -> set[StateKey]:
        """Note that the open buffer has become a version. Returns the states that are needed."""
        if self.offer is not None:
            for record in self._coordinator.buffer.closed:
                self._in_version[record.client] = self._current(record.client)
        if not (self._is_active and (stored := self._ledger.state_files())):
            return set()
        return {(client, self._current(client)) for client, _ in stored} | self._in_turns()

    def _current(self, client: str) -> str:
        return self._coordinator.turns.state_of(client) or ""

    def _in_turns(self) -> set[StateKey]:
        turns = self._coordinator.turns.open.values()
        return {(turn.client, turn.assignment.after or "") for turn in turns}

    # ---- requests

    def answer(self, request: StateRequest, envelope: Envelope) -> None:
        """Send what a worker or an evaluator asks for. Requests to another leader get no answer."""
        is_pooled = not is_site(request.client)
        if self.offer is not None and is_pooled and request.run == self._coordinator.run:
            self._port.send_state(envelope, lambda: Envelope.of(self._answer_to(request)))

    def _answer_to(self, request: StateRequest) -> ClientState:
        client, name = request.client, request.name
        in_version = self._in_version.get(client, "")
        if name is None:
            return ClientState(run=request.run, name=in_version)
        state = self._read((client, name))
        is_needed = (
            state is not None
            or name in (in_version, self._current(client))
            or (client, name) in self._in_turns()
        )
        return ClientState(run=request.run, name=name, outdated=not is_needed, tensors=state)

    def _read(self, key: StateKey) -> Tensors | None:
        """Returns a state from the ledger's files, or from those that workers have written."""
        client, name = key
        folder = self._ledger.folder / STATES / self._coordinator.run.run_id / client
        try:
            if (state := self._ledger.read_state(key)) is not None:
                return state
            for path in folder.glob(f"{name}-*{SUFFIX}"):
                return pack_state_file(path.read_bytes())
        except FileNotFoundError:  # its worker has just deleted it, because it is outdated
            pass
        except (UserError, OSError) as error:
            _log.warning(f"cannot read the state of client {client}: {error}")
        return None
