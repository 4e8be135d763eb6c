"""The texts that leave a site: its log and its report have all, and a budget hides the patients."""

import json
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import numpy as np
import pytest

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.organiser.requests.asking import Answers, request_for
from fluffle.organiser.studies.proposals import study_of
from fluffle.schemas import ClientFailed, Event, Experiment, GlobalModel, RunStamp
from fluffle.schemas.study.assessment import Assessment, Findings
from fluffle.schemas.study.patient_table import ColumnSummary, PatientSummary
from fluffle.schemas.study.proposals import StudyStatus, StudyStatuses
from fluffle.schemas.study.requests import PATIENTS, STATISTICS, Answer, is_on_purpose
from fluffle.schemas.study.statistics import Statistics
from fluffle.schemas.wire.refusal_codes import RefusalCode
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.gate import Gate
from fluffle.site.gate.reasons import NO_REASON
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.service.service import SiteService
from fluffle.site.studies.store import StudyStore
from fluffle.worker.services.model_receiver import report_bad_model
from fluffle.worker.tasks import registry
from tests.docs import ROOT
from tests.integration.processes import wait_until
from tests.site.policies import write_policy
from tests.stored.commands import fluffle

RUN = RunStamp(run_id="run", run_started=1, epoch=1)
STEPS = [{"kind": "clip", "norm": 1.0}, {"kind": "noise", "std": 9.0}]
OF_SITE = "privacy.epsilon = 9.0\nsteps = { clip_norm = 1.0, noise_std = 9.0 }\n"
OF_PATIENTS = "dp_sgd.epsilon = 9.0\n"
COLUMNS = [
    {"name": "hiv", "categories": ["no", "yes"]},
    {"name": "ill", "role": "target", "categories": ["no", "yes"]},
]
ROWS = "hiv,ill\n" + "no,no\nyes,yes\nno,yes\n" * 20
FEW_ROWS = "hiv,ill\n" + "no,no\nyes,yes\nno,yes\n" * 6


class Site:
    """A site's folder with an approved study, and the broker's side of its gate."""

    def __init__(self, place, policy):
        self.folder, self.table = place / "site", place / "table.csv"
        self.folder.mkdir(parents=True)
        (self.folder / "site.toml").write_text('name = "lab"\nbroker = "amqp://localhost"\n')
        write_policy(self.folder, policy)
        self.table.write_text(ROWS)
        self.experiment = Experiment(
            task={"name": "logistic.py:Logistic", "clients": 0, "columns": COLUMNS},
            participation={"residents": ["lab"], "identity": "none"},
            update=STEPS,
        )
        self.code = ROOT / "examples/hospitals"
        self.study = study_of(self.experiment, self.code, "A purpose.")
        StudyStore(self.folder).keep(self.study, 10)
        done = fluffle("site", "approve", self.folder, self.study.sha256, "--data", self.table)
        assert done[0] == 0, done
        broker = EmbeddedBroker()
        self.leader = broker.aggregator()
        self.leader.lead(1.0)
        self.leader.consume(1000)
        self.to_site, self.letters = [], []
        self.log = AuditLog(self.folder / "audit.jsonl")
        policy = SitePolicy.read(self.folder / "policy.toml")
        self.gate = Gate(broker.worker("lab", 0), policy, self.log, letterbox=self)

    def send(self, envelope, is_allowed):
        self.letters.append(envelope)

    def report(self, envelope):
        pass

    def receive(self):
        return self.to_site.pop(0) if self.to_site else None

    def messages(self):
        return [one.envelope.message() for one in iter(lambda: self.leader.receive(0.0), None)]

    def assert_recorded(self, texts):
        report = fluffle("site", "report", self.folder)[1]
        exported = fluffle("audit", "export", self.log.path)[1].splitlines()
        left = " ".join(line for line in exported if ",withheld," not in line)
        assert [text for text in texts if text not in report or text not in left] == []


@pytest.fixture(autouse=True)
def _no_task_stays():
    yield
    registry.unload_tasks()
    registry.set_local_task()


def tell_all(site, seed, cell):
    """Gives the gate generated messages of every kind that has a text. Returns all bytes that have
    left. Only a text whose code says so does not quote the patient's ``cell``.
    """
    rng = random.Random(seed)
    for number in range(80):
        code = rng.choice([None, *RefusalCode])
        is_public = code in (RefusalCode.DECIDED, RefusalCode.NOT_READY)
        secret = f"<{number} {cell}>"
        text = f"<{number}>" if is_public else secret
        reply = {"request_id": "0" * 64, "asked_at": 1.0}
        why = rng.choice([name for name in Findings.model_fields if name.startswith("why")])
        findings = Findings(**{why: secret})
        summaries = {"hiv": ColumnSummary(why=secret)}
        table = PatientSummary(min_count=3, patients=9, rows=9, left_out=0, summaries=summaries)
        status = StudyStatus(state="rejected", reason=f"<{number} of a person>")
        letters = [
            (Answer(**reply, refusal=text, code=code), code),
            (Statistics(request_id="earlier", refusal=text), code),
            (Answer(**reply, content=findings.model_dump(mode="json")), None),
            (Answer(**reply, content=table.model_dump(mode="json")), None),
            (Assessment(run_id="run", version=1, request=1, findings=findings), None),
            (StudyStatuses(studies={site.study.sha256: status}, closed=f"<{number} all>"), None),
        ]
        about = rng.choice([{}, {"study": site.study.sha256}])
        way = rng.randrange(len(letters) + 2)
        if way < len(letters):
            letter, code = letters[way]
            site.gate.send_letter(letter, lambda: True, code, subject=PATIENTS, **about)
        elif way == len(letters):
            event = Event(run=RUN, kind="unable", worker="lab", reason=text)
            site.gate.emit(Envelope.of(event, code and code.headers()), **about)
        else:
            who = {"client": "lab", "worker": "lab", "turn": 1, "base_version": 0}
            site.gate.submit(Envelope.of(ClientFailed(run=RUN, update_id="u", reason=text, **who)))
    letters = [(bytes(one.body).decode(), dict(one.headers)) for one in site.letters]
    return repr([letters, [one.reason for one in site.messages()]])


