"""The letters with which the organiser asks sites for figures, and with which they reply.

    Request ──> Progress: queued ──> Progress: at work ──> Answer: the figures, or a refusal

The letters are the same for every subject. Only the subject's own code reads an answer's content.
"""

from __future__ import annotations

import hashlib
import json
import re
from typing import ClassVar, Literal

from pydantic import ConfigDict, Field, FiniteFloat, JsonValue

from fluffle.schemas.plan import Plan
from fluffle.schemas.study.letters import Letter
from fluffle.schemas.study.proposals import Refusal, Sha256
from fluffle.schemas.wire.field_types import Count, Name, Text
from fluffle.schemas.wire.task_headers import RunTask

STATISTICS = "statistics"
ASSESSMENT = "assessment"
PATIENTS = "patient-table"
#: A site repeats its ``Progress`` after so many seconds.
PROGRESS_EVERY_S = 15.0
#: How the id of a ``StatisticsRequest`` begins that is only for sites up to release 0.6.0.
FOR_EARLIER_SITES = "earlier:"
#: Two refusals to validate a model.
HAS_TRAINED = "the site has trained in this run"
NOT_WHOLE = (
    "the site has not approved a measurement of all its examples. To allow it, the site approves "
    "the study with --trainings 0"
)


def is_on_purpose(refusal: str) -> bool:
    """Returns whether a site's policy or its people have decided against an answer. Earlier sites
    and stored findings have only this text.
    """
    of_policy = re.search(r"\bthe (site's )?policy\b", refusal) is not None
    is_decided = refusal in (HAS_TRAINED, NOT_WHOLE) or Refusal.of(refusal) is not Refusal.OTHER
    return of_policy or is_decided


class Request(Letter):
    """Asks sites for the figures of one subject, on the data of a plan's task."""

    # Before 2.10, pydantic warns of every field whose name begins with "model_".
    model_config = ConfigDict(protected_namespaces=())
    kind: ClassVar[str] = "request"

    subject: Name
    #: The run that the request is about. Without one, this is the subject.
    run_id: Name
    plan: Plan
    #: The task's code, as in the headers of a run's models.
    task: dict[str, int | str]
    #: For a subject with weights: their version, and the hash of the message that has them.
    version: Count = 0
    model_sha256: str = Field("", max_length=64)

    sites: list[Name] = Field(default_factory=list)
    #: In seconds since 1970. It tells the repetitions of a request apart.
    sent_at: FiniteFloat = 0.0
    #: Where the broker has the message with the weights (``fluffle.broker.parts``).
    parts: dict[str, int | str] = Field(default_factory=dict)

    @property
    def id(self) -> str:
        """The same for all requests that ask the same, whomever and whenever they ask."""
        content = self.model_dump(exclude={"sites", "sent_at", "parts"}, exclude_defaults=True)
        return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()

    def plan_with_task(self) -> Plan:
        """Returns the plan as a site would receive it in a run."""
        return self.plan.in_run(RunTask.of(self.run_id, self.task))

    def _json(self) -> str:
        return json.dumps(self.model_dump())  # pydantic would write a plan's infinity as null


class Reply(Letter):
    """The base class of a site's letters about a request."""

    request_id: Sha256
    #: The request's ``sent_at``.
    asked_at: float = Field(ge=0, le=1e11)


class Progress(Reply):
    """The site has the request, and will answer."""

    kind: ClassVar[str] = "progress"

    state: Literal["queued", "at work"]
    #: The ``StallReport`` of the site's present work. A queued request waits for this work.
    still_s: Count = 0
    has_steps: bool = False


class Answer(Reply):
    """The figures, or the reason why there are none."""

    kind: ClassVar[str] = "answer"

    content: dict[str, JsonValue] = Field(default_factory=dict)
    refusal: Text = ""
    #: Whether the site could load the task, even if it refuses.
    has_task: bool = False
