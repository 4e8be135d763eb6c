"""The errors of a study stay at the site until a person releases one."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import GlobalModel, RunStamp
from fluffle.schemas.study.proposals import ReleasedError, Retraction
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.gate import Gate
from fluffle.site.policy.reloading import PolicyFile
from fluffle.site.service.error_sender import ErrorSender
from fluffle.site.service.service import SiteService
from fluffle.site.studies.store import StudyStore
from fluffle.site.studies.withheld_errors import MAX_KEPT, WithheldErrors
from tests.cli import says
from tests.integration.processes import wait_until
from tests.site.gate_harness import Inbox, Outbox
from tests.site.policies import policy_of, write_policy
from tests.site.proposals import approve, proposed, refusal, run_of
from tests.site.proposals import tasks as tasks
from tests.site.small_task import TASK

pytestmark = pytest.mark.usefixtures("tasks")

FAILS = """
def fail(*arguments, **more):
    raise ValueError(f"patient Meier in {open('step').read()}")
Means.train = Means.evaluate = fail
if open("step").read() == "loading":
    fail()
"""


@pytest.mark.slow
def test_a_running_site_keeps_each_failure_and_sends_only_the_released_one():
    studies = StudyStore(Path("site"))
    failures = WithheldErrors(studies)
    study = proposed().model_copy(update={"files": {"means.py": TASK + FAILS}})
    studies.keep(study)
    np.save("data/rows.npy", np.ones((17, 3)))
    approve(study)
    broker = EmbeddedBroker()
    leader = broker.aggregator()
    leader.lead(1)
    letters = Inbox(Retraction(study=study.sha256, sent_at=1.0))  # the approval still holds
    log = AuditLog(Path("site/audit.jsonl"))
    policy = policy_of({"evaluation": {}})
    gate = Gate(broker.worker("lab-1", 0), policy, log, letterbox=letters)
    service = SiteService(gate, "lab-1", stay=True, studies=studies)

    def fails(step, number):
        Path("step").write_text(step)
        model = GlobalModel(
            run=RunStamp(run_id=step, run_started=number, epoch=1),
            version=0,
            plan=run_of(study, step),
            tensors={"trainable/mean": np.zeros(3, np.float32)},
        )
        leader.publish_model(Envelope.of(model))
        wait_until(lambda: len(failures.of(study.sha256)) == number)
        newest = failures.of(study.sha256)[0]
        assert newest.during == newest.run_id == step
        assert f"Meier in {step}" in newest.text
        return newest

    with closing(log), ThreadPoolExecutor() as pool:
        running = pool.submit(service.run)
        try:
            fails("loading", 1)
            one = fails("training", 2)
            assert "Meier" not in log.path.read_text()
            assert f"--release {one.id}" in says("site", "errors", "site", study.sha256)
            says("site", "errors", "site", study.sha256, "--release", one.id, "--by", "Ada")
            wait_until(lambda: any(map(ReleasedError.of, letters)))
        finally:
            service.stop()
        running.result(60)
    (sent,) = [ReleasedError.of(letter) for letter in letters if b"Meier" in letter.body]
    assert sent == ReleasedError(study=study.sha256, run_id="training", text=one.text)
    assert "means.py" in one.text
    assert [entry["by"].split()[0] for entry in gate.recorded("release")] == ["Ada"]
    assert [entry["state"] for entry in gate.recorded("retraction")] == ["approved"]
    report = says("site", "report", "site", study.sha256)
    assert "released by Ada" in report
    assert report.count("Meier") == 1


def test_a_release_outlasts_newer_errors_waits_for_the_policy_and_leaves_once():
    study = proposed().sha256
    failures = WithheldErrors(StudyStore(Path("site")))
    for _ in range(2):
        failures.keep(study, "run", "training", ValueError("\a\ufe01" + "x" * 5000))
    (one,) = failures.of(study)
    assert (one.count, len(one.text)) == (2, 2000)
    assert r"\x07\ufe01" in one.text
    release = ("site", "errors", "site", study, "--release", one.id)
    says(*release)
    assert "already released" in refusal(*release)
    for number in range(MAX_KEPT + 1):
        failures.keep(study, "run", "training", ValueError(number))
    assert len(failures.of(study)) == MAX_KEPT
    assert "no error with this id" in refusal(*release)
    letters = Outbox()
    for policy, sent in (("traffic.bytes_a_day = 100", 0), ("", 1), ("", 1)):  # three starts
        write_policy("site", policy)
        file = PolicyFile(Path("site/policy.toml"), lambda policy: None)
        with closing(AuditLog(Path("site/audit.jsonl"))) as log:
            gate = Gate(EmbeddedBroker().worker("lab-1", 0), file, log, letterbox=letters)
            ErrorSender(gate, failures).catch_up()
        assert [ReleasedError.of(letter).text for letter in letters] == [one.text] * sent
    assert len([*gate.recorded("release")]) == 1
