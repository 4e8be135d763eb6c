"""Decides how long the organiser waits for one site's answer. It has no clock and no connection.

    asked ──progress──> queued or at work ──answer──> answered
      │                   ├─ hangs by the rule of trainings ──> given up
      │                   └─ silent: it may have restarted ───> asked again, a few times
      └─ silent ──> given up

An answer counts in every state, and progress begins the wait again.
"""

from math import inf
from typing import Literal

from fluffle.aggregator.coordinator.hang_detection import MOST_STARTS, HangDetector
from fluffle.schemas.study.requests import PROGRESS_EVERY_S, Answer, Progress
from fluffle.schemas.wire.pause_header import PauseReport

#: A site that has reported may be silent for at least so many seconds.
SILENT_S = 4 * PROGRESS_EVERY_S


class SiteWait:
    """One command's wait for one site. Its methods get only the replies with the request's id."""

    def __init__(self, wait_s: float) -> None:
        """wait_s: how long the site may be silent."""
        self.state: Literal["asked", "queued", "at work", "answered"] = "asked"
        #: Until the state is "answered", this is the newest answer to an earlier command. The site
        #: is asked all the same, because only it knows whether this answer still holds.
        self.answer: Answer | None = None
        self._wait_s = wait_s
        self._askings: list[float] = []
        self._hangs = HangDetector()
        self._silent_at = self._hung_at = inf

    def asked(self, sent_at: float, now: float) -> None:
        """Note that the request was sent with this ``sent_at``."""
        self._silent_at = now + max(self._wait_s, SILENT_S if self._askings else 0.0)
        self._askings.append(sent_at)
        self.state = "asked"

    def receive(self, reply: Progress | Answer, now: float) -> None:
        """Take a letter of the site. The broker also has those to earlier commands."""
        if self.state == "answered":
            return
        is_current = reply.asked_at in self._askings
        if isinstance(reply, Answer):
            self.answer = reply
            self.state = "answered" if is_current else self.state
        elif is_current:
            self.state = reply.state
            self._silent_at = now + max(self._wait_s, SILENT_S)
            pause = PauseReport(reply.still_s, reply.has_steps)
            self._hung_at = self._hangs.limit_after("site", now, pause, SILENT_S)

    def next_step(self, now: float) -> Literal["ask", "wait", "answered", "silent", "hung"]:
        """Returns what the organiser does now, or why its wait is over."""
        if self.state == "answered":
            return "answered"
        if not self._askings:
            return "ask"
        if self._hung_at <= min(now, self._silent_at):
            return "hung"
        if now < self._silent_at:
            return "wait"
        return "ask" if self.state != "asked" and len(self._askings) <= MOST_STARTS else "silent"
