"""Receives proposals at a running site, and passes on the decisions of the site's people: to the
audit log, which only the running site writes, and to the organiser.
"""

import logging
from typing import Any

from fluffle.plugins.code_files import hashes_of
from fluffle.schemas import RunStamp
from fluffle.schemas.study.proposals import (
    MAX_TOLD,
    Proposal,
    Retraction,
    StudyStatus,
    StudyStatuses,
)
from fluffle.schemas.wire.protocol import Mismatch
from fluffle.site.gate.gate import Gate
from fluffle.site.studies.store import StoredStudy, StudyStore
from fluffle.worker.tasks.task_hash_check import SHORT

_log = logging.getLogger(__name__)

#: How many proposals may wait. This limits the disk space that an organiser can fill.
MAX_WAITING = 50
_RETRACTED = "the proposal is retracted"


class ProposalHandler:
    """Keeps a site's studies, its audit log and the organiser up to date with each other."""

    def __init__(self, gate: Gate, studies: StudyStore, site: str) -> None:
        self._gate = gate
        self._studies = studies
        self._site = site
        self._logged = {(e["study"], e["decided_at"]) for e in gate.recorded("decision")}
        self._stamp: object = None
        self._has_news = False
        #: What the next letter says about a study that waits.
        self._notes: dict[str, str] = {}
        self._leader: RunStamp | None = None

    def receive(self, proposal: Proposal, mismatch: Mismatch | None = None) -> None:
        """Store a proposal for this site, if the site takes proposals. It may have another
        protocol, because it starts no work, and may have waited since before an upgrade.
        """
        if self._site not in proposal.sites:
            return
        study = proposal.study
        sha256 = study.sha256
        self._has_news = True
        if mismatch is not None:
            self._notes[sha256] = mismatch.contrast("the site", "the proposal's sender")
        known = self._studies.all()
        is_new = all(kept.sha256 != sha256 or kept.is_retracted for kept in known)
        if is_new and (closed := self._why_closed(known)):
            self._gate.record("proposal", study=sha256, name=study.name, objection=closed)
            _log.warning(f"ignored the proposal of the study {study.name}: the site {closed}")
            return
        asked = proposal.model_dump(include={"trainings", "evaluations", "seed"})
        code = hashes_of(study.code)
        self._gate.record("proposal", study=sha256, name=study.name, code=code, asked=asked)
        if is_new:
            asked = self._first_asked(sha256) or asked
        self._studies.keep(
            study, asked["trainings"], asked["seed"], proposal.packages, asked["evaluations"]
        )
        if is_new:
            _log.info(
                f"the organiser proposes the study {study.name}. To read it, run: fluffle site "
                f"studies {self._studies.site_folder} {sha256[:SHORT]}"
            )

    def _first_asked(self, sha256: str) -> dict[str, Any] | None:
        """A retracted study may be deleted, but must not return with amounts that nobody read."""
        lines = self._gate.recorded("proposal")
        return next((e["asked"] for e in lines if e["study"] == sha256 and "asked" in e), None)

    def retract(self, retraction: Retraction) -> None:
        """Close a study that waits. Decisions still hold."""
        kept = next((one for one in self._studies.all() if one.sha256 == retraction.study), None)
        if kept is None:  # all sites get this letter
            return
        state = kept.state if kept.decision else "retracted"
        self._gate.record("retraction", study=kept.sha256, name=kept.study.name, state=state)
        if kept.decision is None:
            self._studies.retract(kept)
            self._has_news = True
        _log.info(f"the organiser has taken back the proposal of the {kept}, which is {state}")

    def note_leader(self, leader: RunStamp) -> None:
        """Take the sender of a model. After a change of leader, ``catch_up`` tells all decisions
        again, because the broker may have lost them.
        """
        if self._leader not in (None, leader):
            self._stamp = None
        self._leader = leader

    def catch_up(self) -> bool:
        """Pass on new decisions. The first call also repeats the earlier ones to the organiser, in
        case a letter was lost.

        Returns whether the studies have changed. While the policy forbids sending, the news wait.
        """
        if (stamp := (self._studies.stamp(), self._gate.policy_changes)) != self._stamp:
            self._stamp = stamp
            self._log_decisions()
            self._has_news = self._has_news or bool(self._studies.all())
        if not (self._has_news and self._gate.sends_letters):
            return False
        self._has_news = False
        self._gate.send_letter(self._standings())
        return True

    def _log_decisions(self) -> None:
        for decision in self._studies.decisions():
            if (decision.study, decision.decided_at) not in self._logged:
                self._gate.record("decision", **decision.model_dump(exclude_defaults=True))
                self._logged.add((decision.study, decision.decided_at))
                _log.info(f"{decision.by} has {decision.state} the study {decision.study[:SHORT]}")

    def _standings(self) -> StudyStatuses:
        known = self._studies.all()
        notes, self._notes = self._notes, {}
        studies = {
            kept.sha256: StudyStatus(state=kept.state, reason=kept.decision.reason)
            if kept.decision
            else StudyStatus(
                state=kept.state,
                reason=_RETRACTED if kept.is_retracted else notes.get(kept.sha256, ""),
            )
            for kept in known[-MAX_TOLD:]
        }
        return StudyStatuses(studies=studies, closed=self._why_closed(known))

    def _why_closed(self, known: list[StoredStudy]) -> str:
        """Returns why the site takes no proposals, as the end of a sentence; "" if it does."""
        if not self._gate.policy.studies.proposals:
            return "takes no proposals"
        if sum(kept.shown_state == "waiting" for kept in known) >= MAX_WAITING:
            return f"has {MAX_WAITING} proposals that wait for a decision"
        return ""
