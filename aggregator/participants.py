"""What a leader hears from sites and workers besides their answers, and what it tells them besides
the model: events, headers, and whom to believe.
"""

import logging
from collections import deque
from dataclasses import replace
from itertools import chain

from fluffle.aggregator.best_version_sender import headers_of_last, publish_best
from fluffle.aggregator.coordinator.blame import MAX_CRASHES
from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.coordinator.effects import (
    BlameWorker,
    Effect,
    MakeVersion,
    NoteSpeculation,
    RecordDeparture,
    RecordNewData,
)
from fluffle.aggregator.ledger.experiment_and_environment import MAX_DEVICE_NAME, record_device
from fluffle.aggregator.ledger.facts.failed_evaluations import FailedEvaluations
from fluffle.aggregator.ledger.facts.site_verdicts import newest_verdicts
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.machine_log import MachineLog
from fluffle.aggregator.observers.base import Observer
from fluffle.aggregator.observers.presence import Presence
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.sender_permissions import SenderPermissions
from fluffle.aggregator.task_headers import task_headers
from fluffle.base.errors import printable
from fluffle.broker import AggregatorPort, Envelope
from fluffle.schemas import ClientFailed, Evaluation, Event, GlobalModel
from fluffle.schemas.codec import one_line
from fluffle.schemas.decoded_headers import lost_version_in
from fluffle.schemas.messages import FromWorker
from fluffle.schemas.metrics.site_metrics import site_of
from fluffle.schemas.wire.field_types import is_site
from fluffle.schemas.wire.headers import (
    CRASHED,
    EXAMPLES,
    FAILED,
    MAX_STALENESS,
    MEMORY,
    NEXT_SIGN,
    NO_EVALUATIONS,
    RATIONED,
    RESUMED_FROM,
    TRAINED_ON,
)
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.schemas.wire.protocol import RELEASE
from fluffle.schemas.wire.rejection_reasons import REASONS
from fluffle.schemas.wire.transfer_progress import TransferProgress
from fluffle.schemas.wire.verdict_headers import (
    answered_header,
    lost_versions_text,
    verdict_headers,
)

_log = logging.getLogger(__name__)

_RECENT_LOSSES = 100
#: The most characters of an evaluator's error that are kept.
_REASON = 300

#: In this number of seconds, the log shows only the first lines of a kind.
LOGGED_EVERY_S = 600.0


