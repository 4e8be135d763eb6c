"""The gate between a site and its broker checks every message of the site.

The site's service has no other connection to the broker, so no code of Fluffle can bypass the
gate::

    model ──> audit: received ──> the policy and its plan ─┬─ an objection ─> logged; remembered
                                                           └─ none ─────────> remembered
          └─> outside the hours, or a budget is used up: the service waits, as for a model

    update ──> of a model that came through here, without objection? ─> its tensors? ─> norm?
           ──> hours? ─> updates an hour? ─> epsilon? ─> without metrics that may not leave ─>
               masked, where the plan says so ─> bytes a day? ─┬─ no: audit: withheld; logged
                                                               └─ yes: audit: sending ─> send
                                                                        audit: confirmed
    failure ──> any [privacy]? ─> hours? ─> updates an hour? ─> bytes? ─> as above
    held-out metrics ──> [evaluation]? ─> take out metrics ─> hours? ─> updates an hour? ─> bytes?
            ─> as above, with their values in the audit log
    event ──> hours? ─> audit: event ─> send    anything else ──> audit: withheld
    report ──> hours? ─> with [privacy], without the pauses of the computation ─> as an event
    letter ──> hours? ─> bytes? ─> audit: sending, with its content ─> send

With secure aggregation, a masked update cannot be checked. So the service gives the gate an
unmasked update. The gate checks the tensors, and then masks them.

The gate looks at the policy's file before each message. If the file changes while a message waits
for the broker, the message is recalled and judged again. A letter is dropped instead.

``fluffle worker --client-id`` has the same gate, with an open policy and without an audit log.

After a restart, the gate reads from the audit log what the site has already sent. So the policy's
budgets include all earlier starts and runs. The site starts only if the log's chain is intact. A
message with a ``sending`` line counts towards the budgets, even without a ``confirmed`` line. A
withheld update is never sent later. The aggregator sees only that the site does not answer.
"""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import datetime
from typing import Any, NamedTuple

import numpy as np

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
    UserError,
)
from fluffle.schemas.auc_bins import AUC_BINS, AucBins
from fluffle.schemas.headers import EVALUATION_FIELDS, FACTS, LOST_VERSION, RATIONED
from fluffle.schemas.letters import Letter
from fluffle.schemas.progress import Progress
from fluffle.schemas.site_metrics import site_of
from fluffle.schemas.stillness import Stillness
from fluffle.schemas.tables.steps import Clip
from fluffle.worker.services.masker import Masker
from fluffle.worker.site.audit import AuditLog
from fluffle.worker.site.held_out import warn_of_no_bins
from fluffle.worker.site.policy import OpenPolicy, SitePolicy
from fluffle.worker.site.policy_file import PolicyFile
from fluffle.worker.site.task_choice import Choice
from fluffle.worker.site.usage import USES, Usage, Use, mark_of

_log = logging.getLogger(__name__)

DAY_S = 24 * 3600.0
HOUR_S = 3600.0
#: The number of recent models that the gate remembers. An update must be based on one of these
#: models.
_MODELS = 16
#: A clipped update may be longer than the norm by this factor, because of rounding.
_SLACK = 1.001
#: The messages that count towards ``updates_an_hour``. Failures count, because a model can be built
#: so that a failure reveals something about the data.
_ANSWERS = (ClientUpdate.type, ClientFailed.type)


class _Sent(NamedTuple):
    at: float
    size: int
    type: str


class _Withheld(Exception):
    """The reason why a message must not be sent."""


