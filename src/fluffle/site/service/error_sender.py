"""Sends the errors that a site's people have released, each of them once.

No text of a withdrawn study leaves. If the site is offline, a text waits for the connection. It is
dropped if the site is stopped, its policy changes, or the study is withdrawn during this wait.
"""

import time
from functools import partial

from fluffle.schemas.study.proposals import ReleasedError
from fluffle.site.gate.budgets import HOUR_S
from fluffle.site.gate.gate import Gate
from fluffle.site.studies.withheld_errors import WithheldErrors


class ErrorSender:
    """Passes releases on to the audit log and the gate. The log tells what has left already."""

    def __init__(self, gate: Gate, failures: WithheldErrors) -> None:
        self._gate = gate
        self._failures = failures
        lines = [entry for entry in gate.recorded("release", "sending") if "error" in entry]
        self._logged = {entry["error"] for entry in lines}
        self._sent = {entry["error"] for entry in lines if entry["what"] == "sending"}
        self._stamp: object = None

    def catch_up(self) -> None:
        """Call this regularly. While the policy forbids sending, texts wait."""
        gate = self._gate
        may_send = gate.has_letterbox and gate.sends_letters
        # Each withheld letter gets a line in the audit log, so it is tried only once in an hour.
        stamp = self._failures.stamp(), gate.policy_changes, may_send, time.time() // HOUR_S
        if stamp == self._stamp:
            return
        self._stamp = stamp
        for release in self._failures.releases():
            one = release.failure
            if one.id not in self._logged:
                who = release.model_dump(exclude={"failure"})
                gate.record("release", study=one.study, error=one.id, **who)
                self._logged.add(one.id)
            is_allowed = partial(self._failures.may_leave, one.study)
            if one.id in self._sent or not (may_send and is_allowed()):
                continue
            letter = ReleasedError(study=one.study, run_id=one.run_id, text=one.text)
            if gate.send_letter(letter, is_allowed, study=one.study, error=one.id, by=release.by):
                self._sent.add(one.id)
