"""A site with a folder, an approved study and real children, on the embedded broker."""

import textwrap
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import cache
from pathlib import Path

import numpy as np
import psutil
import pytest

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.plugins.code_files import code_sha256
from fluffle.schemas import Experiment, GlobalModel, Plan, RunStamp
from fluffle.schemas.study.proposals import Study, site_settings
from fluffle.schemas.wire.task_headers import RunTask
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.gate import Gate
from fluffle.site.policy.reloading import PolicyFile
from fluffle.site.service.service import SiteService
from fluffle.site.setup.folder import SiteFolder
from fluffle.site.studies.store import StudyStore
from fluffle.site.training_process.launch_settings import launches_of
from fluffle.site.training_process.protocol import TaskSource
from fluffle.site.training_process.sandbox import why_unavailable
from tests.cli import says
from tests.left_out import Lack
from tests.site.gate_harness import Outbox
from tests.site.policies import SANDBOX, write_policy

_TASK = """
import os, signal, socket, subprocess, sys, time
from pathlib import Path
import numpy as np
from fluffle import ArrayTask

class Ward(ArrayTask):
    def weights(self):
        return {"w": np.zeros(2, np.float32)}

    def evaluate(self, weights):
        return {"loss": 1.0}

    def train(self, weights, client, rng, state, version):
        metrics, extras = {}, {}
BODY
        return {"w": weights["w"] + 3}, 10, metrics, None, extras
"""
_why_no_sandbox = cache(why_unavailable)


def need_sandbox():
    if _why_no_sandbox():
        pytest.skip(Lack.SANDBOX)


def task_with(body=""):
    """Returns a task whose training runs these lines."""
    return _TASK.replace("BODY", textwrap.indent(textwrap.dedent(body), " " * 8))


def children(pid=None):
    """Returns the training processes of a process."""
    found = []
    for process in psutil.Process(pid).children(recursive=True):
        with suppress(psutil.Error):
            if process.cmdline()[-1:] == ["fluffle.site.training_process"]:
                found.append(process)
    return found


def is_alive(process):
    with suppress(psutil.Error):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


class Lab:
    """Has the folders ``site`` and ``data`` in the current folder."""

    def __init__(self, stack):
        self._stack = stack
        self._of_other_tests = {*children()}
        self.folder = Path("site").absolute()
        self.data = Path("data").absolute()
        self.weights = {"trainable/w": np.zeros(2, np.float32)}
        for folder in (self.folder, self.data):
            folder.mkdir()

    def approve(self, code, policy="", launcher="", task=None, **tables):
        if SANDBOX in policy:
            need_sandbox()
        settings = f'name = "lab"\nbroker = "amqp://localhost"\nlauncher = """{launcher} """\n'
        (self.folder / "site.toml").write_text(settings)
        write_policy(self.folder, policy)
        tables["task"] = {"name": "ward.py:Ward", "clients": 0, **(task or {})}
        tables["participation"] = {"residents": ["lab"], "identity": "none"}
        plan = Plan.of(Experiment.model_validate(tables), "delta")
        about = {"name": "ward", "purpose": "To learn.", "task": plan.task.name}
        study = Study(**about, files={"ward.py": code}, settings=site_settings(plan))
        StudyStore(self.folder).keep(study)
        self.study = study.sha256
        self.plan = plan.in_run(RunTask("run", study.name, code_sha256(study.code)))
        return says("site", "approve", self.folder, self.study, "--data", self.data)

    def children(self):
        return {*children()} - self._of_other_tests

    def check(self):
        return says("site", "check", self.folder, "--offline", "--study", self.study)

    def start(self, stay=True):
        broker = EmbeddedBroker()
        self.leader = broker.aggregator()
        self.leader.lead(1)
        self.leader.consume(10)
        log = self._stack.enter_context(closing(AuditLog(self.folder / "audit.jsonl")))
        policy = PolicyFile(self.folder / "policy.toml")
        self.gate = Gate(broker.worker("lab", 0), policy, log, letterbox=Outbox())
        self.service = SiteService(
            self.gate,
            "lab",
            stay=stay,
            studies=StudyStore(self.folder),
            models_folder=self.folder / "models",
            current=self.folder / "current",
            own=TaskSource(),
            launches=launches_of(SiteFolder.read(self.folder)),
        )
        self.running = self._stack.enter_context(ThreadPoolExecutor()).submit(self.service.run)
        self._stack.callback(self.service.stop)

    def publish(self, version, **more):
        run = RunStamp(run_id="run", run_started=1, epoch=1)
        model = GlobalModel(run=run, version=version, plan=self.plan, tensors=self.weights, **more)
        self.leader.publish_model(Envelope.of(model))

    def receive(self):
        while (delivery := self.leader.receive(0.2)) is None:
            assert not self.running.done(), self.running.result()
        return delivery

    def answer(self, version=None):
        """Returns the next answer, after publishing this version."""
        if version is not None:
            self.publish(version)
        while (delivery := self.receive()).is_event:
            pass
        self.leader.ack([delivery])
        return delivery.envelope.message()

    def trains(self, version=None):
        return self.answer(version).tensors["trainable/w"].tolist() == [3, 3]


@pytest.fixture
def lab(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield Lab(stack)
