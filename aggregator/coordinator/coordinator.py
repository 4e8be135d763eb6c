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
    RUNNING ──``decide`` says abort──> FINISHING
    RUNNING ──limit reached (versions, accuracy, patience, minutes)──> FINISHING
    FINISHING ──every FINAL_AGAIN_S──> FINISHING (publish the last version again)
    FINISHING ──last version evaluated on test examples and at the sites that share metrics,
                or FINAL_WAIT_S over──> DONE

Turns::

    issued ──update added, or rejected for its time──> closed, and another turn is issued
    issued ──training failed, or update rejected for its contents──> closed; the client is left out
             until the next version, and another client gets a turn
    issued ──overdue──> dropout, and another turn is issued. A late update may still count
                        (in cohort mode only while its version is current)
    waiting for a client ──a client becomes available or free, or a version is made──> issued

A published version tells workers which base versions are too old (``participation.stop_stale``).
Workers stop trainings that began from a base version that is too old. In concurrent mode, workers
repeat a stopped turn with the newest model. In cohort mode, workers do not repeat a stopped turn.
For the coordinator, a stopped turn stays open until it is answered or overdue, or until its cohort
ends.

In the state INITIALISING, the coordinator issues a turn that asks a worker for version 0. If the
run has only sites, there is no such turn: the coordinator publishes a model without tensors, and
the evaluator answers with the weights. If no answer arrives in time, the coordinator publishes the
empty model again as the next attempt.

Sites have no turns. A site sends one update for each (version, attempt) that it receives. The
update's id contains both numbers, so the aggregator recognises a repeated update. Like all other
updates, updates of sites count towards the quorum, and towards min_updates at the deadline. A site
counts at most once for each version, so no site can fill a buffer alone. If a site's state
must match its counted updates, the model names it.

With ``[secure_aggregation]``, a buffer is closed before its version is made. The ledger stores the
list of the buffer's updates. Then the leader asks the helper for the sum of the masks, and repeats
the request until the helper answers. Until the helper has answered, the caller passes no other
messages to the coordinator (see ``Unmask``). So the list never changes. A client has at most one
update in a buffer.

Every update gets exactly one of the effects Hold, Duplicate and Reject. The next MakeVersion or
SaveBuffer stores all held updates. ``Finish`` stores the remaining updates as unused. Only
the first client of a run can be rejected after it was held (``RejectBuffer``).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Literal

import numpy as np

from fluffle.aggregator.coordinator.admission import (
    EVALUATION_CHECKS,
    FAILURE_CHECKS,
    INITIAL_CHECKS,
    UpdateAdmission,
    first_reason,
)
from fluffle.aggregator.coordinator.attempts import Attempts
from fluffle.aggregator.coordinator.attendance import Attendance
from fluffle.aggregator.coordinator.buffer import Buffer
from fluffle.aggregator.coordinator.decision import Abort, Close, Rules, Situation, Wait, decide
from fluffle.aggregator.coordinator.effects import (
    Assign,
    CallAt,
    Checkpoint,
    Duplicate,
    Effect,
    Finish,
    Hold,
    MakeVersion,
    Publish,
    RecordDeparture,
    RecordDropouts,
    RecordEvaluation,
    RecordFailure,
    RecordSiteResult,
    Reject,
    RejectBuffer,
    SaveBuffer,
    Unmask,
    UpdateRecord,
)
from fluffle.aggregator.coordinator.failures import MIN_TRIES, Failures
from fluffle.aggregator.coordinator.orders import ordered_turns
from fluffle.aggregator.coordinator.pacing import Pacing
from fluffle.aggregator.coordinator.pauses import Pauses
from fluffle.aggregator.coordinator.reasons import (
    ADVICE,
    OF_THE_MODEL,
    OF_THE_TRAINING,
    OF_THEIR_TIME,
    REASONS,
)
from fluffle.aggregator.coordinator.roster import WITH_TURN, is_site
from fluffle.aggregator.coordinator.selection import Selector
from fluffle.aggregator.coordinator.site_means import SiteMeans
from fluffle.aggregator.coordinator.stopping import Stopping
from fluffle.aggregator.coordinator.timers import Timers
from fluffle.aggregator.coordinator.turns import Outlook, Turns
from fluffle.aggregator.selections.base import Selection
from fluffle.aggregator.strategies.base import Strategy, asks_of, broadcast_of, listener_of
from fluffle.aggregator.strategies.earlier import needs_new_workers
from fluffle.aggregator.strategies.extras import is_built_in, takes_any_extras, uses_time
from fluffle.aggregator.triggers.base import Held, Trigger
from fluffle.aggregator.triggers.registry import make_trigger
from fluffle.base.saved import saved
from fluffle.plugins.registry import guarded
from fluffle.schemas import (
    Assignment,
    ClientFailed,
    ClientUpdate,
    Evaluation,
    Experiment,
    GlobalModel,
    Masks,
    Plan,
    RunStamp,
    Tensors,
    UnmaskRequest,
)
from fluffle.schemas.codec import one_line
from fluffle.schemas.messages import FromWorker
from fluffle.schemas.site_metrics import EVALUATOR, is_mean, site_of, yardstick_of
from fluffle.schemas.stillness import Stillness
from fluffle.schemas.studies import Refusal
from fluffle.schemas.tables.aggregation import CustomParameters
from fluffle.schemas.tensors import copied

