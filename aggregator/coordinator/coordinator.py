"""The coordinator is a pure state machine that decides which clients train and when a version is
made.

The coordinator has no socket, file, thread, clock or random generator. The caller calls ``start``,
``on_update`` and ``on_timer`` with the time in seconds, and executes the returned effects in order.

The phases of a run, and the events that change the phase::

    start without weights ──> INITIALISING ──weights arrive──> RUNNING
    start with weights    ──> RUNNING      (publish the current version, issue turns)
    RUNNING ──``decide`` says close, the strategy's ``due_at``, or the end of a sampled cohort──>
              RUNNING, next version; with masked updates, first a closed buffer (requests the masks)
    closed buffer ──the helper's sum──> RUNNING, next version;  ──a refusal──> FINISHING (failed)
    RUNNING ──``decide`` says wait──> RUNNING (at each missed deadline, clients are asked again)
                                      or FINISHING (the missing clients have failed too often)
    RUNNING ──``decide`` says abort, or that no further version is possible──> FINISHING
    RUNNING ──limit reached (versions, accuracy, patience, minutes)──> FINISHING
    FINISHING ──every FINAL_AGAIN_S──> FINISHING (publish the last version again)
    FINISHING ──last version evaluated on test examples and at the sites that share metrics,
                or FINAL_WAIT_S over──> DONE

Turns::

    issued ──update added, or rejected for its time──> closed, and another turn is issued
    issued ──training failed, or update rejected for its contents──> closed; the client is left out
             until the next version, and another client gets a turn
    issued ──timeout──> dropout, and another turn is issued. A late update may still count
                        (in cohort mode only while its version is current). A late failure ends
                        the client's open turn
    issued ──lost, slow while a worker is idle, or failed while other workers have not tried──>
             still open, and sent again (``dispatcher``)
    waiting for a client ──a client becomes available or free, or a version is made──> issued

A published version tells workers which base versions are too old (``participation.stop_stale``).
Workers stop trainings that began from a base version that is too old. In concurrent mode, workers
repeat a stopped turn with the newest model. In cohort mode, workers do not repeat a stopped turn.
For the coordinator, a stopped turn stays open until it is answered or times out, or until its
cohort ends.

Every update gets exactly one of the effects Hold, Duplicate and Reject. The next MakeVersion or
SaveBuffer stores all held updates. ``Finish`` stores the remaining updates as unused. Only
the first client of a run can be rejected after it was held (``RejectBuffer``).
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Literal

from fluffle.aggregator.coordinator import (
    evaluations,
    failures,
    initial_version,
    rounds,
    run_end,
    scheduling,
    updates,
    versions,
)
from fluffle.aggregator.coordinator.client_selector import Selector
from fluffle.aggregator.coordinator.effects import Duplicate, Effect, Hold, ResumeState
from fluffle.aggregator.coordinator.partial_checkpoints import (
    save_buffer,
    save_if_due,
    save_if_enough,
)
from fluffle.aggregator.coordinator.publishing import publish
from fluffle.aggregator.coordinator.state import Phase, Run
from fluffle.aggregator.coordinator.version_decision import Wait
from fluffle.aggregator.coordinator.workers import pays_to_prefetch
from fluffle.aggregator.strategies.base import Strategy
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas import (
    ClientFailed,
    ClientUpdate,
    Evaluation,
    Event,
    Experiment,
    Masks,
    RunStamp,
    Tensors,
)
from fluffle.schemas.messages import FromWorker
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.schemas.wire.worker_news import WorkerNews, worker_key


class Coordinator:
    """Passes each event of a run to the function that handles it, and then lets the run advance."""

    SAVED = saved_fields(
        "buffer", "turns", "admission",
        pacing=None,
        phase="_run.phase",
        version="_run.version",
        updates="_run.updates",
        rounds="_run.round",
        has_waited="_run.has_waited",
        evaluated="evaluations.newest",
        stopping="evaluations.stopping",
        _heard="evaluations.newest_for_strategy",
        _unheard="evaluations.for_strategy",
        _timers="_run.timers",
        _failures="_run.failures",
        _hold_updates="_run.max_unrecorded",
        _selector="_run.selector",
        _closed_by="_run.closed_by",
        _ending="_run.ending",
        _attempt="_run.round.attempt",
        _extensions="_run.round.missed_deadlines",
        _resident_failed="_run.round.has_site_failed",
    )  # fmt: skip

    def __init__(
        self,
        experiment: Experiment,
        strategy: Strategy,
        run: RunStamp,
        checkpoint: ResumeState,
        selector: Selector | None = None,
        helper_key: str | None = None,
        code: Path | None = None,
        is_shortened: bool = False,
        has_study: bool = False,
    ) -> None:
        """selector: chooses clients. Default: the experiment's selector, with all clients
        available.
        helper_key: the public key of the helper, if the run has its own helper.
        code: the folder of the experiment's files. is_shortened, has_study: as in ``RunContext``.
        """
        self.experiment = experiment
        self.run = run
        self._run = state = Run(
            experiment,
            strategy,
            run,
            checkpoint,
            selector,
            helper_key,
            code,
            is_shortened,
            has_study,
        )
        #: The plan that workers receive.
        self.plan = state.plan
        #: The objects of the run that a user may have written.
        self.plugins = strategy, state.trigger, state.selector.selection
        self.rules = state.rules
        self.buffer = state.buffer
        self.turns = state.turns
        self.roster = state.roster
        self.rest = state.rest
        self.suspects = state.suspects
        self.admission = state.admission
        self.liveness = state.liveness
        self.workers = state.workers
        self.evaluations = state.evaluations

    # ---- what observers read

    @property
    def phase(self) -> Phase:
        """The run's phase."""
        return self._run.phase

    @property
    def version(self) -> int:
        """The newest version."""
        return self._run.version

    @property
    def updates(self) -> int:
        """The number of updates in all versions."""
        return self._run.updates

    @property
    def wait(self) -> Wait | None:
        """What the next version waits for. None if the run makes no version now."""
        return self._run.wait

    @property
    def has_failed(self) -> bool:
        """Whether the run ends with a failure."""
        return self._run.ending[0] == "failed"

    @property
    def rests(self) -> bool:
        """Whether an endless run waits for new data."""
        return self.phase == "running" and self.rest.since is not None

    @property
    def has_waited(self) -> bool:
        """Whether a version has waited for clients that were far behind."""
        return self._run.has_waited

    def elapsed_s(self, now: float) -> float:
        """Returns the run's duration so far in seconds, including earlier starts."""
        return self._run.timers.elapsed_s(now)

    # ---- events after which the run advances

    def start(self, now: float, initial: Tensors | None = None) -> list[Effect]:
        """Begin the run, or continue it from the checkpoint.

        initial: the weights of version 0 (``--initial``). Default: a worker or the evaluator makes
        the weights.
        """
        self._run.timers.start(now)
        answered = [s for s in self.experiment.residents if updates.has_answered(self._run, s)]
        self.liveness.start(self.version, answered, now, self.elapsed_s(now))
        if self.phase == "running":
            effects = versions.resume(self._run, now)
        elif initial is not None:
            effects = initial_version.make(self._run, initial, [], now)
        else:
            effects = initial_version.request(self._run, now)
        return self._advance_after(effects, now)

    def on_update(
        self, update: FromWorker, seen_in: Literal["ledger", "buffer"] | None, now: float
    ) -> list[Effect]:
        """Handle a message from the queue ``updates``: an update, a failure or an evaluation.

        seen_in: where an update with this id already is, in the ledger or in the open buffer. None
        if the update is new.
        """
        if isinstance(update, ClientUpdate):
            self.turns.timeout.answered(update.update_id, now)
            self._run.dispatcher.answered(update, now)
        effects: Iterable[Effect]
        if isinstance(update, Evaluation):
            effects = self._on_evaluation(update, now)
        elif isinstance(update, ClientFailed):
            effects = failures.handle(self._run, update, now)
        elif seen_in == "ledger":
            self.turns.close(update.update_id)
            effects = [Duplicate(update.update_id)]
        elif seen_in == "buffer":
            effects = chain([Hold(update.update_id)], save_if_enough(self._run))
        elif self._run.phase == "initialising":
            effects = initial_version.handle(self._run, update, now)
        else:
            effects = updates.handle(self._run, update, now)
        return self._advance_after(effects, now)

    def on_pass(self, answer: ClientFailed, now: float, was_lost: bool = False) -> list[Effect]:
        """Handle a worker's answer that it leaves a turn to the others."""
        return self._advance_after(failures.handle_pass(self._run, answer, was_lost, now), now)

    def on_worker(
        self,
        event: Event,
        now: float,
        next_heartbeat_s: int | None = None,
        memory: int = 0,
        examples: int = 0,
    ) -> list[Effect]:
        """Handle an event of a pooled worker. The last arguments are its headers."""
        if event.kind in ("left", "unable"):
            self.workers.leave(event.worker)
            return []
        is_new = self.workers.hear(event.worker, event.slots or 1, now, next_heartbeat_s, memory)
        if is_new:
            self._run.dispatcher.begin(now)
        if event.client is not None:
            self._run.dispatcher.reported(event.client, event.worker, examples, now)
        if is_new and len(self.workers) > 1:
            self.turns.admit_again(self.turns.failed())  # the new worker may be able to train them
        return self._advance_after([], now) if is_new else []

    def on_crash(self, event: Event, memory: int, now: float) -> list[Effect]:
        """Handle the report that a worker's process has died while it trained a client."""
        last = self.roster[event.client or ""].turn
        if last is None or (turn := self.turns.open.get(last.assignment_id)) is None:
            return []
        self._run.dispatcher.begin(now)
        self._run.dispatcher.crashed(turn, event, memory, now)
        return self._advance_after([], now)

    def on_report(self, client: str, now: float, pause_report: PauseReport | None) -> list[Effect]:
        """Handle a client's report that it is at work. pause_report: None if it does not tell."""
        self.liveness.reports(client, self.version, now, pause_report)
        return self._advance_after([], now)

    def on_joined(self, site: str, now: float) -> list[Effect]:
        """Handle a site that has accepted the run, or has started again."""
        has_answered = updates.has_answered(self._run, site)
        self.liveness.joins(site, self.version, now, has_answered)
        return self._advance_after([], now)

    def on_new_data(self, site: str, edition: int | None, now: float) -> list[Effect]:
        """Handle a site that has read new data. It repeats this until it has trained on them."""
        if self.phase != "running":
            return []
        effects = self.admission.changes.announce(site, edition, self.version + 1)
        if effects or edition is None:
            self.rest.end(now)
        return self._advance_after(effects, now)

    def on_left(self, site: str, now: float) -> list[Effect]:
        """Handle a site that stops."""
        self.liveness.leaves(site, self.version)
        self.evaluations.site_means.expect_no_more(site)
        return self._advance_after(run_end.after_evaluation(self._run, None, now), now)

    def on_unable(
        self, site: str, reason: str, now: float, told: RunStamp | None = None
    ) -> list[Effect]:
        """Handle a site that says why it does not train. told: to which leader; default: this."""
        self.roster.move(site, "give up")
        effects = failures.handle_refusal(self._run, site, reason, told or self.run, now)
        return self._advance_after(effects, now)

    def on_broker_repaired(self) -> list[Effect]:
        """Handle a broker that may have lost the model. A run that rests misses no deadline, so
        nothing else would publish it again.
        """
        return [publish(self._run)] if self.rests else []

    def on_masks(self, masks: Masks, now: float) -> list[Effect]:
        """Handle the helper's answer to ``Unmask``."""
        return self._advance_after(versions.unmask(self._run, masks, now), now)

    def on_timer(self, now: float) -> list[Effect]:
        """Carry out all actions that are due at the time ``now``, such as closing the buffer at its
        deadline. If nothing is due, the call does no harm.
        """
        effects: list[Effect] = []
        if self.phase == "finishing" and now >= self._run.timers.deadline:
            effects += run_end.repeat_or_complete(self._run, now)
        if self.phase == "initialising" and now >= self._run.timers.deadline:
            effects += initial_version.ask_sites(self._run)
        if self.phase in ("initialising", "running"):
            effects += failures.drop_timed_out(self._run, now)
        if self.phase == "running" and now >= self._run.timers.ends_at():
            minutes = self.experiment.experiment.max_minutes
            effects += run_end.finish_at_limit(
                self._run, f"the time limit of {minutes:g} minutes was reached", now
            )
        elif now >= versions.due_at(self._run):
            effects += versions.close_buffer(self._run, "strategy", now)
        effects += scheduling.advance(self._run, now)
        effects += save_if_due(self._run, now)
        return [*effects, scheduling.next_timer(self._run)]

    def _on_evaluation(self, evaluation: Evaluation, now: float) -> Iterator[Effect]:
        stop_reason = yield from evaluations.handle(self._run, evaluation)
        yield from run_end.after_evaluation(self._run, stop_reason, now)

    def _advance_after(self, effects: Iterable[Effect], now: float) -> list[Effect]:
        """Returns an event's own effects, all that follows from them, and the next timer."""
        return [*effects, *scheduling.advance(self._run, now), scheduling.next_timer(self._run)]

    # ---- events that only later decisions use

    def on_work(self, client: str, until: float, examples: int = 0) -> None:
        """Note that a client's work is known to end at this time, as under the virtual clock.

        examples: how many it trains on; 0 if that is unknown.
        """
        after = math.nextafter(until, math.inf)  # other answers may come first at the same moment
        self.liveness.works(client, self.version, after, limit=after)
        if examples and self.rules.weighs_clients:
            self.roster.note_examples(client, examples)

    def expect_workers(self, names: Sequence[str], now: float) -> None:
        """Note the workers that were there before a restart, and will soon join again."""
        for name in names:
            self.workers.expect(name, now)
        self._run.dispatcher.begin(now, resumes=bool(names))

    def on_queue(self, ready: int, takers: int | None) -> None:
        """Note how many turns wait in the broker's queue, and how many workers take them."""
        self._run.dispatcher.queue = ready, takers

    def news_for_workers(self, now: float) -> WorkerNews:
        """Returns what the model that is published now tells workers. Backoffs begin with it."""
        if self.phase != "running" or not self.workers:
            return WorkerNews()
        if not self._run.round.attempt:
            self._run.dispatcher.plan_round(now)
        backoffs = {worker_key(name): s for name, s in self.workers.begin_backoffs(now).items()}
        may_be_late = not self.experiment.has_grace or rounds.has_spares(self._run, now)
        prefetch = may_be_late and pays_to_prefetch(self.experiment, self.workers.slots(now))
        return WorkerNews([*self._run.dispatcher.finished], backoffs, prefetch)

    def on_evaluator(self) -> None:
        """Note that an evaluator is at work."""
        self._run.has_evaluator = True

    def on_rationed(self) -> None:
        """Note that a site's approval or privacy budget limits its updates."""
        self._run.is_rationed = True

    def on_last_evaluation(self, site: str) -> bool:
        """Note that a site's approved evaluations are used up. Returns whether this is new."""
        return self.evaluations.site_means.expect_no_more(site)

    def on_disconnected(self, now: float) -> None:
        """Note that the aggregator could not hear sites and workers, so their silence says nothing.
        A round that went on without the sites would reject their trainings.
        """
        self._run.dispatcher.excuse_silence(now)
        if self.experiment.has_site_rounds:
            self.liveness.cannot_hear(now)

    # ---- checkpoints

    def hold_at_most(self, updates: int) -> list[Effect]:
        """Set how many updates may wait until the open buffer is saved in the ledger (a partial
        checkpoint). If so many updates already wait, save the buffer at once.
        """
        self._run.max_unrecorded = updates
        return list(save_if_enough(self._run))

    def hold_several_per_client(self) -> None:
        """Let several updates of a client with a state wait for the ledger. This is safe in a
        simulation, whose checkpoint has the buffer and the states of the same moment.
        """
        self._run.one_per_client = False

    def hold_for(self, seconds: float) -> None:
        """Set how long an update may wait until the open buffer is saved in the ledger. The new
        time applies from the next timer on.
        """
        self._run.timers.hold_s = seconds

    def pause(self) -> list[Effect]:
        """Save the open buffer in the ledger, because the aggregator will stop."""
        return [save_buffer(self._run)] if self.buffer.unrecorded else []

    def resume(self) -> list[Effect]:
        """Continue after a simulation has put back the coordinator's whole state."""
        return [scheduling.next_timer(self._run)]
