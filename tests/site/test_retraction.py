"""What a site does when the organiser takes a proposal back."""

from contextlib import closing
from pathlib import Path

import pytest

from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import UserError
from fluffle.schemas.study.proposals import Proposal, Retraction, StudyStatuses
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.gate import Gate
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.service.proposal_handler import MAX_WAITING, ProposalHandler
from fluffle.site.studies.store import MAX_RETRACTED, StudyStore
from tests.cli import says
from tests.site.gate_harness import Outbox
from tests.site.proposals import approve, proposed, refusal
from tests.site.proposals import tasks as tasks

pytestmark = pytest.mark.slow


def test_a_retracted_study_is_closed_until_it_is_proposed_again(tasks):
    base = proposed()
    approve(base)
    studies = StudyStore(Path("site"))
    many = [base.model_copy(update={"purpose": str(number)}) for number in range(MAX_WAITING)]
    first = many[0]
    letters = Outbox()
    with closing(AuditLog(Path("site/audit.jsonl"))) as log:
        gate = Gate(EmbeddedBroker().worker("lab-1", 0), SitePolicy(), log, letterbox=letters)
        proposal_handler = ProposalHandler(gate, studies, "lab-1")

        def propose(study, trainings=5):
            proposal_handler.receive(
                Proposal(study=study, sites=("lab-1",), sent_at=1.0, trainings=trainings)
            )
            return next(one for one in studies.all() if one.study == study)

        def retract(*some):
            for study in some:
                proposal_handler.retract(Retraction(study=study.sha256, sent_at=2.0))
            proposal_handler.catch_up()
            return StudyStatuses.of(letters[-1])

        read_before = propose(first)
        for study in many[1:]:
            studies.keep(study)
        assert retract().closed
        told = retract(first)
        assert (told.closed, told.studies[first.sha256].state) == ("", "waiting")
        assert f"{first.sha256[:12]}  retracted" in says("site", "studies", "site")
        assert "retracted" in refusal("site", "approve", "site", first.sha256, "--data", "data")
        with pytest.raises(UserError, match="retracted"):
            studies.decide(read_before, "approved")
        assert propose(first).shown_state == "waiting"
        # Old ones are deleted, but do not return with amounts that nobody has read
        retract(base, first)
        for study in many[1 : MAX_RETRACTED + 1]:
            propose(study)
            told = retract(study)
        assert first.sha256 not in told.studies
        assert told.studies[base.sha256].state == "approved"
        assert sum(one.is_retracted for one in studies.all()) == MAX_RETRACTED
        assert propose(first, trainings=5000).asked == 5
