"""Deletes the clients' states that a simulation cannot need any more.

A real worker keeps earlier states of a client, because a turn may be delivered again, and because a
restarted aggregator may return to such a state. A simulation delivers each turn once, and returns
only to a checkpoint, which has its own states. It also knows which updates have counted. So when a
version is made, a client needs only these states:

- the state of its last counted update;
- for each of its turns in flight, the state from which the turn starts, because a training loads it
  as late as possible, and the state of the update that is on its way;
- its newest state, counted or not, if an evaluation may read it.

While a client has an update in the open buffer, it also keeps its earlier state. If the run stops
or ends now, the ledger names that state, and an export uses it.
"""

from collections.abc import Iterator

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.schemas import ClientUpdate
from fluffle.schemas.messages import state_name
from fluffle.simulation.in_flight import InFlight
from fluffle.worker.engines.registry import engine_for
from fluffle.worker.services.client_state_store import ClientStates


class NeededStates:
    """Follows the turns of a simulation, and deletes the states that are not needed."""

    def __init__(self, states: ClientStates) -> None:
        self._states = states
        #: For each client, its turns in flight by their ids in memory. A turn may be issued twice.
        self._turns: dict[str, dict[int, InFlight]] = {}
        #: The clients that may have needless states. Looking at all would take too long.
        self._changed: set[str] = set()

    def began(self, turn: InFlight) -> None:
        """Note that this turn is in flight."""
        if turn.assignment.after is not None:
            self._turns.setdefault(turn.assignment.client, {})[id(turn)] = turn

    def ended(self, turn: InFlight) -> None:
        """Note that this turn has no further action."""
        client = turn.assignment.client
        if self._turns.get(client, {}).pop(id(turn), None) is not None:
            self._changed.add(client)

    def restored(self, run_id: str) -> None:
        """Note that all states are from a checkpoint, which may have needless ones."""
        self._changed.update(self._states.clients(run_id))

    def drop_others(self, coordinator: Coordinator) -> None:
        """Delete the needless states. The coordinator must have judged all updates that were
        sent.
        """
        is_last = coordinator.version >= coordinator.experiment.experiment.versions
        # Any other end empties the open buffer, whose updates then do not count after all.
        if not (self._changed and (coordinator.phase == "running" or is_last)):
            return
        run_id = coordinator.run.run_id
        keeps_newest = engine_for(coordinator.plan).evaluates_with_states
        due = self._changed.difference(coordinator.buffer.held.clients)
        self._changed -= due
        for client in due:
            names = [*self._states.names(run_id, client)]
            needed = {coordinator.turns.state_of(client), *self._of_turns(client)}
            for name in names[:-1] if keeps_newest else names:
                if name not in needed:
                    self._states.drop(run_id, client, name)

    def _of_turns(self, client: str) -> Iterator[str]:
        for turn in self._turns.get(client, {}).values():
            after = turn.assignment.after or ""
            yield after
            for reply in turn.replies:
                if isinstance(reply, ClientUpdate):
                    yield state_name(after, reply.turn, reply.base_version)
