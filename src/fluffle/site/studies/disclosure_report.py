"""Sums up a site's audit log: what has left for each study, over all its versions.

If the site has begun a new audit log, the report still counts the earlier updates, their runs and
their epsilon. But it lists only the new log's other messages.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from fluffle.base.errors import UserError
from fluffle.base.sizes import human_bytes
from fluffle.schemas import ClientFailed, ClientUpdate, Evaluation, Event
from fluffle.schemas.study.assessment import Assessment
from fluffle.schemas.study.proposals import ReleasedError, StudyStatuses
from fluffle.schemas.study.requests import PATIENTS, Answer
from fluffle.schemas.study.statistics import Statistics
from fluffle.schemas.wire.auc_bins import AUC_BINS
from fluffle.site import audit_log
from fluffle.site.studies.account_file import COUNT, is_update
from fluffle.site.studies.approved_usage import Usage
from fluffle.site.studies.logged_runs import LoggedRuns
from fluffle.site.studies.other_federations import OtherFederations
from fluffle.site.studies.patient_account import CHARGE, PatientAccount
from fluffle.site.studies.store import Decision, minute_of
from fluffle.worker.files.reading_summary import format_names

KINDS = {
    ClientUpdate.type: "updates of the model",
    Evaluation.type: "metrics of held-out examples",
    Statistics.kind: "statistics",
    PATIENTS: "tables of all patients, without noise",
    Assessment.kind: "assessments of chosen models",
    ClientFailed.type: "reports of a failure or a refusal",
    ReleasedError.kind: "released texts of errors",
}


@dataclass
class SentMessages:
    """The messages of one kind."""

    count: int = 0
    size: int = 0
    first_at: float = 0.0
    last_at: float = 0.0
    #: How many of them the site has stopped trying to send.
    recalled: int = 0
    #: The names of all that was in them.
    contents: dict[str, None] = field(default_factory=dict)
    #: The columns that statistics or tables of patients have summed up.
    columns: dict[str, None] = field(default_factory=dict)

    def add(self, entry: Mapping[str, Any]) -> None:
        """Count a line ``sending``."""
        self.count += 1
        self.size += entry["bytes"]
        self.first_at = self.first_at or float(entry["at"])
        self.last_at = float(entry["at"])
        self.contents |= dict.fromkeys(_contents(entry))
        columns = entry.get("content", {}).get("columns", ())
        self.columns |= {one["name"]: None for one in columns if one.get("count") or one["mean"]}
        summaries = entry.get("content", {}).get("summaries", {})
        self.columns |= {name: None for name, one in summaries.items() if one["cells"]}

    def __str__(self) -> str:
        if not self.count:
            return "none"
        period = " to ".join(dict.fromkeys(map(minute_of, (self.first_at, self.last_at))))
        contents = f", with {format_names([*self.contents], 20)}" if self.contents else ""
        if self.columns:
            contents += f", and summaries of {format_names([*self.columns], 20)}"
        if self.recalled:
            contents += (
                f". The site has recalled {self.recalled:,} before the broker confirmed the "
                "receipt. Such a message may not have arrived, but counts as sent."
            )
        return f"{self.count:,} ({human_bytes(self.size)}, {period}){contents}"


@dataclass
class VersionDisclosures:
    """What the log says about one version of a study."""

    runs: LoggedRuns = field(default_factory=LoggedRuns)
    assessments: list[Assessment] = field(default_factory=list)
    #: Whether its code has started, or a message of it has told something about the data.
    has_read: bool = False


@dataclass
class StudyDisclosures:
    """What the log says about all versions of one study."""

    #: By the version's hash.
    versions: defaultdict[str, VersionDisclosures] = field(
        default_factory=lambda: defaultdict(VersionDisclosures)
    )
    sent: defaultdict[str, SentMessages] = field(default_factory=lambda: defaultdict(SentMessages))
    withheld: int = 0
    #: The number of updates that the site's account has, but this log has not.
    elsewhere: int = 0
    rho: float = 0.0
    account: PatientAccount = field(default_factory=PatientAccount)
    #: The places of the data that runs have read, and the commands that have started the code.
    data: dict[str, None] = field(default_factory=dict)
    launchers: dict[str, None] = field(default_factory=dict)
    #: For the id of each error that has left: when, who has released it, and its text.
    released: dict[str, str] = field(default_factory=dict)
    #: How often each other text has left.
    texts: Counter[str] = field(default_factory=Counter)
    decisions: list[Decision] = field(default_factory=list)
    #: How often the code has started with the sandbox (True) and without it.
    starts: Counter[bool] = field(default_factory=Counter)

    def add_sent(self, entry: Mapping[str, Any], version: VersionDisclosures) -> SentMessages:
        """Count a line ``sending``. Returns the messages of its kind."""
        content = entry.get("content", {})
        is_refusal = content.get("refusal") or content.get("findings", {}).get("why_no_metrics")
        kind = ClientFailed.type if is_refusal else entry["type"]
        self.sent[kind].add(entry)
        self.rho += entry.get("rho", 0.0)
        self.account.add(entry)
        version.has_read |= kind not in (ClientFailed.type, ReleasedError.kind)
        if kind == Assessment.kind and not entry.get("repeats"):
            version.assessments.append(Assessment.model_validate_json(json.dumps(content)))
        elif kind == ReleasedError.kind:
            who = f"{minute_of(entry['at'])}, released by {entry['by']}"
            self.released[entry["error"]] = f"{who}: {content['text']}"
        return self.sent[kind]


class DisclosureReport:
    """Reads one audit log. A damaged log is read as far as possible."""

    def __init__(
        self,
        log: Path,
        others: OtherFederations | None = None,
        name_of: Callable[[str], str] = lambda _: "",
    ) -> None:
        """name_of: returns the name of the study with a hash, or ""."""
        self._name_of = cache(name_of)
        self._logged_names: dict[str, str] = {}
        self.usage = Usage()
        self.account = PatientAccount(others)
        #: By the study's name, or by a hash whose name is not known.
        self._studies: defaultdict[str, StudyDisclosures] = defaultdict(StudyDisclosures)
        self.damage = ""
        self.verdict = "there is none yet"
        self._study_of_run: dict[str, str] = {}
        self._unconfirmed: dict[str, SentMessages] = {}
        for line in others.all_entries() if others else ():
            sha256 = line.get("study", "")
            study = self.of_study(sha256)
            study.elsewhere += is_update(line)
            study.rho += line.get("rho") or 0.0
            study.account.add(line)
            study.versions[sha256].runs.add(line)
        if not audit_log.has_begun(log):
            return
        try:
            count, head = audit_log.verify(log)
            self.verdict = f"intact, with {count:,} lines. The last hash is {head}"
        except UserError as error:
            self.damage = str(error)
            self.verdict = f"NOT INTACT, so the numbers may be wrong: {error}"
        with suppress(*([Exception] if self.damage else [])):  # a changed line may have any form
            for entry in audit_log.read(log):
                self._add(entry)

    @property
    def rho(self) -> float:
        """What all updates have cost under the policy's ``[privacy]``."""
        return self.account.rho

    def of_version(self, sha256: str) -> VersionDisclosures:
        """Returns what is known about the version with this hash."""
        return self.of_study(sha256).versions[sha256]

    def of_study(self, sha256: str) -> StudyDisclosures:
        """Returns what is known about all versions of the study that has a version with this hash.

        "": the site's own task, and lines that name no study.
        """
        # The log still has the name of a version whose folder is deleted.
        name = sha256 and (self._name_of(sha256) or self._logged_names.get(sha256))
        return self._studies[name or sha256]

    def _add(self, entry: Mapping[str, Any]) -> None:
        if entry.get("type") == Answer.kind:
            entry = _by_subject(entry)
        what = entry["what"]
        run_id = entry.get("run_id", "")
        if what == "run" or (what == "event" and "study" in entry):
            self._study_of_run[run_id] = entry.get("study", "")
        sha256 = entry.get("study") or self._study_of_run.get(run_id, "")
        if what == "proposal" and "name" in entry:
            self._logged_names[sha256] = str(entry["name"])
        study = self.of_study(sha256)
        version = study.versions[sha256]
        version.runs.add(entry)
        version.has_read |= what == "process"
        if what in ("sending", "event"):
            self._add_texts(entry, study)
        if what == "run":
            if "data" in entry:
                study.data[str(entry["data"])] = None
            study.starts[False] += "sandbox" not in entry  # up to 0.5.0, no process has a line
        elif what == "process":
            study.starts[entry["sandbox"]] += 1
            if "launcher" in entry:
                study.launchers[str(entry["launcher"])] = None
        elif what == COUNT:
            study.account.add(entry)
            self.account.add(entry)
        elif what == "decision":
            fields = {key: entry[key] for key in Decision.model_fields if key in entry}
            study.decisions.append(Decision.model_validate(fields, strict=False))
        elif what == "withheld" and (entry.get("type") in KINDS or _is_refusing_event(entry)):
            study.withheld += 1
        elif what == "event" and _is_refusing_event(entry):
            study.sent[ClientFailed.type].add(entry)
        elif what == "sending" and entry.get("type") in KINDS:
            self._unconfirmed[entry.get("message_id", "")] = study.add_sent(entry, version)
            self.usage.add(entry)
            self.account.add(entry)
        elif what in ("confirmed", "recalled") and entry.get("message_id") in self._unconfirmed:
            self._unconfirmed.pop(entry["message_id"]).recalled += what == "recalled"

    def _add_texts(self, entry: Mapping[str, Any], study: StudyDisclosures) -> None:
        content = entry.get("content", {})
        if entry.get("type") == StudyStatuses.kind:
            for sha256, status in content.get("studies", {}).items():
                self.of_study(sha256).texts.update(audit_log.texts_in(status))
            content = {"closed": content.get("closed")}
        if entry.get("type") != ReleasedError.kind:
            study.texts.update(dict.fromkeys([*audit_log.texts_in(content), *_words(content)], 1))


