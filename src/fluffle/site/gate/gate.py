"""The gate between a site and its broker checks every message of the site.

The site's service has no other connection to the broker, so no code of Fluffle can bypass the
gate::

    model ──> audit: received ──> the policy and its plan ─┬─ an objection ─> logged; remembered
                                                           └─ none ─────────> remembered
          └─> outside the hours, or a budget is used up: the service waits, as for a model

    update ──> of a model that came through here, without objection? ─> its tensors? ─> norm?
           ──> hours? ─> updates an hour? ─> epsilon? ─> without metrics that may not leave ─>
               masked, where the plan says so ─> bytes a day? ─> enough patients?
               ─┬─ no: audit: withheld; logged
                └─ yes: audit: sending ─> send ─> audit: confirmed
    failure ──> a privacy budget? ─> hours? ─> updates an hour? ─> bytes? ─> as above
    held-out metrics ──> [evaluation]? ─> take out metrics ─> hours? ─> updates an hour? ─> bytes?
            ─> as above, with their values in the audit log
    event ──> hours? ─> with a privacy budget, no reason from the data? ─> audit: event ─> send
    report ──> hours? ─> with a privacy budget, without the pauses of the work ─> as an event
    letter ──> with a privacy budget, without reasons from the data ─> hours? ─> bytes? ─>
            audit: sending, with its content ─> send
    anything else ──> audit: withheld

``content_checks`` decides about the content of a message, ``reasons`` about its texts, and
``budgets`` counts what has left. The audit log has every text that leaves.

The gate looks at the policy's file before each message. If the file changes while a message waits
for the broker, the message is recalled and judged again. A letter is dropped instead.

``fluffle worker --client-id`` has the same gate, with an open policy and without an audit log.

After a restart, the gate reads from the audit log what the site has already sent. So the policy's
budgets include all earlier starts and runs. The site starts only if the log's chain is intact. A
message with a ``sending`` line counts towards the budgets, even without a ``confirmed`` line. A
withheld update is never sent later. The aggregator sees only that the site does not answer, unless
the site has too few patients.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Any

from fluffle.broker import Delivery, Envelope, Letterbox, Recalled, WorkerPort
from fluffle.broker.memory_queues import Order
from fluffle.schemas import (
    ClientFailed,
    ClientUpdate,
    DecodeError,
    Evaluation,
    Event,
    GlobalModel,
    Plan,
)
from fluffle.schemas.study.letters import Letter
from fluffle.schemas.study.proposals import TOO_FEW
from fluffle.schemas.study.requests import Progress, Request
from fluffle.schemas.wire.headers import EVALUATION_FIELDS, FACTS
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.schemas.wire.refusal_codes import RefusalCode
from fluffle.schemas.wire.transfer_progress import QUEUED, TransferProgress
from fluffle.site.audit_log import AuditLog, texts_in
from fluffle.site.gate.budgets import Budgets
from fluffle.site.gate.content_checks import ContentChecker, Withheld, withhold_if
from fluffle.site.gate.reasons import may_depend_on_data, without_reasons
from fluffle.site.policy.reloading import PolicyFile
from fluffle.site.policy.rules import OpenPolicy, SitePolicy
from fluffle.site.studies.account_file import COUNT
from fluffle.site.studies.approved_usage import Usage, Use, approval_fields
from fluffle.site.studies.other_federations import OtherFederations
from fluffle.site.studies.patient_account import CHARGE
from fluffle.site.studies.task_choice import ChosenTask
from fluffle.worker.services.model_receiver import why_no_model

_log = logging.getLogger(__name__)

#: The number of recent models that the gate remembers. An update must be based on one of these
#: models.
_MODELS = 16
#: How many letters may wait in memory.
_WAITING_LETTERS = 64
#: What results say besides their metrics.
_ABOUT_ROWS = ("data_edition", "version_in_use", "compared_version", "compared_metrics")


class Gate:
    """Stands between a site and the broker. The gate sends only messages that the site's policy
    allows, and writes the audit log.
    """

    def __init__(
        self,
        port: WorkerPort,
        policy: SitePolicy | PolicyFile = OpenPolicy(),  # noqa: B008 frozen
        audit: AuditLog | None = None,
        *,
        signing_key: bytes | None = None,
        letterbox: Letterbox | None = None,
        others: OtherFederations | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """signing_key: the site's key for secure aggregation.
        letterbox: without it, the site receives and sends no letters.
        others: the site's other federations, which share its privacy budgets.
        clock: a function that returns the seconds since 1970.
        Raises: UserError if the log's chain is broken.
        """
        self._port = port
        self._file = policy if isinstance(policy, PolicyFile) else None
        self._policy = policy.policy if isinstance(policy, PolicyFile) else policy
        #: How often the policy's file has changed.
        self.policy_changes = 0
        #: What the results that the service submits are made with; None between runs.
        self.choice: ChosenTask | None = None
        self._budgets = Budgets(clock, others)
        self._is_approved: Callable[[], bool] = lambda: True
        self._audit = audit
        self._signing_key = signing_key
        self._clock = clock
        self._letterbox = letterbox
        #: The hashes of all letters that the site has ever received.
        self._letters: set[str] = set()
        self._waiting: list[Envelope] = []
        self._letters_lock = threading.Lock()
        #: The bytes of all updates and failures that this gate has sent.
        self.bytes_up = 0
        #: For each (run, version, attempt): the plan.
        self._plans: dict[tuple[str, int, int], Plan] = {}
        self._trained: dict[tuple[str, int, int], Plan] = {}
        #: From how many patients the last training's update can come at most, if that is known.
        self._patients: int | None = None
        #: The run, the task and the number of patients of the last update that had too few.
        self._too_few: tuple[str, ChosenTask | None, int] | None = None
        #: The newest model, and the hashes of the last models that were written to the audit log.
        self._newest: Envelope | None = None
        self._logged: deque[str] = deque(maxlen=_MODELS)
        self._last_line = ""
        #: Why the last unreadable model is one. This text follows from the organiser's bytes alone.
        self._why_unreadable = ""
        #: Why the policy has let the site wait, at the last look for a model.
        self.why_closed = ""
        self._budgets.patients.catch_up()
        logged_policy = None
        for entry in audit.entries() if audit is not None else ():
            self._budgets.count_entry(entry)
            if entry.get("what") == "letter":
                self._letters.add(entry["body_sha256"])
            elif entry.get("what") == "policy":
                logged_policy = entry.get("policy")
        if self._file is not None:
            self.submit_only_if(self._is_approved)
            if logged_policy != self._policy.record()["policy"]:
                self.record("policy", **self._policy.record())

    # ---- what comes in

    @property
    def user(self) -> str | None:
        """The site's user name on the broker. None if the broker does not verify users."""
        return self._port.user

    @property
    def policy(self) -> SitePolicy:
        """The site's policy."""
        return self._policy

    @property
    def rho(self) -> float:
        """The privacy cost of all updates that the site has ever sent."""
        return self._budgets.patients.rho

    @property
    def usage(self) -> Usage:
        """What has left under each approval."""
        return self._budgets.usage

    def objection_to(self, model: GlobalModel) -> str:
        """Returns the policy's objection to training a model, or ""."""
        return self._judge.objection_to(model.plan)

    def begin_training(self, model: GlobalModel) -> None:
        """Judge and charge this model's update by its plan, even if the organiser sends the same
        version with a cheaper plan meanwhile.
        """
        self._trained = {(model.run.run_id, model.version, model.attempt): model.plan}
        self._patients = None

    def end_training(self, patients: int) -> None:
        """Judge the update by this number, if it is below the update's number of examples."""
        self._patients = patients

    def objection_to_count(self, model: GlobalModel) -> str:
        """Returns why a training has shown that this run's updates have too few patients, or ""."""
        patients = self.noisy_count(model.plan)
        if self._too_few is not None and self._too_few[:2] == (model.run.run_id, self.choice):
            patients = self._too_few[2]
        return "" if patients is None else self._policy.objection_to_count(patients)

    def forget_count(self) -> None:
        """Let the next training show again whether the site has enough patients."""
        self._too_few = None

    def noisy_count(self, plan: Plan) -> int | None:
        """Returns the number of patients that has left in a run with DP-SGD, if one has."""
        return self._budgets.patients.of_run(plan).noisy_count

    def used_up(self, use: Use) -> str:
        """Returns why the approval of ``choice`` covers no further use of this kind, or ""."""
        return self._judge.objection_to_use(use)

    def newest_model(self) -> Envelope | None:
        """Returns the newest model so far. Writes this model to the audit log first."""
        return self._received(self._port.newest_model())

    @property
    def bytes_down(self) -> int:
        """As ``WorkerPort.bytes_down``."""
        return self._port.bytes_down

    def want_exact_models(self) -> None:
        """As ``WorkerPort.want_exact_models``."""
        self._port.want_exact_models()

    def progress(self) -> TransferProgress | None:
        """As ``WorkerPort.progress``."""
        return self._port.progress()

    def wait_notice(self, newer_than: Order | None, timeout_s: float) -> Envelope | None:
        """As ``WorkerPort.wait_notice``. Returns None if the policy forbids sending now."""
        return self._if_open(self._port.wait_notice, newer_than, timeout_s)

    def wait_model(self, newer_than: Order | None, timeout_s: float) -> Envelope | None:
        """As ``WorkerPort.wait_model``. Returns None if the policy forbids sending now."""
        return self._if_open(self._port.wait_model, newer_than, timeout_s)

    def _if_open(
        self,
        wait: Callable[[Order | None, float], Envelope | None],
        newer_than: Order | None,
        timeout_s: float,
    ) -> Envelope | None:
        self._refresh()
        closed = self.why_closed = self._objection_to_updates()
        if closed:
            self._log_once(f"{closed}; waiting")
            time.sleep(timeout_s)
            return None
        return self._received(wait(newer_than, timeout_s))

    def receive_letter(self, but: str | None = None) -> Envelope | None:
        """Returns a letter that the site has never received before, and writes it to the audit log.
        Returns None if there is none, or if the policy would forbid an answer now.

        but: letters of this kind keep waiting.
        """
        self._refresh()
        waiting = [one for one in self.waiting_letters() if one.type != but]
        if not (waiting and self.sends_letters):
            return None
        self.take_letter(waiting[0])
        return waiting[0]

    def waiting_letters(self) -> list[Envelope]:
        """Returns the next letters that ``receive_letter`` will return. For any thread."""
        with self._letters_lock:
            while self._letterbox is not None and len(self._waiting) < _WAITING_LETTERS:
                if (envelope := self._letterbox.receive()) is None:
                    break
                if (sha256 := envelope.sha256()) not in self._letters:
                    self._letters.add(sha256)
                    self._waiting.append(envelope)
            return [*self._waiting]

    def take_letter(self, envelope: Envelope) -> None:
        """Write a waiting letter to the audit log. Until then, it comes again after a restart."""
        self.record("letter", **_about_letter(envelope))
        with self._letters_lock:
            self._waiting.remove(envelope)

    def fetch_model(
        self, request: Request, is_wanted: Callable[[], bool], on_progress: Callable[[], None]
    ) -> GlobalModel | None:
        """Returns the model that a request names; None if it does not arrive. No update can be
        based on it. Raises: DecodeError.
        """
        assert self._letterbox is not None, "a request is a letter"
        envelope = self._letterbox.fetch(request.parts, is_wanted, on_progress)
        if envelope is None or envelope.sha256() != request.model_sha256:
            return None
        self.record("weights", bytes=envelope.size, body_sha256=request.model_sha256)
        model = envelope.message()
        return model if isinstance(model, GlobalModel) else None

    def drop_download(self) -> None:
        """As ``WorkerPort.drop_download``."""
        self._newest = None
        self._port.drop_download()

    def forget_model(self, envelope: Envelope) -> None:
        """Forget the newest model, because its message was not valid."""
        self._why_unreadable = why_no_model(envelope)
        self._port.forget_model(envelope)

    def receive_assignment(self, timeout_s: float) -> Delivery | None:
        """Returns None, because sites take no turns."""
        return None

    def fetch_state(self, request: Envelope, is_wanted: Callable[[], bool]) -> Envelope | None:
        """Returns None, because a site's state is nowhere but at the site."""
        return None

    def pause_turns(self, is_paused: bool) -> None:
        """Does nothing, because a site gets no turns."""

    def release(self, delivery: Delivery) -> None:
        """Does nothing, because a site gets no turns."""

    def ack(self, delivery: Delivery) -> None:
        """Ack a turn. A site takes no turns, so it never needs this method."""
        self._port.ack(delivery)

    def close(self) -> None:
        """Close the connection to the broker. A second call does no harm."""
        self._port.close()

    # ---- what goes out

    def submit(self, envelope: Envelope) -> None:
        """Send the message if the policy allows it. If the policy forbids the message, write the
        reason to the audit log. Raises: as ``WorkerPort.submit``.
        """
        while True:
            self._refresh()
            try:
                return self._submit(envelope)
            except Recalled:
                if not self._is_approved() or self._file is None:
                    raise

    def _submit(self, envelope: Envelope) -> None:
        try:
            with self._budgets.patients.lock():
                leaving = self._check_and_charge(envelope)
        except Withheld as why:
            self._log("withheld", envelope, why=str(why))
            _log.warning(f"not sent: {why}")
            return
        try:
            self._port.submit(leaving)
        except Recalled:
            self.record("recalled", message_id=leaving.message_id)
            raise
        self.bytes_up += leaving.size
        self.record("confirmed", message_id=leaving.message_id)

    def _check_and_charge(self, envelope: Envelope) -> Envelope:
        """Returns the message as it leaves. It counts even if the broker never confirms it."""
        cost, leaving = self._judge.check(envelope)
        withhold_if(self._objection_to_sending())
        withhold_if(self._budgets.objection_to_rate(self._policy))
        withhold_if(self._budgets.objection_to_size(self._policy, leaving.size))
        if self.choice is not None and self.choice.approval is not None:
            cost |= approval_fields(self.choice.approval)
        if isinstance(update := envelope.message(), ClientUpdate):
            self._check_count(update, cost)
        sha256 = self._log("sending", leaving, **cost)
        self._budgets.count(leaving, run_id=leaving.headers["run_id"], **cost)
        if leaving.type == ClientUpdate.type:
            self._budgets.patients.save(sha256)
        return leaving

    def _check_count(self, update: ClientUpdate, cost: dict[str, Any]) -> None:
        """Raises: Withheld if the update comes from too few patients.

        With DP-SGD, the noisy count decides. The refusal tells of this count, so the account is
        charged for it, and keeps it for the rest of the run. This is the last check, because an
        update that passes it must be charged, too.
        """
        patients = (
            update.examples if self._patients is None else min(update.examples, self._patients)
        )
        if not (why := self._policy.objection_to_count(patients)):
            return
        run_id = update.run.run_id
        self._too_few = run_id, self.choice, patients
        if CHARGE in cost and cost[CHARGE]["counts"]:
            line = {"run_id": run_id, CHARGE: cost[CHARGE] | {"steps": 0}}
            line |= {"study": cost["study"]} if "study" in cost else {}
            self._budgets.patients.add({"what": COUNT, **line})
            if self._audit is not None:
                self._budgets.patients.save(self._audit.add(COUNT, **line))
        raise Withheld(why)

    def submit_only_if(self, is_allowed: Callable[[], bool]) -> None:
        """From now on, a message that waits for the broker is recalled if this returns False."""
        self._is_approved = is_allowed
        file = self._file
        self._port.submit_only_if(
            lambda: is_allowed() and (file is None or file.look() == file.content)
        )

    def emit(self, envelope: Envelope, **more: object) -> None:
        """Send a message that only informs, for example that the site has joined a run.

        more: further fields for the audit log.
        """
        self._refresh()
        if why := self._objection_to_sending() or self._objection_to_event(envelope):
            self._log("withheld", envelope, why=why, **more)
            return
        self._log("event", envelope, **more)
        self._port.emit(envelope)

    def _objection_to_event(self, envelope: Envelope) -> str:
        try:
            event = envelope.message()
        except DecodeError:
            event = None
        if not isinstance(event, Event):
            return "it is not an event"
        if not (event.reason and self._policy.has_privacy_budget):
            return ""
        code = RefusalCode.of(envelope.headers)
        # [privacy] does not cover the number of examples, and [dp_sgd] has charged the noisy one.
        if event.reason not in (self._why_unreadable, TOO_FEW) and may_depend_on_data(code):
            return "the policy has a privacy budget, and the reason could depend on the data"
        return ""

    def report(
        self,
        event: Event,
        pause_report: PauseReport,
        of_transfers: PauseReport,
        is_logged: bool,
        is_queued: bool = False,
    ) -> bool:
        """Send an event that repeats during a training; returns whether it was sent. Any thread may
        call this method.

        of_transfers: replaces ``pause_report`` under a privacy budget, which does not cover pauses
        that depend on the data. The aggregator could work it out from the times of the reports.
        is_logged: whether the audit log has the one line that stands for all repetitions.
        is_queued: whether the training waits for its job. That, too, can follow from the data.
        """
        assert not event.reason, "a text leaves only through emit"
        if not self._may_report():
            return False
        tells_pauses = not self._policy.has_privacy_budget
        progress = QUEUED if is_queued and tells_pauses else self.progress()
        headers = (pause_report if tells_pauses else of_transfers).headers()
        envelope = Envelope.of(event, headers | (progress.headers() if progress else {}))
        if not is_logged:
            self._log("event", envelope, repeats=True, tells_pauses=tells_pauses)
        self._port.emit(envelope)
        return True

    def report_health(self, heartbeat: Event, is_logged: bool) -> bool:
        """As ``report``, for a heartbeat whose health has passed ``SitePolicy.part_of``."""
        if not self._may_report():
            return False
        envelope = Envelope.of(heartbeat)
        if not is_logged:
            facts = heartbeat.model_dump(include={"health"}, exclude_none=True)
            self._log("event", envelope, repeats=True, **facts)
        self._port.emit(envelope)
        return True

    def report_request(self, progress: Progress, open_s: int, is_logged: bool) -> bool:
        """As ``report``, for a request.

        open_s: the time since its first report, which replaces the pause under a privacy budget.
        """
        assert self._letterbox is not None, "a request is a letter"
        if not self._may_report():
            return False
        tells_pauses = not self._policy.has_privacy_budget
        if not tells_pauses:
            progress = progress.model_copy(update={"still_s": open_s, "has_steps": False})
        envelope = Envelope.of_letter(progress)
        if not is_logged:
            self.record("event", **_about_letter(envelope), repeats=True, tells_pauses=tells_pauses)
        self._letterbox.report(envelope)
        return True

    def _may_report(self) -> bool:
        # Only the site's own thread reads a changed policy. Until then, nothing leaves.
        is_current = self._file is None or self._file.look() == self._file.content
        return is_current and not self._objection_to_sending()

    @property
    def is_open(self) -> bool:
        """Whether the policy's hours and budgets allow sending an update now."""
        return not self._objection_to_updates()

    @property
    def sends_letters(self) -> bool:
        """Whether the policy's hours and bytes allow sending a letter now."""
        return not (
            self._objection_to_sending() or self._budgets.objection_to_any_bytes(self._policy)
        )

    def send_letter(
        self,
        letter: Letter,
        is_allowed: Callable[[], bool] = lambda: True,
        code: RefusalCode | None = None,
        /,
        **more: object,
    ) -> bool:
        """Send a letter if the policy's hours and budgets allow it; returns whether it was sent.
        The audit log gets its whole content. Raises: UserError if the letter is too large.

        is_allowed: asked, in any thread, before each attempt. The policy must be the same as when
        the caller read it, too. code: that of the letter's refusal. more: further fields for the
        audit log.
        """
        assert self._letterbox is not None, "letters answer letters"
        if self._policy.has_privacy_budget:
            reasons = [*texts_in(letter.model_dump())]
            letter = without_reasons(letter, code)
            leaving = {*texts_in(letter.model_dump())}
            if kept_back := [text for text in reasons if text not in leaving]:
                more["kept_back"] = kept_back
                _log.info(f"under the privacy budget, the organiser is not told: {kept_back[0]}")
        envelope = Envelope.of_letter(letter)
        about = _about_letter(envelope) | more
        changes = self.policy_changes
        self._refresh()
        outdated = "" if changes == self.policy_changes else "the policy has changed meanwhile"
        why = (
            outdated
            or self._objection_to_sending()
            or self._budgets.objection_to_size(self._policy, envelope.size)
        )
        if why:
            self.record("withheld", why=why, **about)
            _log.warning(f"not sent: {why}")
            return False
        self.record("sending", **about, content=letter.model_dump(mode="json"))
        self._budgets.count(envelope, **more)
        file = self._file
        content = file and file.content
        self._letterbox.send(envelope, lambda: is_allowed() and (file and file.look()) == content)
        return True

    @property
    def has_letterbox(self) -> bool:
        """Whether the site has letters at all."""
        return self._letterbox is not None

    @property
    def has_audit_log(self) -> bool:
        """Whether ``record`` writes anything."""
        return self._audit is not None

    def recorded(self, *kinds: str) -> Iterator[dict[str, Any]]:
        """Yields the audit log's lines of these kinds, the oldest first."""
        entries = self._audit.entries() if self._audit is not None else ()
        return (entry for entry in entries if entry.get("what") in kinds)

    def record(self, what: str, **about: object) -> None:
        """Write a line to the audit log, if the site has one."""
        if self._audit is not None:
            self._audit.add(what, **about)

    def _log(self, what: str, envelope: Envelope, **more: object) -> str:
        """Returns the line's hash; "" without a log."""
        return self._audit.add(what, **more, **_about(envelope)) if self._audit else ""

    # ---- the policy

    @property
    def _judge(self) -> ContentChecker:
        return ContentChecker(
            self._policy, self.choice, self._budgets, self._plans | self._trained, self._signing_key
        )

    def _refresh(self) -> None:
        if self._file is None or not self._file.refresh():
            return
        self.policy_changes += 1
        self._policy = self._file.policy
        if self._file.trouble:
            self.record("policy", why=self._file.trouble)
            _log.warning(f"nothing leaves until the policy is repaired: {self._file.trouble}")
        else:
            self.record("policy", **self._policy.record())
            _log.info("the policy has changed, and holds from now on")

    def _objection_to_sending(self) -> str:
        """Returns the reason why nothing at all may be sent now, or ""."""
        if self._file is not None and self._file.trouble:
            return "the policy cannot be read"
        hours = self._policy.hours
        if hours is not None and not hours.holds(datetime.fromtimestamp(self._clock())):
            return f"the policy allows sending only during these hours: {hours.open}"
        return ""

    def _objection_to_updates(self) -> str:
        """Returns the reason why no update may be sent now, or "" if one may be sent."""
        return (
            self._objection_to_sending()
            or self._budgets.objection_to_any_bytes(self._policy)
            or self._budgets.objection_to_rate(self._policy)
        )

    def _received(self, envelope: Envelope | None) -> Envelope | None:
        if envelope is None or envelope is self._newest:
            return envelope
        self._newest = envelope
        try:
            model = envelope.message()
        except DecodeError:
            self._log_model(envelope, "")  # the service logs the reason
            return envelope
        if isinstance(model, GlobalModel):
            objection = self.objection_to(model)
            self._log_model(envelope, objection)
            while len(self._plans) >= _MODELS:
                del self._plans[next(iter(self._plans))]
            self._plans[model.run.run_id, model.version, model.attempt] = model.plan
        return envelope

    def _log_model(self, envelope: Envelope, objection: str) -> None:
        """Write the model to the audit log if none of the last models in the log has the same
        bytes. The version that the message claims does not matter.
        """
        if self._audit is None:
            return
        about = _about(envelope)
        if about["body_sha256"] not in self._logged:
            self._logged.append(str(about["body_sha256"]))
            self._audit.add("received", **about, **({"objection": objection} if objection else {}))

    def _log_once(self, text: str) -> None:
        if text != self._last_line:
            self._last_line = text
            _log.info(text)