@pytest.mark.parametrize("policy", ["", OF_SITE, OF_PATIENTS], ids=["open", "site", "patients"])
def test_every_text_is_recorded_and_a_budget_hides_the_patients(tmp_path, policy):
    sites = {cell: Site(tmp_path / cell, policy) for cell in ("well", "sick")}
    well, sick = (tell_all(site, len(policy), cell) for cell, site in sites.items())
    assert (well == sick) == bool(policy)
    texts = re.findall("<[^>]+>", sick)
    assert len(texts) > 15
    sites["sick"].assert_recorded(texts)
    assert ("sick>" in fluffle("site", "report", sites["sick"].folder)[1]) != bool(policy)


def test_a_site_with_a_budget_tells_that_it_cannot_read_a_model(tmp_path):
    site = Site(tmp_path, OF_PATIENTS)
    model = Envelope(b"of a newer release", GlobalModel.type, headers=RUN.model_dump())
    site.gate.forget_model(model)
    report_bad_model(site.gate, model, "lab")
    assert ["install the same release" in one.reason for one in site.messages()] == [True]


@pytest.mark.parametrize("code", RefusalCode)
@pytest.mark.parametrize("text", ["the policy's file is lost", "we would rather not"])
def test_the_code_decides_and_not_the_wording(code, text):
    sent = Envelope.of_letter(Answer(request_id="0" * 64, asked_at=1.0, refusal=text, code=code))
    of_0_7 = {"request_id", "asked_at", "content", "refusal", "has_task"}
    assert json.loads(bytes(sent.body)).keys() == of_0_7
    answers = Answers(Findings)
    answers.add("new", Answer.of(sent))
    answers.add("earlier", Answer.of(Envelope(sent.body, sent.type)))
    assert is_on_purpose(answers.refusals["new"]) == (code in ("decided", "withheld"))
    assert is_on_purpose(answers.refusals["earlier"]) == ("policy" in text)


def refusals_of(site, rows):
    """Returns the texts with which a running site answers two requests and a model."""
    site.table.write_text(rows)
    for subject in (STATISTICS, PATIENTS):
        request = request_for(site.experiment, site.code, subject)
        asked = request.model_copy(update={"sites": ["lab"], "sent_at": time.time()})
        site.to_site.append(Envelope.of_letter(asked))
    weights = {"trainable/w": np.zeros(2, np.float32), "trainable/b": np.zeros(1, np.float32)}
    model = GlobalModel(run=RUN, version=0, plan=request.plan, tensors=weights)
    model = model.with_headers(request.task)
    site.leader.publish_model(Envelope.of(model, request.task))
    service = SiteService(site.gate, "lab", stay=True, studies=StudyStore(site.folder))
    with closing(site.log), ThreadPoolExecutor() as pool:
        running = pool.submit(service.run)
        try:
            wait_until(lambda: running.done() or sum(map(bool, map(Answer.of, site.letters))) == 2)
        finally:
            service.stop()
        running.result()
    answers = [(one.refusal, one.code, one.has_task) for one in map(Answer.of, site.letters) if one]
    return answers, [text for one in site.messages() if (text := getattr(one, "reason", ""))]


@pytest.mark.nightly
@pytest.mark.parametrize("rows", [f"{ROWS}unclear,no\n", FEW_ROWS], ids=["odd", "few"])
def test_under_a_budget_the_table_chooses_no_text(tmp_path, rows):
    site = Site(tmp_path, f"{OF_SITE}[patient_table]\n")
    (statistics, patients), of_run = refusals_of(site, rows)
    assert statistics == ("the site's policy has no [statistics]", RefusalCode.DECIDED, True)
    assert (patients[:2], of_run) == ((NO_REASON, RefusalCode.FAILED), [])
    site.assert_recorded([statistics[0], NO_REASON])


@pytest.mark.slow
def test_without_a_budget_the_report_quotes_the_name_of_a_column(tmp_path):
    site = Site(tmp_path, "")
    (statistics, patients), of_run = refusals_of(site, f"{ROWS}unclear,no\n")
    text = "the site's table does not fit the study in hiv"
    assert (statistics[:2], of_run) == ((text, RefusalCode.FAILED), [text, text])
    assert patients[1] == RefusalCode.DECIDED
    report = fluffle("site", "report", site.folder)[1]
    assert f'"{text}" (3 times)' in report
    assert "a failure or a refusal: 4 " in report
