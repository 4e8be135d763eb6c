"""A checker that finds nothing proves nothing: eight bugs, planted one by one, are all found."""

from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary

import pytest

from fluffle.aggregator.coordinator import updates
from fluffle.aggregator.coordinator.effects import MakeVersion, SaveBuffer
from fluffle.aggregator.coordinator.turns import Turns
from fluffle.aggregator.leader import Leader
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.schemas import Assignment, ClientUpdate
from fluffle.schemas.messages import state_name
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.slot import Slot
from tests.chaos.model.explore import broken, explore
from tests.chaos.model.faults import draw
from tests.chaos.model.minimise import minimise

pytestmark = pytest.mark.slow

#: Each bug is found within so many schedules.
WITHIN = 300

Plant = Callable[[pytest.MonkeyPatch], None]


def acks_before_the_commit(patch: pytest.MonkeyPatch) -> None:
    """Updates are acked, and then recorded."""
    do = Leader._do

    def planted(self: Leader, effect: Any, delivery: Any) -> None:
        if isinstance(effect, MakeVersion | SaveBuffer):
            self._intake.ack()
        do(self, effect, delivery)

    patch.setattr(Leader, "_do", planted)


def dedupes_outside_the_transaction(patch: pytest.MonkeyPatch) -> None:
    """Which updates are in is one transaction, and what was made of them the next."""
    add_records = Ledger._add_records

    def planted(self: Ledger, *arguments: Any) -> None:
        add_records(self, *arguments)
        self._db.execute("COMMIT")
        self._db.execute("BEGIN IMMEDIATE")

    patch.setattr(Ledger, "_add_records", planted)


def acks_turns_before_the_confirm(patch: pytest.MonkeyPatch) -> None:
    """A worker lets go of a turn, and then sends its answer."""

    take = Slot._handle_delivery

    def planted(self: Slot, delivery: Any) -> None:
        self._port.ack(delivery)
        take(self, delivery)

    patch.setattr(Slot, "_handle_delivery", planted)


def acks_what_the_open_buffer_holds(patch: pytest.MonkeyPatch) -> None:
    """An update of the open buffer that comes back is taken for one that is recorded."""
    seen_in = Leader._seen_in

    def planted(self: Leader, message: Any) -> Any:
        if isinstance(message, ClientUpdate) and message.update_id in self._intake.unacked:
            return "ledger"
        return seen_in(self, message)

    patch.setattr(Leader, "_seen_in", planted)


def lets_a_stale_leader_commit(patch: pytest.MonkeyPatch) -> None:
    """No transaction asks for the epoch."""
    patch.setattr(Ledger, "check_lead", lambda self: None)


def counts_a_resident_as_often_as_it_sends(patch: pytest.MonkeyPatch) -> None:
    """Nobody asks which of a resident's versions count already."""
    handle = updates.handle

    def planted(run: Any, *arguments: Any) -> Any:
        run.admission.residents.clear()
        return handle(run, *arguments)

    patch.setattr(updates, "handle", planted)


def names_the_state_that_was_asked_for_last(patch: pytest.MonkeyPatch) -> None:
    """A client goes on from what its newest turn will leave it with, folded or not."""
    open_turn = Turns._open

    def planted(self: Turns, client: str, version: int, now: float) -> Assignment:
        turn = open_turn(self, client, version, now)
        if self._states is not None:
            self._states[client] = state_name(turn.after or "", turn.turn, version)
        return turn

    patch.setattr(Turns, "_open", planted)
    patch.setattr(Turns, "is_superseded", lambda self, update: False)


def sends_an_update_before_its_state_is_kept(patch: pytest.MonkeyPatch) -> None:
    """A worker that ends in between has lost what its client goes on from."""
    save, send = ClientStates.save, Slot._send
    late: WeakKeyDictionary[ClientStates, list[Any]] = WeakKeyDictionary()

    def planted_save(self: ClientStates, *arguments: Any) -> None:
        late.setdefault(self, []).append(arguments)

    def planted_send(self: Slot, *arguments: Any) -> None:
        send(self, *arguments)
        states = self._worker.states
        for state in late.pop(states, []):
            save(states, *state)

    patch.setattr(ClientStates, "save", planted_save)
    patch.setattr(Slot, "_send", planted_send)


#: And the schedule from which on it is looked for: one that showed it, to save time.
BUGS: Mapping[Plant, int] = {
    acks_before_the_commit: 0,
    dedupes_outside_the_transaction: 8,
    acks_turns_before_the_confirm: 0,
    acks_what_the_open_buffer_holds: 5,
    lets_a_stale_leader_commit: 234,
    counts_a_resident_as_often_as_it_sends: 169,
    names_the_state_that_was_asked_for_last: 58,
    sends_an_update_before_its_state_is_kept: 91,
}


def breaks(seed: int) -> bool:
    """Whether this schedule breaks an invariant, and does not only end an aggregator."""
    return any("died" not in str(why) for why in explore(range(seed, seed + 1)).broken.values())


@pytest.mark.parametrize("plant", BUGS, ids=lambda plant: plant.__name__)
@pytest.mark.nightly
def test_a_planted_bug_is_found_and_its_history_is_minimal(
    plant: Plant, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given production code with a bug
    plant(monkeypatch)
    # When schedules are explored, then one of the first few hundred shows it
    # (by what it breaks: a database that refuses it is another guard)
    seed = next(filter(breaks, range(BUGS[plant], WITHIN)), None)
    assert seed is not None, f"not found within {WITHIN} schedules"
    # And the schedule that is left cannot do with one fault less
    wrong = cache(partial(broken, seed))  # the same faults always give the same history
    faults = minimise(draw(seed), lambda fewer: bool(wrong(fewer)))
    assert wrong(faults)
    assert not any(wrong(faults[:i] + faults[i + 1 :]) for i in range(len(faults)))
    # And without the bug the same schedule shows nothing
    monkeypatch.undo()
    assert not broken(seed, faults)
