"""A site's gate on an embedded broker, and letterboxes for it."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import (
    ClientFailed,
    ClientUpdate,
    Experiment,
    GlobalModel,
    Message,
    Plan,
    RunStamp,
    Tensors,
)
from fluffle.schemas.secure_masks import public_key
from fluffle.schemas.study.letters import Letter
from fluffle.site import audit_log
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.gate import Gate
from fluffle.site.policy.rules import SitePolicy

RUN = RunStamp(run_id="run", run_started=1, epoch=1)
NOON = 1_800_000_000.0
HELPER = bytes([7] * 32)


def plan(*steps: dict[str, Any], secure: dict[str, Any] | None = None) -> Plan:
    experiment = Experiment.model_validate(
        {
            "task": {"name": "site.py:Site", "clients": 0},
            "participation": {"residents": ["lab", "lab-2", "lab-3"], "identity": "none"},
            "evaluation": {"every_updates": 0},
            **({"update": list(steps)} if steps else {}),
            **({} if secure is None else {"admission": {"norm_factor": 0}}),
            **({} if secure is None else {"secure_aggregation": secure}),
        }
    )
    return Plan.of(experiment, "delta", helper_key=public_key(HELPER))


class Site:
    """A gate on an embedded broker, whose clock stands until it is moved."""

    def __init__(self, folder: Path, policy: dict[str, Any] | None = None) -> None:
        self.now = NOON
        self.broker = EmbeddedBroker()
        self.leader = self.broker.aggregator()
        self.leader.lead(1.0)
        self.leader.consume(10_000)
        self.policy = SitePolicy.model_validate(policy or {})
        self.path = folder / "audit.jsonl"
        self.start()

    def start(self) -> None:
        self.log = AuditLog(self.path)
        port = self.broker.worker("lab", 0)
        self.gate = Gate(port, self.policy, self.log, clock=lambda: self.now)

    def model(self, attempt: int = 0, by: Plan | None = None) -> None:
        tensors = {"trainable/0": np.zeros(4, np.float32)}
        about = {"version": 0, "attempt": attempt, "plan": by or plan()}
        model = GlobalModel(run=RUN, tensors=tensors, **about)
        self.leader.publish_model(Envelope.of(model))
        assert self.gate.wait_model(None, 1.0) is not None

    def send(self, version: int = 0, **tensors: Any) -> str:
        """Submit an update; why it was withheld."""
        named: Tensors = {
            name.replace("__", "/"): np.asarray(value, np.float32)
            for name, value in (tensors or {"trainable__0": [0.5, 0, 0, 0]}).items()
        }
        metrics = {"loss": 0.5, "accuracy": 1.0}
        update = ClientUpdate(
            run=RUN,
            update_id=f"run:lab:{version}:0",
            **{"client": "lab", "turn": 1, "base_version": version, "worker": "lab"},
            **{"sends": "delta", "examples": 10, "tensors": named, "metrics": metrics},
        )
        self.gate.submit(Envelope.of(update))
        return self.last("withheld").get("why", "")

    def last(self, what: str) -> dict[str, Any]:
        (entry,) = [*audit_log.read(self.path)][-1:]
        return entry if entry["what"] == what else {}

    def fail(self) -> str:
        """Say that a training failed; why that was withheld."""
        about = {"client": "lab", "turn": 1, "base_version": 0, "worker": "lab"}
        failed = ClientFailed(run=RUN, update_id="run:lab:v0.0", reason="ValueError", **about)
        self.gate.submit(Envelope.of(failed))
        return self.last("withheld").get("why", "")

    def taken(self) -> list[Message]:
        """What has arrived."""
        found = []
        while (delivery := self.leader.receive(0.0)) is not None:
            found.append(delivery.envelope.message())
        return found

    def arrived(self) -> int:
        return len(self.taken())


class Outbox(list[Envelope]):
    """A letterbox that receives nothing."""

    def send(self, envelope: Envelope, is_allowed: Callable[[], bool]) -> None:
        self.append(envelope)

    def receive(self) -> None:
        return None


class Inbox(Outbox):
    """A letterbox in which these letters wait."""

    def __init__(self, *letters: Letter) -> None:
        self.waiting = [Envelope(one.body(), one.kind, one.headers()) for one in letters]

    def receive(self) -> Envelope | None:
        return self.waiting.pop(0) if self.waiting else None