def _about_letter(envelope: Envelope) -> dict[str, object]:
    return {"type": envelope.type, "bytes": envelope.size, "body_sha256": envelope.sha256()}


def _about(envelope: Envelope) -> dict[str, object]:
    """Returns the facts that the log records about a message, so that people can find and compare
    the message. The facts come from the message's body, which is checked. The message's AMQP
    properties are not used, because nobody checks them.
    """
    about = {"bytes": envelope.size, "body_sha256": envelope.sha256()}
    try:
        message = envelope.message()
    except DecodeError:
        return {"type": "unreadable", **about}
    headers = message.headers()
    names = ("run_id", "version", "base_version", FACTS, *EVALUATION_FIELDS)
    shown: dict[str, object] = {name: headers[name] for name in names if name in headers}
    if isinstance(message, GlobalModel) and not message.tensors:
        shown["without_weights"] = True
    if isinstance(message, Evaluation | ClientUpdate):
        fields = {"metrics", "examples", *_ABOUT_ROWS}
        shown["content"] = message.model_dump(include=fields, exclude_none=True)
    if isinstance(message, Event | ClientFailed) and message.reason:
        shown["content"] = {"reason": message.reason}
    if isinstance(message, GlobalModel):
        shown["leader"] = [message.run.run_started, message.run.epoch]
    if isinstance(message, ClientUpdate) and "control/0" in message.tensors:
        shown["control_variate"] = True
    return {"type": message.type, "message_id": message.message_id, **about, **shown}
