"""Issues turns to pooled clients, and knows which turns are open and which time out.

A turn times out after ``timeout`` seconds. ``timeout`` may change while a turn is open. A turn
does not time out while its client is known to be at work, or while the ``Dispatcher`` awaits it.

``Turns`` has what both values of ``participation.mode`` share. ``ConcurrentTurns`` and
``CohortTurns`` decide who gets a turn, and for which version its update counts.

The selection chooses among the clients that are available and not busy. If too few clients are
available, turns wait until another client becomes available (``next_call``), a client finishes its
turn, or a version is made.

Only a client that is free in the ``Roster`` gets a turn. One that has failed, or that a strategy or
``once_per_version`` has paused, is free again with the next version. One that has sent all updates
that ``dp_sgd.trainings`` allows is never free again.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterable, Iterator
from itertools import takewhile
from math import inf
from typing import ClassVar, Literal

from fluffle.aggregator.coordinator.client_selector import NEVER, Selector
from fluffle.aggregator.coordinator.effects import ResumeState
from fluffle.aggregator.coordinator.roster import WITH_TURN, Roster
from fluffle.aggregator.coordinator.turn import Turn
from fluffle.aggregator.coordinator.turn_timeout import MAX_DROPOUTS, TurnTimeout
from fluffle.base.checkpoint_fields import Saved, saved_fields
from fluffle.schemas import Assignment, ClientUpdate, Experiment, Plan, RunStamp
from fluffle.schemas.messages import INITIALISE, assignment_id, state_name
from fluffle.schemas.wire.field_types import is_site

#: What pooled clients can still add to the open buffer. answers: a turn is open, or a client comes
#: before the deadline. away: the next one comes later. gone: the missing ones never come.
#: complete: no client is missing, unless it has failed. hopeless: all trainings seem to fail.
Outlook = Literal["answers", "away", "gone", "complete", "hopeless"]


class _InAny:
    """The union of several groups of clients. It follows their changes, and copies nothing."""

    def __init__(self, *groups: Container[str]) -> None:
        self._groups = groups

    def __contains__(self, client: object) -> bool:
        return any(client in group for group in self._groups)


class Turns(ABC):
    """The turns that were issued and have no answer yet, in the order of their issue."""

    SAVED: ClassVar[Saved] = saved_fields(
        "next", "open", "roster", "unfinished", "resting", "_in_buffer", "between_rounds",
        "_had_turn", patience="timeout", _overdue="_dropouts", _waits="_lacks_client", first=None,
        _again=None, _cohort=None, _sampled=None, left_out=None, unpublished=None, waiting=None,
        _busy=None, _sites_left_out=None, _trains_until=None, _states=None, trainings=None,
        _noisy_counts=None,
    )  # fmt: skip
    #: Whether a turn must train on the version of its issue, and not on a newer one.
    _EXACT_VERSION: ClassVar[bool]

    def __init__(
        self,
        experiment: Experiment,
        run: RunStamp,
        checkpoint: ResumeState,
        plan: Plan,
        selector: Selector,
    ) -> None:
        #: The number of the next turn.
        self.next = max(checkpoint.turn, INITIALISE + 1)
        self.timeout = TurnTimeout(
            experiment.participation.assignment_deadline_s, experiment.concurrency
        )
        #: By their ids. The one that times out next comes first.
        self.open: dict[str, Turn] = {}
        #: The client of each turn that has timed out since the last version, oldest first.
        self._dropouts: dict[str, str] = {}
        self._experiment = experiment
        self._concurrency = experiment.concurrency
        self._run = run
        #: Whether a client may be in a buffer only once.
        self._once_per_buffer = experiment.secure_aggregation is not None
        self.roster = Roster()
        self._keeps_states = plan.keeps_state
        self._names_site_states = plan.keeps_with_server
        self._selector = selector
        self._in_buffer = {record.client for record in checkpoint.buffered}
        #: Whether a turn waits because no client is available.
        self._lacks_client = False
        #: The clients whose turns were open when the run ended.
        self.unfinished: list[str] = []
        #: Whether the clients in the buffer get no further turn until the next version.
        self.resting = False
        #: The clients that wait for the next round.
        self.between_rounds: set[str] = set()
        #: The clients that are chosen again only after all others.
        self._had_turn: set[str] = set()
        self._max_trainings = plan.dp_sgd.trainings if plan.dp_sgd else None
        for client, name in checkpoint.states.items() if plan.keeps_state else ():
            self.roster.record(client).kept_state = name
        for client, trainings in checkpoint.trainings.items():
            record = self.roster.record(client)
            record.trainings, record.noisy_count = trainings, checkpoint.noisy_counts.get(client)
            is_listed = client in experiment.residents or not is_site(client)
            if is_listed and self.trainings_left(client) <= 0:
                self.roster.move(client, "reach limit")
        if experiment.has_rounds:
            self.between_rounds = {
                name for name in self._in_buffer if not (is_site(name) or name in self.roster)
            }

    @property
    @abstractmethod
    def resume_from(self) -> int:
        """The number of the next turn if the aggregator restarts now."""

    @abstractmethod
    def in_time(self, update: ClientUpdate, version: int) -> bool:
        """Returns whether this update has arrived in time to count."""

    @abstractmethod
    def _issue(
        self, version: int, now: float, must_wait: Callable[[str], bool]
    ) -> list[Assignment]:
        """Choose clients, and open their turns."""

    def start_version(self) -> None:
        """Begin a new version."""
        self._in_buffer.clear()
        self._dropouts.clear()
        for client in self.failed():
            self.roster.move(client, "release")
        self.resting = False
        self._lacks_client = False
        for client in self._paused():
            self.roster.move(client, "release")

    def stop(self) -> None:
        """End all turns, because the run is over."""
        self.unfinished = [t.client for t in self.open.values() if t.assignment.kind == "train"]
        self.open.clear()
        self._lacks_client = False

    def initialise(self, plan: Plan, now: float) -> Assignment:
        """Issue the turn that asks for the weights of version 0."""
        return self._add(Assignment.to_initialise(self._run, plan), now)

    def issue(
        self, version: int, now: float, must_wait: Callable[[str], bool] = lambda client: False
    ) -> list[Assignment]:
        """Issue as many turns as the concurrency allows. must_wait: the strategy's answer for a
        client that was chosen in concurrent mode.
        """
        self._lacks_client = False
        quarantined = self.roster.among("quarantined")
        for client in [name for name, one in quarantined.items() if one.until <= now]:
            self.end_quarantine(client)
        if self._experiment.has_site_rounds or not self._concurrency:
            return []
        return self._issue(version, now, must_wait)

    def has_sample_ended(self, version: int) -> bool:
        """Returns whether this version's clients were sampled secretly, and have all answered,
        failed or dropped out.
        """
        return False

    def state_of(self, client: str) -> str | None:
        """Returns the name of the state from which the client's next turn continues. Returns None
        if clients keep no state, and for a site that manages its own.
        """
        if not self._keeps_states or (is_site(client) and not self._names_site_states):
            return None
        return self.roster[client].kept_state

    def is_superseded(self, update: ClientUpdate) -> bool:
        """Returns whether this update started from an old state of its client. This is the case if
        another update of the client was counted after this training began.
        """
        named = self.state_of(update.client)
        return named is not None and update.after != named

    def too_soon(self, update: ClientUpdate, version: int) -> bool:
        """Returns whether the selection forbids this update in the next version. For example, a
        selection may forbid an update if another update of the same client was counted only a few
        versions ago.
        """
        return not self._selector.admits(update.client, version + 1, self._in_buffer)

    def has_its_sum(self, update: ClientUpdate) -> bool:
        """Returns whether the open buffer already has an update of this client. With secure
        aggregation, a second update is not allowed.
        """
        return self._once_per_buffer and update.client in self._in_buffer

    def note_contribution(self, update: ClientUpdate, version: int) -> None:
        """End the turn of this update, and remember that the buffer contains the update."""
        self.close(update.update_id)
        self._in_buffer.add(update.client)
        if not is_site(update.client):
            self.roster.move(update.client, "release")  # a late update, after another has failed
            if self._experiment.has_rounds and update.client not in self.roster:
                self.between_rounds.add(update.client)
            if self._experiment.participation.once_per_version and update.base_version == version:
                self.roster.move(update.client, "pause")
        if self._keeps_states:
            name = state_name(update.after or "", update.turn, update.base_version)
            self.roster.record(update.client).kept_state = name

    def trainings_left(self, client: str) -> float:
        """Returns how many more updates the client may send in this run."""
        return (self._max_trainings or inf) - self.roster[client].trainings

    def count_training(self, update: ClientUpdate) -> None:
        """Count an update, also a rejected one, towards its client's limit."""
        if self._max_trainings is None or update.turn == INITIALISE:
            return
        name = update.client
        client = self.roster.record(name)
        client.trainings += 1
        client.noisy_count = client.noisy_count or update.examples
        if self.trainings_left(name) > 0:
            return
        if client.state in WITH_TURN and client.turn and client.turn.turn != update.turn:
            self.close(client.turn.assignment_id)  # the late update has taken this turn's place
        self.roster.move(name, "reach limit").until = -inf

    def possible_updates(self) -> float:
        """Returns at most how many more updates pooled clients can add to the open buffer."""
        experiment = self._experiment
        if self._once_per_buffer or self._EXACT_VERSION:
            return experiment.task.clients - self._answered_or_finished()
        without_turn = self._count("finished") + self._count("paused")
        return inf if without_turn < experiment.task.clients else 0

    def take_back(self, client: str) -> None:
        """Undo ``note_contribution`` for all updates of a client, none of which is in a version
        yet.
        """
        self._in_buffer.discard(client)
        self.between_rounds.discard(client)
        self._selector.mark_free(client)
        self.roster[client].kept_state = ""

    def end_quarantine(self, client: str) -> None:
        """Give a client turns again, if it is quarantined."""
        if client in self.roster.among("quarantined"):
            self.roster.move(client, "finish")
            self._selector.mark_free(client)

    def close(self, update_id: str, event: Literal["finish", "drop"] = "finish") -> bool:
        """End a turn, with its answer or without. Returns False if the turn was not open."""
        turn = self.open.pop(update_id, None)
        if turn is None:
            return False
        self.roster.move(turn.client, event)
        self._selector.mark_free(turn.client)
        return True

    def open_turn_of(self, client: str) -> Turn | None:
        """Returns the turn in which a pooled client should train now, if it has one."""
        last = self.roster[client].turn
        return self.open.get(last.assignment_id) if last and last.kind == "train" else None

    def has_timed_out(self, update_id: str) -> bool:
        """Returns whether this turn has ended at its deadline, since the last version."""
        return update_id in self._dropouts

    def take_failed_turn(self, update_id: str) -> str:
        """Returns the id of the turn that this failed training ends. If its own turn has timed out,
        this is the client's open turn, once. Otherwise a client that always fails after the
        deadline would get turns for ever.
        """
        client = self._dropouts.pop(update_id, None)
        turn = None if client is None else self.roster[client].turn
        return turn.assignment_id if turn else update_id

    def fail(self, update_id: str) -> bool:
        """End a turn whose training has failed. Returns False if the turn was not open."""
        if update_id not in self.open:
            return False
        assignment = self.open[update_id].assignment
        self.close(update_id)
        if assignment.kind == "train":
            self.roster.move(assignment.client, "fail").turn = assignment
        return True

    def failed(self) -> list[str]:
        """Returns the pooled clients that get no turn, because they have failed in this version."""
        return [client for client in self.roster.among("failed") if not is_site(client)]

    def admit_again(self, clients: Iterable[str]) -> None:
        """Allow further turns for these pooled clients, if they have failed."""
        for client in clients:
            if client in self.roster.among("failed"):
                self._release_failed(client)

    def outlook(self, deadline: float) -> Outlook:
        """Returns what pooled clients can add to the buffer, after all turns have been issued."""
        if self.open and self._experiment.aggregation.trigger != "clients":
            return "answers"  # a second update of a client helps, too
        arrival = self._selector.next_arrival if self._lacks_client else NEVER
        is_complete = self._all_have_answered()
        if is_complete and (self.open or self.roster.among("failed")):
            return "complete"
        if self.open or arrival <= deadline:
            return "answers"
        if is_complete or not self._lacks_client:
            return "complete"
        return "gone" if arrival == NEVER else "away"

    def all_are_paused(self) -> bool:
        """Returns whether every client of the run is pooled, and waits for a newer model."""
        experiment = self._experiment
        return not experiment.residents and len(self.roster.among("paused")) >= experiment.everybody

    def time_out(self, now: float, is_awaited: Callable[[Turn], bool]) -> list[Assignment]:
        """End the turns that have no answer at their deadline. Returns these turns as dropouts.

        is_awaited: as ``Dispatcher.awaits``.
        """
        seconds = self.timeout.seconds
        has_limit = self._experiment.participation.assignment_deadline_s is not None
        dropped = []
        for turn in [*takewhile(lambda turn: turn.timed_from + seconds <= now, self.open.values())]:
            if not has_limit and (is_awaited(turn) or self._is_at_work(turn.client, now)):
                self.prolong(turn, now)
                continue
            self.close(turn.id, "drop")
            dropped.append(turn.assignment)
            self._dropouts[turn.id] = turn.client
            if len(self._dropouts) > MAX_DROPOUTS:
                del self._dropouts[next(iter(self._dropouts))]
        return dropped

    def prolong(self, turn: Turn, now: float) -> None:
        """Let an open turn's time begin again, unless the experiment limits it."""
        if self._experiment.participation.assignment_deadline_s is None:
            turn.timed_from = now
            self.open[turn.id] = self.open.pop(turn.id)

    def next_call(self) -> float:
        """Returns the time when the oldest turn times out, or the time when a client becomes
        available for a waiting turn, whichever is earlier.
        """
        first = next((turn.timed_from for turn in self.open.values()), NEVER)
        timeout_at = first + self.timeout.seconds
        return min(timeout_at, self._selector.next_arrival) if self._lacks_client else timeout_at

    def open_numbers(self) -> Iterator[int]:
        """Yields the number of each open turn."""
        return (turn.assignment.turn for turn in self.open.values())

    def _release_failed(self, client: str) -> None:
        self.roster.move(client, "release")
        self._selector.mark_free(client)

    def _is_at_work(self, client: str, now: float) -> bool:
        working = self.roster.among("working").get(client)
        return working is not None and working.until > now

    def _paused(self) -> list[str]:
        return [client for client in self.roster.among("paused") if not is_site(client)]

    def _count(self, state: Literal["failed", "paused", "finished"]) -> int:
        """Returns the number of pooled clients in this state, without a look at each of them."""
        clients = self.roster.among(state)
        return len(clients) - sum(site in clients for site in self._experiment.residents)

    def _able(self) -> int:
        """Returns the number of pooled clients that are not failed, quarantined or finished."""
        out = self._count("failed") + len(self.roster.among("quarantined"))
        return self._experiment.task.clients - out - self._count("finished")

    def _finished_in_buffer(self) -> int:
        """Returns the number of pooled clients whose last update is in the open buffer."""
        finished = self.roster.among("finished")
        return sum(c in finished and not is_site(c) for c in self._in_buffer) if finished else 0

    def _answered_or_finished(self) -> int:
        """Returns the number of pooled clients that are in the open buffer, or have finished."""
        sites = sum(site in self._in_buffer for site in self._experiment.residents)
        return len(self._in_buffer) - sites + self._count("finished") - self._finished_in_buffer()

    def _all_have_answered(self) -> bool:
        """Returns whether each pooled client is in the open buffer, has failed or has finished."""
        failed = sum(client not in self._in_buffer for client in self.failed())
        return self._answered_or_finished() + failed >= self._experiment.task.clients

    def _choose(self, version: int, now: float, *excluded: Container[str]) -> list[str]:
        """Choose one client for the next turn, outside the excluded groups. Returns an empty list
        if no client is available.
        """
        taken = excluded[0] if len(excluded) == 1 else _InAny(*excluded)
        number = self.next
        if paused := self._count("paused"):
            # With the same number, each choice would first draw all clients that already wait.
            # With the numbers of later turns, the next version would draw the same clients.
            number += paused + (version + 1) * 2**32
        return self._selector.choose(
            number, version, 1, now, taken=taken, in_buffer=self._in_buffer
        )

    def _open(self, client: str, version: int, now: float) -> Assignment:
        assignment = Assignment(
            run=self._run,
            assignment_id=assignment_id(self._run.run_id, self.next, client),
            client=client,
            turn=self.next,
            version=version,
            exact_version=self._EXACT_VERSION,
            after=self.state_of(client),
            noisy_count=self.roster[client].noisy_count,
        )
        self.next += 1
        return self._add(assignment, now)

    def _add(self, assignment: Assignment, now: float) -> Assignment:
        self.open[assignment.assignment_id] = Turn(assignment, now, now, sent_at=now)
        if assignment.kind == "train":
            self.timeout.issued(assignment.assignment_id, now)
        client = self.roster.move(assignment.client, "ask")
        client.turn = assignment
        client.began = assignment.version
        client.asked_at = now
        return assignment