Phase = Literal["initialising", "running", "finishing", "done"]


class Coordinator:
    """Makes all decisions of a run, such as which clients train and when a version is made."""

    SAVED = saved(
        "phase", "version", "updates", "evaluated", "buffer", "turns", "admission", "stopping",
        "_selector", "_timers", "_failures", "_heard", "_unheard", "_hold_updates", "_closed_by",
        "_ending", "pacing", _attempt="_attempts.number", _extensions="_attempts.missed_deadlines",
        _resident_failed="_attempts.has_site_failed",
    )  # fmt: skip

    def __init__(
        self,
        experiment: Experiment,
        strategy: Strategy,
        run: RunStamp,
        checkpoint: Checkpoint,
        selector: Selector | None = None,
        helper_key: str | None = None,
        code: Path | None = None,
        is_shortened: bool = False,
    ) -> None:
        """selector: chooses clients. Default: the experiment's selector, with all clients
        available.
        helper_key: the public key of the helper, if the run has its own helper.
        code: the folder of the experiment's files. is_shortened: as in ``RunContext``.
        """
        self.experiment = experiment
        self.run = run
        self.phase: Phase = "running" if checkpoint.state is not None else "initialising"
        self.version = checkpoint.version
        self.updates = checkpoint.updates
        self._secure = experiment.secure_aggregation is not None
        # Sums of masked updates are the same in any order.
        in_client_order = experiment.aggregation.deterministic and not self._secure
        self.buffer = Buffer(strategy, checkpoint, in_client_order, experiment.quorum)
        self._trigger = make_trigger(experiment, code)
        self._min_updates = experiment.min_updates
        self._is_shortened = is_shortened
        self.evaluated: Evaluation | None = None
        self._plan = Plan.of(
            experiment,
            strategy.sends,
            asks_of(strategy),
            helper_key,
            code,
            extras=needs_new_workers(strategy),
        )
        states = checkpoint.states if self._plan.keeps_state else None
        self._selector = selector or Selector(experiment)
        for version, records in checkpoint.history:
            self._selector.observe(version, records)
        self.turns = Turns(
            experiment,
            run,
            checkpoint.turn,
            self.buffer.clients,
            states,
            self._selector,
            checkpoint.sampling_key,
            names_site_states=self._plan.keeps_with_server,
        )
        self.roster = self.turns.roster
        self._unable_sites = [s for s in experiment.residents if s in checkpoint.failed_sites]
        self._strategy = strategy
        self._rules = Rules.of(experiment, self._strategy_decides)
        #: What the next version waits for. None if the run makes no version now.
        self.wait: Wait | None = None
        self.admission = UpdateAdmission(
            experiment,
            run,
            strategy.sends,
            checkpoint,
            code,
            takes_any_extras(strategy, experiment),
            takes_submodels=hasattr(strategy, "for_client"),
        )
        self._listens = listener_of(strategy) is not None
        self._heard = checkpoint.heard
        self._unheard = list(checkpoint.unheard)
        self.stopping = Stopping(
            experiment.experiment, checkpoint.evaluations, checkpoint.yardstick
        )
        self.site_means = SiteMeans(experiment.residents, checkpoint)
        self._hold_updates = 32  # until the caller sets another limit
        self._timers = Timers(experiment, checkpoint.elapsed_s)
        self._failures = Failures(experiment.concurrency)
        #: Why the buffer that waits for its masks was closed. A restart forgets the reason.
        self._closed_by = "deadline"
        self._attempts = Attempts(checkpoint.attempt)
        known = [*chain(checkpoint.firsts, *checkpoint.recent, checkpoint.buffered)]
        self.pacing = Pacing(experiment, known)
        self.attendance = Attendance(experiment, self.roster, Pauses(known))
        self._ending = ("", "")

    # ---- calls that drive the coordinator

    def start(self, now: float, initial: Tensors | None = None) -> list[Effect]:
        """Begin the run, or continue it from the checkpoint.

        initial: the weights of version 0 (``--initial``). Default: a worker or the evaluator makes
        the weights.
        """
        self._timers.start(now)
        answered = [site for site in self.experiment.residents if self._has_answered(site)]
        self.attendance.start(self.version, answered, now, self.elapsed_s(now))
        for site in self._unable_sites:
            self.roster.move(site, "give up")
        if self.phase == "running" and self.version >= self.experiment.experiment.versions:
            effects = list(self._end(f"{self.version} versions made", now))
        elif self.phase == "running" and self.buffer.awaits_masks:
            effects = [self._publish(), self._ask_helper()]
            self._timers.restart_deadline(now)
        elif self.phase == "running":
            self._timers.restart_deadline(now)
            effects = [self._publish()]
        elif initial is not None:
            effects = list(self._make_first_version(initial, [], now))
        else:
            effects = list(self._ask_for_weights(now))
        return self._and_go_on(effects, now)

    def on_update(
        self, update: FromWorker, seen_in: Literal["ledger", "buffer"] | None, now: float
    ) -> list[Effect]:
        """Handle a message from the queue ``updates``: an update, a failure or an evaluation.

        seen_in: where an update with this id already is, in the ledger or in the open buffer. None
        if the update is new.
        """
        if isinstance(update, ClientUpdate):
            self.turns.patience.answered(update.update_id, now)
        effects: Iterable[Effect]
        if isinstance(update, Evaluation):
            effects = self._on_evaluation(update, now)
        elif isinstance(update, ClientFailed):
            effects = self._on_failed(update, now)
        elif seen_in == "ledger":
            self.turns.close(update.update_id)
            effects = [Duplicate(update.update_id)]
        elif seen_in == "buffer":
            effects = chain([Hold(update.update_id)], self._save_if_enough())
        elif self.phase == "initialising":
            effects = self._on_initial(update, now)
        else:
            effects = self._on_client_update(update, now)
        return self._and_go_on(effects, now)

    def on_work(self, client: str, until: float) -> None:
        """Note that a client's work is known to end at this time, as under the virtual clock."""
        after = math.nextafter(until, math.inf)  # other answers may come first at the same moment
        self.attendance.works(client, self.version, after, limit=after)

    def on_report(self, client: str, now: float, stillness: Stillness | None) -> list[Effect]:
        """Handle a client's report that it is at work. stillness: None if it does not tell."""
        self.attendance.reports(client, self.version, now, stillness)
        return self._and_go_on([], now)

    def on_joined(self, site: str, now: float) -> list[Effect]:
        """Handle a site that has accepted the run, or has started again."""
        self.attendance.joins(site, self.version, now, self._has_answered(site))
        return self._and_go_on([], now)

    def on_left(self, site: str, now: float) -> list[Effect]:
        """Handle a site that stops."""
        self.attendance.leaves(site, self.version)
        return self._and_go_on([], now)

    def on_unable(self, site: str, reason: str, now: float) -> list[Effect]:
        """Handle a site that says why it does not train."""
        self.roster.move(site, "give up")
        return self._and_go_on(self._on_refusal(site, reason), now)

    def on_masks(self, masks: Masks, now: float) -> list[Effect]:
        """Handle the helper's answer to ``Unmask``."""
        effects: list[Effect] = []
        if masks.refused is not None:
            why = f"the helper refused to unmask the buffer: {one_line(masks.refused)}"
            effects += self._finish("failed", why, now)
        else:
            full = self.buffer.size >= self.experiment.quorum
            self.buffer.unmask(np.asarray(masks.tensors["masks/words"], np.uint32))
            effects += self._step("quorum" if full else self._closed_by, now)
        return self._and_go_on(effects, now)

    def on_timer(self, now: float) -> list[Effect]:
        """Carry out all actions that are due at the time ``now``, such as closing the buffer at its
        deadline. If nothing is due, the call does no harm.
        """
        effects: list[Effect] = []
        if self.phase == "finishing" and now >= self._timers.deadline:
            effects += self._wait_on(now)
        if self.phase in ("initialising", "running"):
            effects += self._drop_out(now)
        if self.phase == "running" and now >= self._timers.ends_at():
            minutes = self.experiment.experiment.max_minutes
            effects += self._end(f"the time limit of {minutes:g} minutes was reached", now)
        elif now >= self._due_at():
            effects += self._close("strategy", now)
        effects += self._advance(now)
        if self.phase == "running" and now >= self._timers.save_at():
            effects += self._save_buffer()
        return [*effects, self._call()]

    def hold_at_most(self, updates: int) -> list[Effect]:
        """Set how many updates may wait until the open buffer is saved in the ledger (a partial
        checkpoint). If so many updates already wait, save the buffer at once.
        """
        self._hold_updates = updates
        return list(self._save_if_enough())

    def hold_for(self, seconds: float) -> None:
        """Set how long an update may wait until the open buffer is saved in the ledger. The new
        time applies from the next timer on.
        """
        self._timers.hold_s = seconds

    def pause(self) -> list[Effect]:
        """Save the open buffer in the ledger, because the aggregator will stop."""
        return list(self._save_buffer()) if self.buffer.unrecorded else []

    def go_on(self) -> list[Effect]:
        """Continue after a simulation has put back the coordinator's whole state."""
        return [self._call()]

    @property
    def plan(self) -> Plan:
        """The plan that workers receive."""
        return self._plan

    def plugins(self) -> tuple[Strategy, Trigger, Selection]:
        """Returns the objects of the run that a user may have written."""
        return self._strategy, self._trigger, self._selector.selection

    def elapsed_s(self, now: float) -> float:
        """Returns the run's duration so far in seconds, including earlier starts."""
        return self._timers.elapsed_s(now)

    # ---- version 0

    def _ask_for_weights(self, now: float) -> Iterator[Effect]:
        turn = self.turns.initialise(self._plan, now)
        if self.experiment.task.clients:
            yield Assign([turn], self.turns.patience.seconds)
        else:
            yield self._model({})
            self._attempts.number += 1  # makes version 0 newer than this request

    def _on_initial(self, update: ClientUpdate, now: float) -> Iterator[Effect]:
        reason = first_reason(INITIAL_CHECKS, update, self.admission.rules)
        if reason is not None:
            yield Reject(update.update_id, reason)
            if reason in OF_THE_MODEL:
                why = f"the weights of version 0 cannot be used ({reason}: {REASONS[reason]})"
                yield from self._turn_failed(update, why, now)
            return
        yield Hold(update.update_id)
        self.turns.close(update.update_id)
        self._failures.succeeded(update.worker)
        weights = {name: array.copy() for name, array in update.tensors.items()}
        yield from self._make_first_version(weights, [UpdateRecord.of(update, 0)], now)

    def _make_first_version(
        self, weights: Tensors, records: list[UpdateRecord], now: float
    ) -> Iterator[Effect]:
        self.buffer.start(weights)
        self.phase = "running"
        yield MakeVersion(0, self.buffer.state, "initial", records, self.turns.resume_from)
        yield self._publish()
        self._timers.restart_deadline(now)

    # ---- updates

    def _on_client_update(self, update: ClientUpdate, now: float) -> Iterator[Effect]:
        running = self.phase == "running"
        verdict = self.admission.judge(update, self.version, running, self.buffer, self.turns)
        if isinstance(verdict, str):
            detail = self.admission.misfit(update, self.buffer) if verdict == "wrong_shape" else ""
            yield Reject(update.update_id, verdict, detail)
            if verdict in OF_THE_TRAINING or verdict in OF_THEIR_TIME:
                self._note_training(update, is_usable=verdict in OF_THEIR_TIME, now=now)
            if verdict in OF_THE_TRAINING:
                why = f"{verdict}, {detail or REASONS[verdict]}{ADVICE.get(verdict, '')}"
                yield from self._turn_failed(update, why, now)
            else:
                self.turns.close(update.update_id)
            return
        update = verdict.update
        record = verdict.record
        if uses_time(self._strategy):
            update = update.model_copy(update={"arrived_s": self.elapsed_s(now)})
            record = UpdateRecord.of(update, record.staleness, record.norms)
        if self.version == 0 and is_built_in(self.experiment):
            yield from self._reject_first_outlier(update)
        yield Hold(update.update_id)
        self.turns.contributed(update, self.version)
        self.pacing.note_examples(update.client, update.examples)
        self.turns.admit_again(self._failures.succeeded(update.worker))
        self.buffer.add(update, record)
        self._note_training(update, is_usable=True, now=now)
        self._timers.hold(now)
        if now >= self._due_at():
            yield from self._close("strategy", now)

    def _note_training(self, update: ClientUpdate, is_usable: bool, now: float) -> None:
        """Note that a training has ended with an update, whether or not this update counts."""
        client = update.client
        self.attendance.pauses.answered(client, update.train_s, now)
        self._timers.await_trainings(now)
        if is_site(client):
            is_newest = is_usable and update.base_version == self.version
            has_answered = is_newest or self._has_answered(client)
            self.attendance.answers(client, update.base_version, self.version, now, has_answered)
        else:
            self.turns.end_hang(client)

    def _has_answered(self, site: str) -> bool:
        """Returns whether no further update of this site can count in the next version."""
        has_its_sum = self._secure and site in self.buffer.held.clients
        return has_its_sum or self.admission.residents.get(site) == self.version

    def _reject_first_outlier(self, update: ClientUpdate) -> Iterator[Effect]:
        client = self.admission.exposed_by(update, self.buffer)
        if client is None:
            return
        yield from self._save_buffer()
        yield RejectBuffer(client, "too_long")
        self.buffer.discard()
        self.turns.take_back(client)
        if self.admission.residents.pop(client, None) is not None:
            self.roster.move(client, "release")
            self.roster.move(client, "fail")

    def _on_failed(self, failure: ClientFailed, now: float) -> Iterator[Effect]:
        # Client 0 has the turn that makes version 0, even in a run without pooled clients.
        rules = replace(self.admission.rules, clients=max(1, self.admission.rules.clients))
        reason = first_reason(FAILURE_CHECKS, failure, rules)
        if reason is not None:
            yield Reject(failure.update_id, reason)
            return
        if is_site(failure.client):
            yield from self._on_refusal(failure.client, failure.reason)
        else:
            self._timers.await_trainings(now)
        self.attendance.pauses.forget(failure.client)
        yield RecordFailure(failure, self._is_asked(failure))
        if is_site(failure.client) and failure.base_version == self.version:
            self._attempts.has_site_failed = True
        yield from self._turn_failed(failure, failure.reason, now)

    def _on_refusal(self, site: str, reason: str) -> Iterator[Effect]:
        """Handle a site's reason for not training. A site that has withdrawn is forgotten."""
        refusal = Refusal.of(reason)
        if refusal.is_decision:
            self.roster.move(site, "decline")
            self.site_means.forget(site, self.version)  # or the first means would wait for it
        if refusal is Refusal.NOTHING_LEFT:
            self.roster.move(site, "decline")
        if refusal is Refusal.STUDY_WITHDRAWN and site in self.admission.residents:
            self.buffer.forget(site)
            yield RecordDeparture(site)

    def _is_asked(self, failure: ClientFailed) -> bool:
        if not is_site(failure.client):
            return failure.update_id in self.turns.open
        newest = (failure.base_version, failure.turn - 1)
        return newest == (self.version, self._attempts.number)

    def _turn_failed(
        self, answer: ClientFailed | ClientUpdate, why: str, now: float
    ) -> Iterator[Effect]:
        """Continue without the client whose answer cannot be used."""
        if is_site(answer.client):
            yield from self._site_failed(answer, now)
            return
        if not self.turns.fail(answer.update_id):
            return
        self._failures.add(answer, why, self.turns.next)
        if self.phase == "running":
            return
        if self._failures.in_a_row >= MIN_TRIES:
            yield from self._give_up(now)
        else:
            yield from self._ask_for_weights(now)

    def _site_failed(self, answer: ClientFailed | ClientUpdate, now: float) -> Iterator[Effect]:
        """Do not wait for this site. One site's failure never ends a run, because people can
        repair the site.
        """
        site = answer.client
        if self.phase == "running" and (why := self.admission.stalemate()):
            yield from self._finish("failed", why, now)
        elif isinstance(answer, ClientFailed) and site not in self.admission.residents:
            self.roster.move(site, "give up")  # its service usually ends after such a failure
        elif answer.base_version == self.version:
            self.roster.move(site, "fail")
        elif self.roster[site].state in WITH_TURN:  # it now begins the newest version
            self.attendance.is_back(site, self.version, now)

    def _give_up(self, now: float) -> Iterator[Effect]:
        why = self._failures.explain(self.experiment, self.buffer.size)
        yield from self._finish("failed", why, now)

    def _on_evaluation(self, evaluation: Evaluation, now: float) -> Iterator[Effect]:
        reason = first_reason(EVALUATION_CHECKS, evaluation, self.run, self.version)
        if reason is not None:
            yield Reject(evaluation.message_id, reason)
        elif (site := site_of(evaluation.worker)) is None:
            yield from self._decide_on(evaluation, now)
        elif site in self.experiment.residents:
            yield from self._on_site_result(site, evaluation, now)
        else:
            yield Reject(evaluation.message_id, "not_allowed")
        if self.phase == "finishing" and self._is_reported():
            yield from self._done()

    def _on_site_result(self, site: str, evaluation: Evaluation, now: float) -> Iterator[Effect]:
        """Record a site's metrics. Their mean decides unless an evaluator measures the run."""
        yield RecordSiteResult(site, evaluation)
        self.site_means.add(site, evaluation)
        if self.experiment.evaluation.every_updates and self.stopping.yardstick == EVALUATOR:
            return
        is_last = self.phase != "running"
        trained = self.admission.residents
        absent = self.roster.among_any("unable", "left", "silent")
        mean = self.site_means.next_mean(self.run, self.version, trained, is_last, absent)
        if mean is not None:
            yield from self._decide_on(mean, now)

    def _decide_on(self, evaluation: Evaluation, now: float) -> Iterator[Effect]:
        yardstick = yardstick_of(evaluation.worker)
        if yardstick != self.stopping.yardstick:
            self.evaluated = None
        self.stopping.measure_with(yardstick)
        heard = self._listens and evaluation.version > self._heard and bool(evaluation.metrics)
        yield RecordEvaluation(evaluation, heard)
        if heard:
            self._heard = evaluation.version
            self._unheard.append((evaluation.version, evaluation.metrics))
        known = self.evaluated
        if known is None or (known.version, known.has_test) <= (
            evaluation.version,
            evaluation.has_test,
        ):
            self.evaluated = evaluation
        trouble = self.stopping.trouble(evaluation)
        if trouble is not None and self._ending[0] != "failed":  # the first failure stays
            self._ending = ("failed", trouble)
        ending = self.stopping.reason(evaluation.version, evaluation.metrics)
        if self.phase == "running" and trouble is not None:
            yield from self._finish(*self._ending, now)
        elif self.phase == "running" and ending is not None:
            yield from self._finish("finished", ending, now)

    # ---- versions

    def _and_go_on(self, effects: Iterable[Effect], now: float) -> list[Effect]:
        """Returns an event's own effects, all that follows from them, and the next timer."""
        return [*effects, *self._advance(now), self._call()]

    def _advance(self, now: float) -> Iterator[Effect]:
        """Make versions and issue turns, until the run must wait."""
        self.wait = None
        if self.buffer.awaits_masks:
            return
        while self.wait is None and self.phase == "running":
            # Decide before turns are issued, so that new turns can train for the next version.
            hope: Outlook = "answers" if self.experiment.task.clients else "complete"
            decision = self._decide(hope, now)
            if isinstance(decision, Wait) and decision.until > now:
                self.turns.resting = decision.reason in ("behind", "second")
                yield from self._save_if_enough()
                yield from self._issue(now)
                if self.experiment.samples_secretly and self.turns.settled(self.version):
                    yield from self._end_sampled_cohort(now)
                    continue
                if (outlook := self._outlook()) != hope:
                    decision = self._decide(outlook, now)
            yield from self._follow(decision, now)
            if isinstance(decision, Close) and self._secure:
                return  # the helper's answer makes the version

    def _decide(self, pool: Outlook, now: float) -> Close | Abort | Wait:
        held = self.buffer.held
        situation = Situation(
            version=self.version,
            updates=held.updates,
            answered=held.clients,
            is_full=self._is_full(held),
            deadline=self._timers.deadline,
            roster=self.roster,
            pool=pool,
            pacing=self.pacing,
        )
        return decide(self._rules, situation, now)

    def _is_full(self, held: Held) -> bool:
        if self._strategy_decides or self.experiment.samples_secretly:
            return False  # a secretly sampled version waits for its whole cohort
        enough = held.updates >= self._min_updates
        return enough and guarded("trigger", self._trigger, lambda: bool(self._trigger.due(held)))

    def _outlook(self) -> Outlook:
        is_hopeless = self._failures.all_seem_to_fail(self.turns.open_numbers())
        if is_hopeless and not self.experiment.samples_secretly:
            return "hopeless"
        return self.turns.outlook(self._timers.deadline)

    def _follow(self, decision: Close | Abort | Wait, now: float) -> Iterator[Effect]:
        """Carry out a decision. Sets ``wait`` if nothing more can be done now."""
        if isinstance(decision, Close):
            if decision.closed_by == "failures":
                self._failures.end_row()
            yield from self._close(decision.closed_by, now)
        elif isinstance(decision, Abort):
            arrived = f"only {self.buffer.size} of {self.experiment.quorum} updates had arrived"
            yield from self._finish("aborted", f"{arrived} at the deadline", now)
        elif decision.until <= now:
            yield from self._ask_again(now)
        elif self._needs_failed(decision) and self._failures.tried_enough:
            yield from self._give_up(now)
        elif self._needs_failed(decision) and self.turns.failed():
            self.turns.admit_again(self.turns.failed())
        elif self._all_wait_forever():
            orders = hasattr(self._strategy, "for_client")
            cause = "the strategy's for_client" if orders else "participation.once_per_version"
            why = f"{cause} lets every client wait, and no version is due"
            yield from self._finish("failed", why, now)
        else:
            self.wait = decision
            self._timers.decide_at = decision.until
            self.pacing.has_waited |= decision.reason == "behind"

    def _needs_failed(self, wait: Wait) -> bool:
        return wait.reason == "failed" and self._due_at() == math.inf

    def _all_wait_forever(self) -> bool:
        if not self.turns.all_are_paused():
            return False
        return self._due_at() == math.inf and self.buffer.size < self._rules.least

    def _ask_again(self, now: float) -> Iterator[Effect]:
        """Begin another deadline, because the last one has passed without a version."""
        self._timers.restart_deadline(now)
        if not self.turns.open:  # the clients for which the version waits may never come
            self.turns.admit_again(self.turns.failed())
        if self._attempts.miss_deadline(is_buffer_empty=self.buffer.size == 0):
            yield self._publish()

    def _close(self, closed_by: str, now: float) -> Iterator[Effect]:
        """Close the buffer. Make the next version, or first request the masks of the buffer's
        updates.
        """
        if self._secure:
            self._closed_by = closed_by
            self.buffer.close()
            yield from self._save_buffer()
            yield self._ask_helper()
        else:
            yield from self._step(closed_by, now)

    def _ask_helper(self) -> Unmask:
        members = self.buffer.members()
        words = self.buffer.words()
        return Unmask(UnmaskRequest.of(self.run, self.version + 1, words, members))

    def _step(self, closed_by: str, now: float) -> Iterator[Effect]:
        at_s = self.elapsed_s(now)
        records = self.buffer.step(self._unheard, at_s)
        heard = [version for version, _ in self._unheard]
        self._unheard = []
        self.version += 1
        self.updates += len(self.buffer.closed)
        self.admission.recent.add(self.buffer.closed)
        self._selector.observe(self.version, self.buffer.closed)
        self._attempts = Attempts()
        self._timers.release()
        self.attendance.find_stuck(now)
        self.turns.start_version()
        self.attendance.start_version(now)
        self._failures.start_version()
        state = self.buffer.state
        turn = self.turns.resume_from
        is_last = self.version >= self.experiment.experiment.versions
        publish = None if is_last else self._publish()
        model = None if publish is None else publish.model
        step_s = at_s if uses_time(self._strategy) else None
        yield MakeVersion(self.version, state, closed_by, records, turn, heard, model, step_s)
        if publish is None:
            yield from self._end(f"{self.version} versions made", now)
        else:
            yield publish
            self._timers.restart_deadline(now)

    @property
    def _strategy_decides(self) -> bool:
        """Whether only the strategy decides when a version is made."""
        return hasattr(self._strategy, "due_at")

    def _due_at(self) -> float:
        """Returns the time at which the strategy wants the next version; inf if it names none."""
        due_at = getattr(self._strategy, "due_at", None)
        if due_at is None or self.phase != "running":
            return math.inf
        return self._timers.time_of(due_at(self.buffer.state))

    def _save_if_enough(self) -> Iterator[Effect]:
        """Save the buffer when it has as many unrecorded updates as the prefetch allows. Without
        this step, the broker would not deliver any more updates.
        """
        if self.buffer.unrecorded >= self._hold_updates:
            yield from self._save_buffer()

    def _save_buffer(self) -> Iterator[Effect]:
        self._timers.release()
        records = self.buffer.take_unrecorded()
        turn = self.turns.resume_from
        whole = not is_built_in(self.experiment)
        yield SaveBuffer(self.buffer.state, records, self.buffer.waiting, turn, whole)

    def _publish(self, final: bool = False) -> Publish:
        tensors = broadcast_of(self._strategy, self.buffer.state)
        if isinstance(self.experiment.aggregation, CustomParameters):
            # A user's strategy may change its arrays while clients of this process train on them.
            tensors = copied(tensors)
        return self._model(tensors, final)

    def _model(self, tensors: Tensors, final: bool = False) -> Publish:
        sites = self.experiment.residents if self._plan.keeps_with_server else ()
        states = [self.turns.state_of(site) or "" for site in sites]
        return Publish(
            GlobalModel(
                run=self.run,
                version=self.version,
                attempt=self._attempts.number,
                final=final,
                updates=self._published_updates,
                plan=self._plan,
                site_states=",".join(states) if states else None,
                tensors=tensors,
            )
        )

    @property
    def _published_updates(self) -> int:
        """How many updates have counted so far. Workers receive this number with the model. If the
        real number is secret, workers receive the expected number.
        """
        if not self.experiment.samples_secretly:
            return self.updates
        rate = self.experiment.participation.sampling_rate
        clients = self.experiment.task.clients
        return round(self.version * rate * clients)

    # ---- the end

    def _end(self, limit: str, now: float) -> Iterator[Effect]:
        """End the run at a limit of versions or time. Without an update, it has learned nothing."""
        # With secret sampling, the number of updates must not show in the status.
        if self.updates or self.experiment.samples_secretly:
            yield from self._finish("finished", limit, now)
            return
        why = f"{limit}, but no update has counted"
        if self.buffer.size:
            why += f"; {self.buffer.size} updates waited for the first version"
        yield from self._finish("aborted" if self._is_shortened else "failed", why, now)

    def _finish(self, status: str, detail: str, now: float) -> Iterator[Effect]:
        self._ending = (status, detail)
        has_model = self.phase == "running"
        self.phase = "finishing"
        self.turns.stop()
        if has_model:
            yield from self._publish_last()
        if has_model and not self._is_reported():
            self._timers.wait_for_evaluation(now)
        else:
            yield from self._done()

    def _is_reported(self) -> bool:
        """Returns whether the last version has its final evaluation, on test examples, and the
        metrics of all sites that share theirs.

        If the version has diverged, any evaluation is enough.
        """
        if not self.site_means.have_measured(self.version):
            return False
        if not self.experiment.evaluation.every_updates:
            return True
        last = self.evaluated
        if last is None or last.version != self.version or is_mean(last.worker):
            return False
        return last.has_test or last.diverged is not None

    def _publish_last(self) -> Iterator[Effect]:
        self._attempts.number += 1
        yield self._publish(final=True)

    def _wait_on(self, now: float) -> Iterator[Effect]:
        if self._timers.waits_on(now):
            yield from self._publish_last()
        else:
            yield from self._done()

    def _done(self) -> Iterator[Effect]:
        self.phase = "done"
        yield Finish(*self._ending, self.buffer.abandon(), self.turns.unfinished)

    # ---- turns and timers

    def _issue(self, now: float) -> Iterator[Effect]:
        for_client = getattr(self._strategy, "for_client", None)
        if for_client or self.experiment.participation.lora_ranks:
            state = self.buffer.state
            assignments = ordered_turns(
                self.experiment, for_client, state, self.turns, self.version, now
            )
        else:
            assignments = self.turns.issue(self.version, now)
        if assignments:
            yield Assign(assignments, self.turns.patience.seconds)

    def _end_sampled_cohort(self, now: float) -> Iterator[Effect]:
        """Make a version even without updates, unless it seems that no client can train."""
        clients = self.experiment.task.clients
        if not self.buffer.size and self._failures.tried_enough_clients(clients):
            yield from self._give_up(now)
        else:
            yield from self._step("quorum", now)

    def _drop_out(self, now: float) -> Iterator[Effect]:
        self.attendance.find_stuck(now)
        dropped: list[Assignment] = self.turns.overdue(now)
        if not dropped:
            return
        yield RecordDropouts(dropped)
        if self.phase == "initialising":
            yield from self._ask_for_weights(now)

    def _call(self) -> CallAt:
        own = self._timers.next(self.phase == "running", self.turns.next_call())
        return CallAt(min(own, self._due_at()))