def _words(statistics: Mapping[str, Any]) -> Iterator[str]:
    """Yields the names of classes and categories, which may come from the data."""
    yield from statistics.get("classes", ())
    for column in statistics.get("columns", ()):
        yield from (column.get("encoded") or {}).get("categories", ())


def _is_refusing_event(entry: Mapping[str, Any]) -> bool:
    return entry.get("type") == Event.type and "content" in entry


def _by_subject(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the line of an answer as if its subject had a letter of its own, as up to 0.6.0."""
    answer = entry.get("content", {})
    content = answer.get("content", {})
    if answer.get("refusal"):
        content = {"refusal": answer["refusal"]}
    elif content and entry["subject"] == Assessment.kind:
        about = {"run_id": entry["run_id"], "version": entry["version"], "request": 0}
        content = about | {"findings": content}
    return {**entry, "type": entry["subject"], "content": content}


def _contents(entry: Mapping[str, Any]) -> Iterator[str]:
    content = entry.get("content", {})
    content = content.get("findings", content)
    if entry.get("control_variate"):
        yield "a control variate"
    if content.get("examples"):
        yield "a noisy count" if CHARGE in entry else "the number of examples"
    yield from content.get("metrics", ())
    if AUC_BINS in entry or content.get("bins"):
        yield "bins of scores"
    if content.get("classes"):
        yield "the counts of classes"
    if content.get("errors"):
        yield "standard errors"
    yield from (f"sums for {name}" for name in content.get("ratios", ()))
    for count in ("patients", "rows", "outcomes"):
        if content.get(count) is not None:
            yield f"the number of {count}"
