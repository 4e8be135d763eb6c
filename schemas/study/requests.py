"""The letters with which the organiser asks sites for figures, and with which they reply.

    Request ──> Progress: queued ──> Progress: at work ──> Answer: the figures, or a refusal

The letters are the same for every subject. Only the subject's own code reads an answer's content.

A request's id is a hash of its content. Weights that a site is to measure travel in a stream that
no run uses, so the coordinator knows neither requests nor validators.
"""

import hashlib
import json
import re
from collections.abc import Mapping
from typing import ClassVar, Literal, Self

from pydantic import ConfigDict, Field, FiniteFloat, JsonValue

from fluffle.schemas.plan import Plan
from fluffle.schemas.study.letters import Letter
from fluffle.schemas.study.patient_table import NEEDS_APPROVAL
from fluffle.schemas.study.proposals import Refusal, Sha256
from fluffle.schemas.wire.field_types import Count, Name, Text
from fluffle.schemas.wire.protocol import PROTOCOL, UNNUMBERED
from fluffle.schemas.wire.refusal_codes import RefusalCode
from fluffle.schemas.wire.task_headers import RunTask

STATISTICS = "statistics"
ASSESSMENT = "assessment"
PATIENTS = "patient-table"
#: A site repeats its ``Progress`` after so many seconds.
PROGRESS_EVERY_S = 15.0
#: Stored answers may have this refusal.
NEEDS_UPGRADE = "the site needs Fluffle 0.7.0 or newer for this"
#: Two refusals to validate a model.
HAS_TRAINED = "the site has trained in this run"
NOT_WHOLE = (
    "the site has not approved a measurement of all its examples. To allow it, the site approves "
    "the study with --trainings 0"
)


def is_on_purpose(refusal: str) -> bool:
    """Returns whether a site's policy or its people have decided against an answer.

    refusal: a result of ``with_code``.
    """
    for code in RefusalCode:
        if refusal.endswith(f" [{code}]"):
            return code.is_on_purpose
    of_policy = re.search(r"\bthe (site's )?policy\b", refusal) is not None
    is_known = refusal in (HAS_TRAINED, NOT_WHOLE, NEEDS_APPROVAL)
    return of_policy or is_known or Refusal.of(refusal) is not Refusal.OTHER


def with_code(refusal: str, code: RefusalCode | None) -> str:
    """Returns a refusal as the organiser stores and shows it. Its files have only a text, so this
    ends with the code wherever the wording alone would be misread.
    """
    if code is None or code.is_on_purpose == is_on_purpose(refusal):
        return refusal
    return f"{refusal} [{code}]"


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

    #: It travels at the end of the subject. A site up to 0.9.0 reads no header of the protocol, but
    #: refuses a subject that it does not know, and says that it needs a newer release.
    protocol: int = Field(PROTOCOL, exclude=True)

    sites: list[Name] = Field(default_factory=list)
    #: In seconds since 1970. It tells the repetitions of a request apart.
    sent_at: FiniteFloat = 0.0
    #: Where the broker has the message with the weights (``fluffle.broker.parts``).
    parts: dict[str, int | str] = Field(default_factory=dict)

    @property
    def id(self) -> str:
        """The same for all requests that ask the same, whomever and whenever they ask."""
        content = self.model_dump(exclude={"sites", "sent_at", "parts"}, exclude_defaults=True)
        content["subject"] = self._sent_subject()
        return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()

    def plan_with_task(self) -> Plan:
        """Returns the plan as a site would receive it in a run."""
        return self.plan.in_run(RunTask.of(self.run_id, self.task))

    def _json(self) -> str:
        # pydantic would write a plan's infinity as null.
        return json.dumps(self.model_dump() | {"subject": self._sent_subject()})

    def _sent_subject(self) -> str:
        return self.subject if self.protocol == UNNUMBERED else f"{self.subject}:{self.protocol}"

    def _with_headers(self, headers: Mapping[str, int | str]) -> Self:
        sent = re.fullmatch(r"(.+):([2-9]|[1-9]\d{1,8})", self.subject)
        subject, protocol = (sent[1], int(sent[2])) if sent else (self.subject, UNNUMBERED)
        return self.model_copy(update={"subject": subject, "protocol": protocol})


class Reply(Letter):
    """The base class of a site's letters about a request."""

    request_id: Sha256
    #: The request's ``sent_at``.
    asked_at: float = Field(ge=0, le=1e11)


class Progress(Reply):
    """The site has the request, and will answer."""

    kind: ClassVar[str] = "progress"

    state: Literal["queued", "at work"]
    #: The ``PauseReport`` of the site's present work. A queued request waits for this work.
    still_s: Count = 0
    has_steps: bool = False


class Answer(Reply):
    """The figures, or the reason why there are none."""

    kind: ClassVar[str] = "answer"

    content: dict[str, JsonValue] = Field(default_factory=dict)
    refusal: Text = ""
    #: Whether the site could load the task, even if it refuses.
    has_task: bool = False
    #: What the refusal means. It travels in a header.
    code: RefusalCode | None = Field(None, strict=False)

    def headers(self) -> dict[str, int | str]:
        """See ``Letter``."""
        return self.code.headers() if self.code else {}

    def _json(self) -> str:
        return self.model_dump_json(exclude={"code"})

    def _with_headers(self, headers: Mapping[str, int | str]) -> Self:
        return self.model_copy(update={"code": RefusalCode.of(headers)})
