"""After every event: asks ``decide`` about the buffer, carries out its answer, and issues turns."""

import math
from collections.abc import Iterator

from fluffle.aggregator.coordinator.dispatcher import Dispatcher
from fluffle.aggregator.coordinator.effects import Assign, CallAt, Effect
from fluffle.aggregator.coordinator.failed_trainings import FailedTrainings
from fluffle.aggregator.coordinator.handlers.next_version import VersionMaker
from fluffle.aggregator.coordinator.handlers.partial_checkpoints import PartialCheckpoints
from fluffle.aggregator.coordinator.handlers.publishing import ModelPublisher
from fluffle.aggregator.coordinator.handlers.run_end import RunEnd
from fluffle.aggregator.coordinator.handlers.updates import UpdateHandler
from fluffle.aggregator.coordinator.rounds import Quorum, Rounds
from fluffle.aggregator.coordinator.run_state import RunState
from fluffle.aggregator.coordinator.straggler_wait import StragglerWait
from fluffle.aggregator.coordinator.turn_orders import ordered_retries, ordered_turns
from fluffle.aggregator.coordinator.turns import Outlook
from fluffle.aggregator.coordinator.version_attempts import ASK_AGAIN
from fluffle.aggregator.coordinator.version_decision import (
    Close,
    Decision,
    DecisionRules,
    End,
    Situation,
    Wait,
    decide,
)
from fluffle.aggregator.triggers.base import Held, Trigger
from fluffle.plugins.registry import call_plugin


