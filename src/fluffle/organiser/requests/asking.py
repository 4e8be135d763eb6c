"""Sends a request of any subject to sites, and collects their answers."""

import json
import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from pydantic import ValidationError

from fluffle.aggregator.strategies.base import default_algorithm
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.aggregator.task_headers import task_headers
from fluffle.base.errors import printable
from fluffle.broker.admin.organiser_letters import (
    follow_sites,
    letters_from_sites,
    send_to_sites,
)
from fluffle.organiser.requests.waiting import SiteWait
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.schemas.study.requests import STATISTICS, Answer, Progress, Request, with_code
from fluffle.schemas.wire.field_types import Strict
from fluffle.schemas.wire.protocol import Mismatch

_log = logging.getLogger(__name__)


def request_for(experiment: Experiment, code: Path, subject: str = STATISTICS) -> Request:
    """Returns a request with the plan and the task that a run of this experiment would have."""
    if not experiment.residents:
        raise UserError(
            "The experiment has no sites. Name them in participation.residents. For simulated "
            "clients, use fluffle data show."
        )
    strategy = make_strategy(experiment, code)
    return Request(
        subject=subject,
        run_id=subject,
        plan=Plan.of(experiment, strategy.sends, default_algorithm(strategy), code=code),
        task=task_headers(subject, experiment, code),
    )


@dataclass
class Answers[T: Strict]:
    """What has come of a request. Each site is in one of the three maps."""

    kind: type[T]
    figures: dict[str, T] = field(default_factory=dict)
    refusals: dict[str, str] = field(default_factory=dict)
    #: Why the wait has ended without an answer.
    unanswered: dict[str, str] = field(default_factory=dict)
    #: The sites that could load the task.
    ready: list[str] = field(default_factory=list)

    def add(self, site: str, answer: Answer) -> None:
        """Read a site's answer."""
        if answer.has_task:
            self.ready.append(site)
        if answer.refusal:
            self.refusals[site] = with_code(printable(answer.refusal, 400), answer.code)
            return
        try:
            self.figures[site] = self.kind.model_validate_json(json.dumps(answer.content))
        except ValidationError:
            self.refusals[site] = "the answer cannot be read"


@dataclass
class Requester:
    """Asks the sites of one federation. The methods raise UserError."""

    url: str
    federation: str
    #: How long a site may be silent.
    wait_s: float
    #: These sites have let one wait run out. They get further requests, but are not awaited.
    _absent: set[str] = field(default_factory=set)

    def answered[T: Strict](self, request: Request, kind: type[T]) -> Answers[T]:
        """Returns the answers that the broker has already, without asking."""
        answers, wanted = Answers(kind), request.id
        for site, answer in letters_from_sites(
            self.url, self.federation, Answer, wanted=lambda one: one.request_id == wanted
        ).items():
            answers.add(site, answer)
        return answers

    def ask[T: Strict](self, request: Request, sites: Sequence[str], kind: type[T]) -> Answers[T]:
        """Ask these sites, and wait while one of them is at work. kind: that of the figures."""
        waits = {site: SiteWait(self.wait_s) for site in sites}
        mismatches = self._wait(request, waits)
        answers = Answers(kind)
        for site, wait in waits.items():
            end = wait.next_step(time.monotonic())
            if end != "answered":
                self._absent.add(site)
            mismatch = mismatches.get(site)
            line = mismatch.line("the organiser", "the site") if mismatch else ""
            if line and end == "answered" and wait.answer and wait.answer.refusal:
                answers.refusals[site] = line
            elif line and wait.answer is None:
                answers.unanswered[site] = f"no answer. By the site's last letter, {line}"
            elif wait.answer is not None:
                answers.add(site, wait.answer)
                if end != "answered":
                    when = time.strftime("%Y-%m-%d %H:%M", time.localtime(wait.answer.asked_at))
                    _log.warning(f"no new answer of {site}: using that to the request of {when}")
            elif end == "hung":
                answers.unanswered[site] = "the site's work shows no progress. Its log says where"
            else:
                answers.unanswered[site] = (
                    f"no answer within {self.wait_s:g} s. The site may be stopped, or outside "
                    "its hours"
                )
        return answers

    def _wait(self, request: Request, waits: dict[str, SiteWait]) -> dict[str, Mismatch | None]:
        """Returns the protocol of each site's last letter."""

        def ask_or_end() -> bool:
            steps = {site: wait.next_step(time.monotonic()) for site, wait in waits.items()}
            if due := [site for site, step in steps.items() if step == "ask"]:
                letter = request.model_copy(update={"sites": due, "sent_at": time.time()})
                send_to_sites(self.url, self.federation, letter)
                for site in due:
                    waits[site].asked(letter.sent_at, time.monotonic())
            return not any(steps[site] in ("ask", "wait") for site in waits.keys() - self._absent)

        wanted = request.id
        mismatches = {}
        for envelope in follow_sites(self.url, self.federation, ask_or_end):
            mismatches[envelope.user_id or ""] = envelope.mismatch
            reply = Progress.of(envelope) or Answer.of(envelope)
            if reply and reply.request_id == wanted and (wait := waits.get(envelope.user_id or "")):
                before = wait.state
                wait.receive(reply, time.monotonic())
                if wait.state not in (before, "answered"):
                    is_queued = wait.state == "queued"
                    doing = "ends its other work before" if is_queued else "is at work on"
                    _log.info(f"{envelope.user_id} {doing} the {request.subject}")
        return mismatches