class Participants(Observer):
    """The sites and workers of one leader."""

    def __init__(
        self, coordinator: Coordinator, ledger: Ledger, port: AggregatorPort, run: RunContext
    ) -> None:
        experiment = coordinator.experiment
        self._machines = MachineLog(ledger, run.now)
        self.presence = Presence(
            run.now,
            self._is_silent,
            {*experiment.residents},
            coordinator.workers.rests,
            self._machines.lost,
        )
        self.presence.failed_evaluations = FailedEvaluations.of(ledger)
        other_sites = chain(*ledger.departures().values(), experiment.validators)
        self.senders = SenderPermissions(experiment, other_sites, port.is_site, port.user)
        #: The headers that name the run's task. They travel with each plan.
        self.task_headers = task_headers(coordinator.run.run_id, experiment, run.code)
        self._is_real = run.clock == "real"
        self.has_real_workers = self._is_real and experiment.task.clients > 0
        self._coordinator = coordinator
        self._experiment = experiment
        self._ledger = ledger
        self._port = port
        self._clock = run.now
        self._resumed_from = coordinator.version
        #: The sites that have left the run, and have not trained since.
        self._withdrawn = ledger.withdrawn()
        self._send_change = {*coordinator.suspects.send_change}
        #: The sites whose report of lost versions is in the log.
        self._logged_losses: set[str] = set()
        self._lost_turns: deque[str] = deque(maxlen=_RECENT_LOSSES)
        #: The newest message that has brought sites the last version.
        self._last_model: Envelope | None = None

    def _is_silent(self, name: str, now: float) -> bool:
        liveness = self._coordinator.liveness
        if name in liveness.without_reports:  # only its missing answers can tell
            return liveness.state_at(name, now) == "silent"
        return self._coordinator.workers.is_silent(name, now)

    def tick(self) -> None:
        """See ``Observer``."""
        self.presence.flush()
        self.presence.health.log_news(self._coordinator)
        self._machines.flush_news()

    def after(self, effect: Effect) -> None:
        """Follow which sites have withdrawn, whose data are new, and which workers fail."""
        if isinstance(effect, RecordNewData):
            self._ledger.record_new_data(effect)
        elif isinstance(effect, BlameWorker):
            self._record_blame(effect)
        elif isinstance(effect, NoteSpeculation):
            _log_speculation(effect)
        if (sites := self._coordinator.suspects.send_change) != self._send_change:
            self._send_change = {*sites}
            self._ledger.record_send_change(sites)
        has_returned = isinstance(effect, MakeVersion) and any(
            record.client in self._withdrawn for record in self._coordinator.buffer.closed
        )
        if has_returned or isinstance(effect, RecordDeparture):
            self._withdrawn = self._ledger.withdrawn()

    def save(self) -> None:
        """Write what is known about the workers to the ledger."""
        self._machines.flush()

    def _record_blame(self, blame: BlameWorker) -> None:
        self._machines.failed(blame.worker, blame.client, blame.error)
        if blame.backoff_s:
            _log.warning(
                f"worker {blame.worker} has failed with client {blame.client}, which another "
                f"worker has trained. It gets no turns for {blame.backoff_s:.0f} s. Its "
                f"error: {one_line(blame.error)}",
                extra={"kind": f"failed on {blame.worker}", "every_s": LOGGED_EVERY_S},
            )

    # ---- what they say

    def expect_workers(self) -> None:
        """Before the coordinator starts: note the workers that an earlier leader has had."""
        if (stays := self._ledger.worker_stays()) or self.has_real_workers:
            last = max((stay.epoch for stay in stays), default=0)
            stayed = {stay.worker for stay in stays if stay.epoch == last and not stay.end}
            self._coordinator.expect_workers(sorted(stayed), self._clock())

    def begin(self) -> None:
        """After a restart: note that nobody could be heard since."""
        if self._coordinator.run.epoch > 1:
            self._coordinator.on_disconnected(self._clock())

    def check_connection(self) -> None:
        """Before a timer: note what the broker knows about the silence of the others."""
        if not self._port.hears():
            self._coordinator.on_disconnected(self._clock())
        if depth := self._port.depths().get("assignments"):
            self._coordinator.on_queue(*depth)

    def on_answer(self, message: FromWorker, envelope: Envelope) -> None:
        """Note what an answer says about its worker or site."""
        site = site_of(message.worker) if isinstance(message, Evaluation) else message.client
        site = site or ""
        if site not in self._experiment.residents:
            self.presence.answered(message.worker)
            self._machines.answered(message.worker)
            return
        is_for_this_leader = message.run == self._coordinator.run
        self.presence.saw(site)
        self.presence.health.saw(site)
        if site in self._coordinator.liveness.without_reports:
            self.presence.add_plain_client(site)
        if is_for_this_leader:
            self._log_lost_versions(site, envelope)
        if RATIONED in envelope.headers:
            self._coordinator.on_rationed()
        is_last = is_for_this_leader and NO_EVALUATIONS in envelope.headers
        if is_last and self._coordinator.on_last_evaluation(site):
            _log.warning(
                f"{site} measures no further version, because its approved evaluations are used "
                "up. For more, the site runs fluffle site approve again, with --evaluations"
            )

    def on_lost_turn(self, answer: ClientFailed) -> None:
        """Name a turn that is lost again and again. Without a report of a death, it never fails."""
        self._lost_turns.append(answer.update_id)
        if self._lost_turns.count(answer.update_id) > MAX_CRASHES:
            _log.warning(
                f"the turn of client {answer.client} is lost with one worker after another. Either "
                "machines keep vanishing, or this training ends their whole containers, as when "
                "their memory runs out",
                extra={"kind": "lost turn", "every_s": LOGGED_EVERY_S},
            )

    def on_rejection(self, sender: str, reason: str) -> None:
        """Log if a site's training was in vain, because its update came too late."""
        if reason == "too_stale" and sender in self._experiment.residents:
            _log.warning(
                f"an update of {sender} was not counted: {REASONS[reason]}",
                extra={"kind": f"{reason} of {sender}", "every_s": LOGGED_EVERY_S},
            )

    def on_event(self, event: Event, envelope: Envelope) -> list[Effect]:
        """Note an event of this run. Returns what the coordinator does about it."""
        if event.kind == "evaluating":
            if self.senders.may_speak_for(None, envelope.user_id):
                self._coordinator.on_evaluator()
                self.presence.evaluator_heard_at = self._clock()
                if event.version is not None and event.reason is not None:
                    self.presence.failed_evaluations = self._ledger.record_failed_evaluation(
                        event.version, printable(event.reason, _REASON)
                    )
                elif event.version is not None:
                    self._ledger.record_announcement(event.worker, event.version)
            return []
        if CRASHED in envelope.headers and self._is_from_pooled_worker(event, envelope.user_id):
            return self._on_crash(event, _count(envelope, MEMORY))
        if event.kind == "unable" and envelope.mismatch and event.run == self._coordinator.run:
            return self._on_other_release(event, envelope)
        device = printable(str(envelope.headers.get(TRAINED_ON, "")), MAX_DEVICE_NAME)
        if device and device != self.presence.trained_on.get(event.worker):
            record_device(self._ledger.folder, device)
        self.presence.hear(event, device, TransferProgress.of(envelope.headers))
        if event.worker in self._experiment.residents:
            self._log_lost_versions(event.worker, envelope)
            if self.senders.may_speak_for(event.worker, envelope.user_id):
                self.presence.health.hear(event)
        effects = self._pass_to_coordinator(event, envelope)
        if self._is_from_pooled_worker(event, envelope.user_id):
            if event.kind == "left":
                self._machines.left(event.worker, stands_by=bool(event.reason))
            elif event.kind == "unable":
                self._machines.failed(event.worker, "", event.reason or "")
            else:
                self._machines.heard(event.worker, event.slots or 0, device)
            promised, memory, examples = (
                _count(envelope, h) for h in (NEXT_SIGN, MEMORY, EXAMPLES)
            )
            effects += self._coordinator.on_worker(
                event, self._clock(), promised or None, memory, examples
            )
        return effects

    def _on_other_release(self, event: Event, envelope: Envelope) -> list[Effect]:
        """Wait no longer for the sender. It has not failed, and ``OtherReleases`` names it."""
        self.presence.saw(event.worker)
        if self._is_from_pooled_worker(event, envelope.user_id):
            return self._coordinator.on_worker(event, self._clock())
        return self._pass_to_coordinator(event, envelope)

    def _on_crash(self, event: Event, memory: int) -> list[Effect]:
        """The worker stays present for now, because its next process may already have joined."""
        self.presence.crashed(event.worker)
        reason = one_line(event.reason or "")
        self._machines.failed(event.worker, event.client or "", reason)
        is_running = self._coordinator.phase != "initialising"
        work = f"trained client {event.client}" if is_running else "built the model"
        said = f"worker {event.worker} has ended while it {work}: {reason}"
        _log.warning(said, extra={"kind": "crashed"})
        return self._coordinator.on_crash(event, memory, self._clock())

    def _is_from_pooled_worker(self, event: Event, sender: str | None) -> bool:
        experiment = self._experiment
        may_have_turns = experiment.task.clients and event.worker not in experiment.residents
        return bool(may_have_turns) and self.senders.may_speak_for(None, sender)

    def _pass_to_coordinator(self, event: Event, envelope: Envelope) -> list[Effect]:
        client = event.client if event.kind == "training" else event.worker
        if client is None or not self._is_trusted(event, client, envelope.user_id):
            return []
        coordinator = self._coordinator
        now = self._clock()
        match event.kind:
            case "training":
                return coordinator.on_report(client, now, PauseReport.of(envelope.headers))
            case "joined":
                return coordinator.on_joined(client, now)
            case "new_data":
                return coordinator.on_new_data(client, event.data_edition, now)
            case "left":
                return coordinator.on_left(client, now)
            case "unable":  # a site with a privacy budget reports no failure
                return coordinator.on_unable(client, event.reason or "", now, event.run)
        return []

    def _is_trusted(self, event: Event, client: str, sender: str | None) -> bool:
        """Returns whether an event about this client may decide about waiting."""
        experiment = self._experiment
        if client in experiment.residents:
            return self.senders.may_speak_for(client, sender)
        # A simulated device that drops out does not take its report back.
        is_reliable = experiment.devices is None or experiment.participation.mode == "cohort"
        is_at_work = event.kind == "training" and not is_site(client) and is_reliable
        return is_at_work and self.senders.may_speak_for(None, sender)

    def _log_lost_versions(self, site: str, envelope: Envelope) -> None:
        lost = lost_version_in(envelope.headers)
        if lost is None or lost <= self._resumed_from or site in self._logged_losses:
            return
        if self.senders.may_speak_for(site, envelope.user_id):
            self._logged_losses.add(site)
            _log.warning(
                f"{site} reports that {lost_versions_text(self._resumed_from, lost)}",
                extra={"kind": "lost versions", "every_s": LOGGED_EVERY_S},
            )

    # ---- what they are told

    def model_headers(self) -> dict[str, int | str]:
        """Returns the headers that all models of this leader have."""
        experiment = self._experiment
        headers = dict(self.task_headers)
        if experiment.residents:
            if self._coordinator.run.epoch > 1:
                headers[RESUMED_FROM] = self._resumed_from
            limit = 0 if experiment.has_site_rounds else experiment.max_staleness
            if limit is not None:
                headers[MAX_STALENESS] = limit
        return headers

    def with_news(self, envelope: Envelope, model: GlobalModel) -> Envelope:
        """Returns this model's message with what has become of the participants' answers."""
        now, devices = self._clock(), self._experiment.devices
        news = self._coordinator.news_for_workers(now)
        if self.has_real_workers and devices and devices.effective("availability"):
            news = replace(news, elapsed_s=self._coordinator.elapsed_s(now))
        headers = news.headers()
        if sites := self._experiment.residents:
            run_id = model.run.run_id
            headers |= verdict_headers(run_id, newest_verdicts(self._ledger, run_id, sites))
            newest = self._coordinator.admission.residents
            headers |= answered_header(sites, {s for s in sites if newest.get(s) == model.version})
            if model.final:
                headers |= headers_of_last(self._ledger)
                headers |= {FAILED: 1} if self._coordinator.has_failed else {}
        if headers:
            envelope = replace(envelope, headers={**envelope.headers, **headers})
        self._last_model = envelope if sites and model.final else None
        return envelope

    def send_model(self, envelope: Envelope) -> None:
        """Publish a model."""
        # Every mailbox gets what is published, also that of a site which has withdrawn.
        if self._withdrawn:
            envelope = replace(envelope, on_request=True)
        if self._is_real and isinstance(model := envelope.content, GlobalModel):
            envelope = replace(envelope, content=model.model_copy(update={"release": RELEASE}))
        self._port.publish_model(envelope)

    def finish(self, status: str) -> None:
        """At the end of a run: send sites the best version."""
        self.save()
        if self._last_model is not None:
            self._ledger.check_lead()
            publish_best(self._ledger, self._last_model, self.send_model, status)


def _count(envelope: Envelope, header: str) -> int:
    value = envelope.headers.get(header)
    return value if isinstance(value, int) else 0


def _log_speculation(note: NoteSpeculation) -> None:
    cause = "sends no heartbeat" if note.is_missing else "needs longer than expected"
    _log.info(
        f"worker {note.worker} {cause}, so another worker gets the turn of client {note.client}",
        extra={"kind": f"speculation at {note.worker}", "every_s": LOGGED_EVERY_S},
    )