class RunScheduler:
    """Advances a run until it must wait, and knows what it waits for."""

    def __init__(
        self,
        run: RunState,
        trigger: Trigger,
        straggler_wait: StragglerWait,
        rounds: Rounds,
        updates: UpdateHandler,
        failures: FailedTrainings,
        publisher: ModelPublisher,
        checkpoints: PartialCheckpoints,
        versions: VersionMaker,
        end: RunEnd,
        dispatcher: Dispatcher,
    ) -> None:
        self._run = run
        self._trigger = trigger
        self._straggler_wait = straggler_wait
        self._rounds = rounds
        self._updates = updates
        self._failures = failures
        self._publisher = publisher
        self._checkpoints = checkpoints
        self._versions = versions
        self._end = end
        self._dispatcher = dispatcher
        strategy_decides = hasattr(run.strategy, "due_at")
        self._rules = DecisionRules.of(run.experiment, strategy_decides)
        # A secretly sampled version waits for its whole cohort.
        self._uses_trigger = not (strategy_decides or run.experiment.samples_secretly)
        self._min_updates = run.experiment.min_updates
        #: What the next version waits for. None if the run makes no version now.
        self.wait: Wait | None = None

    def advance(self, now: float) -> Iterator[Effect]:
        """Make versions and issue turns, until the run must wait."""
        run = self._run
        self.wait = None
        if run.buffer.awaits_masks:
            return
        while self.wait is None and run.phase == "running":
            if run.rest.goes_on(now):
                run.timers.decide_at = run.rest.until
                if run.buffer.unrecorded:  # the answers say which version the sites use
                    yield from self._checkpoints.save()
                return
            self._rounds.start_first(now)
            # Decide before turns are issued, so that new turns can train for the next version.
            assumed: Outlook = "answers" if run.experiment.task.clients else "complete"
            state = self._rounds.state(self._is_full(run.buffer.held), now)
            decision = self._decide(assumed, state, now)
            if isinstance(decision, Wait) and decision.until > now:
                run.turns.resting = decision.reason in ("behind", "second") or self._lacks_others()
                if not run.turns.resting and self._needs_answered(now):
                    run.turns.between_rounds.clear()
                yield from self._checkpoints.save_if_enough()
                yield from self._issue_turns(now)
                if run.experiment.samples_secretly and run.turns.has_sample_ended(run.version):
                    yield from self._end_sampled_cohort(now)
                    continue
                if (outlook := self._outlook()) != assumed:
                    decision = self._decide(outlook, state, now)
            yield from self._carry_out(decision, now)
            if state.wait is not None and isinstance(decision, Wait):
                run.timers.decide_at = min(run.timers.decide_at, state.wait.until)
            if isinstance(decision, Close) and run.is_masked:
                return  # the helper's answer makes the version

    def next_timer(self) -> CallAt:
        """Returns the effect that sets the coordinator's next timer."""
        own = self._run.timers.next(self._run.phase == "running", self._run.turns.next_call())
        if self._run.phase in ("initialising", "running"):
            own = min(own, self._dispatcher.look_at)
        return CallAt(min(own, self._versions.due_at()))

    def _decide(self, pool: Outlook, state: Quorum, now: float) -> Decision:
        run = self._run
        held = run.buffer.held
        situation = Situation(
            updates=held.updates,
            answered=held.clients,
            is_full=state.is_reached,
            deadline=run.timers.deadline,
            roster=run.turns.roster,
            pool=pool,
            possible=self._possible_updates(),
            awaits_workers=self._dispatcher.holds_round(now),
            grace=state.wait,
        )
        return decide(self._rules, situation, now)

    def _possible_updates(self) -> float:
        roster = self._run.turns.roster
        lacks_clients = roster.among("declined") or roster.among("finished")
        if not lacks_clients or self._versions.due_at() < math.inf:
            return math.inf
        return self._updates.possible_updates()

    def _is_full(self, held: Held) -> bool:
        if not self._uses_trigger or held.updates < self._min_updates:
            return False
        return call_plugin("trigger", self._trigger, lambda: bool(self._trigger.due(held)))

    def _needs_answered(self, now: float) -> bool:
        """Returns whether clients that wait for the next round should train on."""
        run = self._run
        if not run.turns.between_rounds or self._rounds.has_spares(now):
            return True
        present = run.turns.roster.among_any("asked", "working")
        sites = [present[site] for site in run.experiment.residents if site in present]
        at_work = len(run.turns.open) + sum(site.until > now for site in sites)
        if not run.experiment.has_grace and not at_work:
            return True
        quorum = run.experiment.aggregation.quorum or self._min_updates
        return run.buffer.size + at_work < quorum

    def _lacks_others(self) -> bool:
        """Returns whether the version has long waited for clients that are not in the buffer. A
        selection that prefers the same clients could otherwise keep these from every worker.
        """
        return (
            self._publisher.attempts.missed_deadlines >= ASK_AGAIN
            and self._run.experiment.aggregation.trigger == "clients"
            and self._run.buffer.size >= self._min_updates
        )

    def _outlook(self) -> Outlook:
        run = self._run
        is_hopeless = self._failures.all_seem_to_fail(run.turns.open_numbers())
        if is_hopeless and not run.experiment.samples_secretly:
            return "hopeless"
        return run.turns.outlook(run.timers.deadline)

    def _carry_out(self, decision: Decision, now: float) -> Iterator[Effect]:
        """Carry out a decision. Sets ``wait`` if nothing more can be done now."""
        run = self._run
        if isinstance(decision, Close):
            if decision.closed_by == "failures":
                self._failures.end_row()
            yield from self._versions.close_buffer(decision.closed_by, now)
        elif isinstance(decision, End):
            yield from self._finish(decision, now)
        elif decision.until <= now:
            yield from self._ask_again(now)
        elif self._needs_failed(decision) and self._failures.tried_enough:
            yield from self._end.give_up(now)
        elif self._needs_failed(decision) and run.turns.failed():
            run.turns.admit_again(run.turns.failed())
        elif self._all_wait_forever():
            orders = hasattr(run.strategy, "for_client")
            cause = "the strategy's for_client" if orders else "participation.once_per_version"
            why = f"{cause} lets every client wait, and no version is due"
            yield from self._end.finish("failed", why, now)
        else:
            self.wait = decision
            run.timers.decide_at = decision.until
            self._straggler_wait.has_waited |= decision.reason == "behind"

    def _finish(self, end: End, now: float) -> Iterator[Effect]:
        run = self._run
        if end.reason == "deadline":
            arrived = f"only {run.buffer.size} of {run.experiment.quorum} updates had arrived"
            return self._end.finish("aborted", f"{arrived} at the deadline", now)
        is_planned = end.reason == "planned"
        return self._end.finish_as_planned(now) if is_planned else self._end.lack_sites(now)

    def _needs_failed(self, wait: Wait) -> bool:
        return wait.reason == "failed" and self._versions.due_at() == math.inf

    def _all_wait_forever(self) -> bool:
        if not self._run.turns.all_are_paused():
            return False
        return self._versions.due_at() == math.inf and self._run.buffer.size < self._rules.least

    def _ask_again(self, now: float) -> Iterator[Effect]:
        """Begin another deadline, because the last one has passed without a version."""
        run = self._run
        run.timers.restart_deadline(now)
        if not run.turns.open:  # the clients for which the version waits may never come
            run.turns.admit_again(run.turns.failed())
        if self._publisher.attempts.miss_deadline(is_buffer_empty=run.buffer.size == 0):
            yield self._publisher.publish()

    def _issue_turns(self, now: float) -> Iterator[Effect]:
        run = self._run
        for_client = getattr(run.strategy, "for_client", None)
        for route, retries in self._dispatcher.take(run.version, now).items():
            turns = ordered_retries(
                run.experiment, for_client, run.buffer.state, run.turns, retries
            )
            yield Assign(turns, self._dispatcher.expires_s, *route)
        if for_client or run.experiment.participation.lora_ranks:
            state = run.buffer.state
            assignments = ordered_turns(
                run.experiment, for_client, state, run.turns, run.version, now
            )
        else:
            assignments = run.turns.issue(run.version, now)
        self._rounds.note_turns(assignments, now)
        if assignments := self._dispatcher.admit(assignments, now):
            yield Assign(assignments, self._dispatcher.expires_s)

    def _end_sampled_cohort(self, now: float) -> Iterator[Effect]:
        """Make a version even without updates, unless it seems that no client can train."""
        clients = self._run.experiment.task.clients
        if not self._run.buffer.size and self._failures.tried_enough_clients(clients):
            yield from self._end.give_up(now)
        else:
            yield from self._versions.make("quorum", now)