def _withhold(why: str) -> None:
    """Raises: _Withheld if there is a reason."""
    if why:
        raise _Withheld(why)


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
        clock: Callable[[], float] = time.time,
    ) -> None:
        """signing_key: the site's key for secure aggregation.
        letterbox: without it, the site receives and sends no letters.
        clock: a function that returns the seconds since 1970.
        Raises: UserError if the log's chain is broken.
        """
        self._port = port
        self._file = policy if isinstance(policy, PolicyFile) else None
        self._policy = policy.policy if isinstance(policy, PolicyFile) else policy
        #: How often the policy's file has changed.
        self.policy_changes = 0
        #: What the results that the service submits are made with; None between runs.
        self.choice: Choice | None = None
        self._usage = Usage()
        self._is_approved: Callable[[], bool] = lambda: True
        self._audit = audit
        self._signing_key = signing_key
        self._clock = clock
        self._letterbox = letterbox
        #: The hashes of all letters that the site has ever received.
        self._letters: set[str] = set()
        #: The bytes of all updates and failures that this gate has sent.
        self.bytes_up = 0
        #: Each message that was sent in the last day, in the order of time.
        self._sent: deque[_Sent] = deque()
        self.rho = 0.0
        #: For each (run, version, attempt): the plan.
        self._plans: dict[tuple[str, int, int], Plan] = {}
        #: The newest model, and the hashes of the last models that were written to the audit log.
        self._newest: Envelope | None = None
        self._logged: deque[str] = deque(maxlen=_MODELS)
        self._said = ""
        #: Why the policy has let the site wait, at the last look for a model.
        self.why_closed = ""
        logged_policy = None
        for entry in audit.entries() if audit is not None else ():
            self._date_by(entry["at"])
            if entry.get("what") == "sending":
                sent = _Sent(entry["at"], entry["bytes"], entry.get("type", ""))
                self._count(sent, entry.get("rho"))
                self._usage.add(entry)
            elif entry.get("what") == "letter":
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

    def objection_to(self, model: GlobalModel) -> str:
        """Returns the policy's objection to training a model, or ""."""
        return self._objection(model.plan)

    def _objection(self, plan: Plan) -> str:
        return (
            self._masker.objection_to(plan)
            or self._policy.objection_to(plan)
            or self._too_dear(self._policy.cost_of(plan))
        )

    def used_up(self, use: Use) -> str:
        """Returns why the approval of ``choice`` covers no further use of this kind, or ""."""
        approval = self.choice.approval if self.choice else None
        return self._usage.objection(approval, use) if approval else ""

    def newest_model(self) -> Envelope | None:
        """Returns the newest model so far. Writes this model to the audit log first."""
        return self._received(self._port.newest_model())

    @property
    def last_model(self) -> Envelope | None:
        """The model that this gate has returned last."""
        return self._newest

    @property
    def bytes_down(self) -> int:
        """As ``WorkerPort.bytes_down``."""
        return self._port.bytes_down

    def want_exact_models(self) -> None:
        """As ``WorkerPort.want_exact_models``."""
        self._port.want_exact_models()

    def progress(self) -> Progress | None:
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
        closed = self.why_closed = self._closed()
        if closed:
            self._say(f"{closed}; waiting")
            time.sleep(timeout_s)
            return None
        return self._received(wait(newer_than, timeout_s))

    def receive_letter(self) -> Envelope | None:
        """Returns a letter that the site has never received before, and writes it to the audit log.
        Returns None if there is none, or if the policy would forbid an answer now.
        """
        self._refresh()
        while self._letterbox is not None and self.sends_letters:
            envelope = self._letterbox.receive()
            if envelope is None:
                break
            about = _about_letter(envelope)
            if about["body_sha256"] not in self._letters:
                self._letters.add(str(about["body_sha256"]))
                self.record("letter", **about)
                return envelope
        return None

    def forget_model(self, envelope: Envelope) -> None:
        """Forget the newest model, because its message was not valid."""
        self._port.forget_model(envelope)

    def receive_assignment(self, timeout_s: float) -> Delivery | None:
        """Returns None, because sites take no turns."""
        return None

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
            rho, leaving = self._judge(envelope)
        except _Withheld as why:
            self._log("withheld", envelope, why=str(why))
            _log.warning(f"not sent: {why}")
            return
        # Log the message before it leaves, and count it even if the broker never confirms it.
        cost: dict[str, Any] = {} if rho is None else {"rho": rho}
        if self.choice is not None and self.choice.approval is not None:
            cost |= mark_of(self.choice.approval)
        self._log("sending", leaving, **cost)
        self._count(_Sent(self._clock(), leaving.size, leaving.type), rho)
        self._usage.add({"type": leaving.type, **cost})
        try:
            self._port.submit(leaving)
        except Recalled:
            self.record("recalled", message_id=leaving.message_id)
            raise
        self.bytes_up += leaving.size
        self.record("confirmed", message_id=leaving.message_id)

    def submit_only_if(self, is_allowed: Callable[[], bool]) -> None:
        """From now on, a message that waits for the broker is recalled if this returns False."""
        self._is_approved = is_allowed
        file = self._file
        self._port.submit_only_if(
            lambda: is_allowed() and (file is None or file.look() == file.content)
        )

    def emit(self, envelope: Envelope) -> None:
        """Send a message that only informs, for example that the site has joined a run."""
        self._refresh()
        try:
            known = isinstance(envelope.message(), Event) and not self._shut()
        except DecodeError:
            known = False
        self._log("event" if known else "withheld", envelope)
        if known:
            self._port.emit(envelope)

    def report(
        self, event: Event, stillness: Stillness, of_transfers: Stillness, is_logged: bool
    ) -> bool:
        """Send an event that repeats during a training; returns whether it was sent. Any thread may
        call this method.

        of_transfers: replaces ``stillness`` under a privacy budget, which does not cover pauses
        that depend on the data. The aggregator could work it out from the times of the reports.
        is_logged: whether the audit log has the one line that stands for all repetitions.
        """
        # Only the site's own thread reads a changed policy. Until then, nothing leaves.
        if self._shut() or (self._file is not None and self._file.look() != self._file.content):
            return False
        progress = self.progress()
        tells_pauses = self._policy.privacy is None
        headers = (stillness if tells_pauses else of_transfers).headers()
        envelope = Envelope.of(event, headers | (progress.headers() if progress else {}))
        if not is_logged:
            self._log("event", envelope, repeats=True, tells_pauses=tells_pauses)
        self._port.emit(envelope)
        return True

    @property
    def is_open(self) -> bool:
        """Whether the policy's hours and budgets allow sending an update now."""
        return not self._closed()

    @property
    def sends_letters(self) -> bool:
        """Whether the policy's hours and bytes allow sending a letter now."""
        return not (self._shut() or self._no_bytes_left())

    def send_letter(
        self, letter: Letter, is_allowed: Callable[[], bool] = lambda: True, **more: object
    ) -> bool:
        """Send a letter if the policy's hours and budgets allow it; returns whether it was sent.
        The audit log gets its whole content. Raises: UserError if the letter is too large.

        is_allowed: asked, in any thread, before each attempt. The policy must be the same as when
        the caller read it, too. more: further fields for the audit log.
        """
        assert self._letterbox is not None, "letters answer letters"
        envelope = Envelope.of_letter(letter)
        about = _about_letter(envelope) | more
        changes = self.policy_changes
        self._refresh()
        outdated = "" if changes == self.policy_changes else "the policy has changed meanwhile"
        if why := outdated or self._shut() or self._too_large(envelope):
            self.record("withheld", why=why, **about)
            _log.warning(f"not sent: {why}")
            return False
        self.record("sending", **about, content=letter.model_dump(mode="json"))
        self._count(_Sent(self._clock(), envelope.size, envelope.type), None)
        file = self._file
        content = file and file.content
        self._letterbox.send(envelope, lambda: is_allowed() and (file and file.look()) == content)
        return True

    @property
    def has_audit_log(self) -> bool:
        """Whether ``record`` writes anything."""
        return self._audit is not None

    def recorded(self, *kinds: str) -> Iterator[dict[str, Any]]:
        """Yields the audit log's lines of these kinds, the oldest first. Raises: UserError."""
        entries = self._audit.entries() if self._audit is not None else ()
        return (entry for entry in entries if entry.get("what") in kinds)

    def record(self, what: str, **about: object) -> None:
        """Write a line to the audit log, if the site has one. Raises: UserError."""
        if self._audit is not None:
            self._audit.add(what, **about)

    def _log(self, what: str, envelope: Envelope, **more: object) -> None:
        if self._audit is not None:
            self._audit.add(what, **more, **_about(envelope))

    # ---- the policy

    @property
    def _masker(self) -> Masker:
        return Masker(self._policy.helper.key if self._policy.helper else "", self._signing_key)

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

    def _bounded(self, metrics: dict[str, float]) -> dict[str, float]:
        bounded = self._policy.numbers.bounded(metrics)
        if left_out := [name for name in metrics if name not in bounded]:
            _log.warning(
                "these metrics are not sent, because of largest or per_message in the policy's "
                f"[numbers]: {', '.join(left_out)}",
                extra={"kind": "bounded", "every_s": HOUR_S},
            )
        return bounded

    def _judge(self, envelope: Envelope) -> tuple[float | None, Envelope]:
        """Decide whether a message may leave the site. Returns the message's privacy cost and the
        message to send. The cost is None if the message is not an update.

        Raises: _Withheld.
        """
        try:
            message = envelope.message()
        except DecodeError as error:
            raise _Withheld(f"not a message of Fluffle ({error})") from None
        rho = None
        if isinstance(message, ClientUpdate):
            rho, leaving = self._judge_update(message)
            if leaving is not message:
                lost = envelope.headers.get(LOST_VERSION)
                envelope = Envelope.of(leaving, {LOST_VERSION: lost} if lost else None)
            approval = self.choice.approval if self.choice else None
            if self._policy.privacy is not None or (approval and approval.trainings):
                envelope = replace(envelope, headers={**envelope.headers, RATIONED: 1})
        elif isinstance(message, Evaluation) and site_of(message.worker) is not None:
            envelope = Envelope.of(self._judge_evaluation(message))
        elif not isinstance(message, ClientFailed):
            raise _Withheld(f"sites may not send messages of type {envelope.type}")
        elif self._policy.privacy is not None:
            raise _Withheld(
                "the policy has [privacy], and a report of a failed training could reveal "
                "something about the data"
            )
        if self.choice is not None and self.choice.file_sha256:
            _withhold(self._policy.objection_to_task(self.choice.file_sha256))
        _withhold(self.used_up(USES[message.type]))
        _withhold(self._shut() or self._too_many() or self._too_large(envelope))
        return rho, envelope

    def _judge_update(self, update: ClientUpdate) -> tuple[float, ClientUpdate]:
        plan = self._plans.get((update.run.run_id, update.base_version, update.turn - 1))
        if plan is None:
            raise _Withheld("the update is based on a model that this site did not receive")
        rho = self._policy.cost_of(plan)
        _withhold(
            self._policy.objection_to_tensors(update.tensors)
            or self._objection(plan)
            or self._too_long(update, plan)
        )
        metrics = {k: v for k, v in update.metrics.items() if self._policy.metric_leaves(k)}
        metrics = self._bounded(metrics)
        if metrics != update.metrics:
            update = update.model_copy(update={"metrics": metrics})
        # Optional facts could describe the data, so the policy treats them as metrics.
        if hidden := [n for n in update.optional_facts() if not self._policy.metric_leaves(n)]:
            update = update.model_copy(update=dict.fromkeys(hidden))
        if plan.secure is not None:
            try:
                update = self._masker(update, plan.secure)
            except UserError as error:
                raise _Withheld(str(error)) from None
        return rho, update

    def _judge_evaluation(self, evaluation: Evaluation) -> Evaluation:
        _withhold(self._policy.objection_to_evaluation(evaluation.examples))
        allowed = self._policy.evaluation
        metrics = {k: v for k, v in evaluation.metrics.items() if allowed and allowed.allows(k)}
        if not metrics:
            names = ", ".join(evaluation.metrics)
            raise _Withheld(f"may_leave of [evaluation] names none of the task's metrics: {names}")
        if not (metrics := self._bounded(metrics)):
            raise _Withheld("[numbers] lets none of the task's metrics leave")
        bins = self._judge_bins(evaluation.auc_bins) if evaluation.auc_bins else None
        return evaluation.model_copy(update={"metrics": metrics, AUC_BINS: bins})

    def _judge_bins(self, bins: AucBins) -> AucBins | None:
        if why := self._policy.objection_to_bins(bins):
            warn_of_no_bins(why)
            return None
        return bins.rounded(self._policy.numbers.rounded)

    def _too_long(self, update: ClientUpdate, plan: Plan) -> str:
        """Returns an objection if the L2 norm of the update is above the policy's ``clip_norm``.

        If clipping is the plan's only step, the norm shows whether an update was clipped.
        """
        norm = self._policy.steps.clip_norm
        if norm is None or not all(isinstance(step, Clip) for step in plan.update or ()):
            return ""
        squares = sum(
            float(np.sum(np.square(a, dtype=np.float64)))
            for name, a in update.tensors.items()
            if name.startswith("trainable/")
        )
        length = math.sqrt(squares)
        if length <= norm * _SLACK:
            return ""
        return f"the L2 norm of the update is {length:.4g}, so it was not clipped to {norm:g}"

    def _too_large(self, envelope: Envelope) -> str:
        limit = self._policy.traffic.bytes_a_day
        if limit is not None and self._bytes_today() + envelope.size > limit:
            return (
                f"with {envelope.size} more bytes, the site would send more than {limit} bytes a "
                "day, the policy's limit"
            )
        return ""

    def _too_many(self) -> str:
        limit = self._policy.traffic.updates_an_hour
        if limit is None:
            return ""
        if sum(sent.type in _ANSWERS for sent in self._sent_within(HOUR_S)) >= limit:
            return f"the site has sent {limit} updates within an hour, the policy's limit"
        return ""

    def _too_dear(self, rho: float) -> str:
        privacy = self._policy.privacy
        if privacy is None:
            return ""
        epsilon = self._policy.epsilon_of(self.rho + rho)
        if epsilon <= privacy.epsilon:
            return ""
        return (
            f"with one more update, epsilon would be {epsilon:.3g}, but the policy allows at most "
            f"{privacy.epsilon:g}"
        )

    def _shut(self) -> str:
        """Returns the reason why nothing at all may be sent now, or ""."""
        if self._file is not None and self._file.trouble:
            return "the policy cannot be read"
        hours = self._policy.hours
        if hours is not None and not hours.holds(datetime.fromtimestamp(self._clock())):
            return f"the policy allows sending only during these hours: {hours.open}"
        return ""

    def _closed(self) -> str:
        """Returns the reason why no update may be sent now, or "" if one may be sent."""
        return self._shut() or self._no_bytes_left() or self._too_many()

    def _no_bytes_left(self) -> str:
        limit = self._policy.traffic.bytes_a_day
        if limit is not None and self._bytes_today() >= limit:
            return f"the site has sent {limit} bytes within a day, the policy's limit"
        return ""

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

    # ---- counting

    def _count(self, sent: _Sent, rho: float | None) -> None:
        self._date_by(sent.at)
        self._sent.append(sent)
        self.rho += rho or 0.0

    def _sent_within(self, seconds: float) -> list[_Sent]:
        """Returns all messages that were sent in the last ``seconds``, at most one day."""
        now = self._clock()
        self._date_by(now)
        while self._sent and self._sent[0].at <= now - DAY_S:
            self._sent.popleft()
        return [sent for sent in self._sent if sent.at > now - seconds]

    def _bytes_today(self) -> int:
        return sum(sent.size for sent in self._sent_within(DAY_S))

    def _date_by(self, now: float) -> None:
        """If the clock was fast and has been corrected, sent messages may have a time after
        ``now``. Change the time of these messages to ``now``.
        """
        later = 0
        while later < len(self._sent) and self._sent[-1 - later].at > now:
            later += 1
            self._sent[-later] = self._sent[-later]._replace(at=now)

    def _say(self, text: str) -> None:
        if text != self._said:
            self._said = text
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
        shown["content"] = {"metrics": message.metrics, "examples": message.examples}
    if isinstance(message, GlobalModel):
        shown["leader"] = [message.run.run_started, message.run.epoch]
    if isinstance(message, ClientUpdate) and "control/0" in message.tensors:
        shown["control_variate"] = True
    return {"type": message.type, "message_id": message.message_id, **about, **shown}
