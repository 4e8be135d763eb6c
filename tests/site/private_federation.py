"""One federation of a site whose gate keeps the patients' account."""

import numpy as np

from fluffle.broker import Envelope
from fluffle.schemas import ClientUpdate, Experiment, GlobalModel, Plan, RunStamp
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.gate import Gate
from fluffle.site.setup.folder import SiteFolder
from fluffle.site.studies.disclosure_report import DisclosureReport
from fluffle.site.studies.other_federations import OtherFederations
from tests.site.gate_harness import Site

WEIGHTS = {"trainable/0": np.zeros(4, np.float32)}


def plan_with(**tables):
    experiment = Experiment(
        task={"name": "site.py:Site", "clients": 0},
        participation={"residents": ["lab"], "identity": "none"},
        evaluation={"every_updates": 0},
        **tables,
    )
    return Plan.of(experiment, "delta")


def private(epsilon=1.0, rate=1.0, trainings=3):
    table = {"epsilon": epsilon, "clip_norm": 1.0, "sampling_rate": rate, "trainings": trainings}
    return plan_with(dp_sgd=table)


class Federation(Site):
    def __init__(self, folder, policy, name="first"):
        self.site = SiteFolder(folder, "lab", "amqp://localhost", "first")
        if (folder / "site.toml").exists():
            self.site = SiteFolder.read(folder)
        self.name, self.models = name, 0
        super().__init__(self.site.records(name), policy)

    def start(self):
        self.log = AuditLog(self.path)
        others = OtherFederations(self.site, self.name)
        self.gate = Gate(self.broker.worker("lab", 0), self.policy, self.log, others=others)

    def publish(self, run_id, plan):
        self.models += 1
        run = RunStamp(run_id=run_id, run_started=self.models, epoch=1)
        model = GlobalModel(run=run, version=0, plan=plan, tensors=WEIGHTS)
        self.leader.publish_model(Envelope.of(model.with_headers({})))
        return self.gate.wait_model(None, 1.0).model()

    def answer(self, model, unit="group"):
        """Returns the update as it has arrived, or None."""
        update = ClientUpdate(
            **{"run": model.run, "update_id": "u", "client": "lab", "worker": "lab", "turn": 1},
            **{"base_version": 0, "sends": "delta", "tensors": WEIGHTS, "privacy_unit": unit},
            **{"metrics": {"loss": 0.5}, "train_s": 3.0, "slot_s": 4.0},
            examples=self.gate.noisy_count(model.plan) or 100 + self.models,
        )
        self.gate.submit(Envelope.of(update))
        return next(iter(self.taken()), None)

    def train(self, run_id, plan, **more):
        return self.answer(self.publish(run_id, plan), **more)

    def report(self):
        return DisclosureReport(self.path, OtherFederations(self.site, self.name))
