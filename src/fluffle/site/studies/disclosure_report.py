"""Sums up a site's audit log: what has left for each study, for a data protection officer.

If the site has begun a new audit log, the report still counts the earlier updates, their runs and
their epsilon. But it lists only the new log's other messages.
"""

import json
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fluffle.base.errors import UserError, printable
from fluffle.base.sizes import human_bytes
from fluffle.schemas import ClientFailed, ClientUpdate, Evaluation, Event
from fluffle.schemas.study.assessment import Assessment
from fluffle.schemas.study.proposals import ReleasedError, StudyStatuses
from fluffle.schemas.study.requests import PATIENTS, Answer
from fluffle.schemas.study.statistics import Statistics
from fluffle.schemas.wire.auc_bins import AUC_BINS
from fluffle.site import audit_log
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.studies.account_file import COUNT, is_update
from fluffle.site.studies.approved_usage import Usage
from fluffle.site.studies.logged_runs import LoggedRuns
from fluffle.site.studies.other_federations import OtherFederations
from fluffle.site.studies.patient_account import CHARGE, PatientAccount
from fluffle.site.studies.privacy_text import patient_account_lines, site_budget_lines
from fluffle.site.studies.protection_text import protection_lines
from fluffle.site.studies.review import Review, escape_unprintable
from fluffle.site.studies.store import Decision, StoredStudy
from fluffle.worker.files.reading_summary import format_count, format_names
from fluffle.worker.tasks.task_hash_check import SHORT

_KINDS = {
    ClientUpdate.type: "updates of the model",
    Evaluation.type: "metrics of held-out examples",
    Statistics.kind: "statistics",
    PATIENTS: "tables of all patients, without noise",
    Assessment.kind: "assessments of chosen models",
    ClientFailed.type: "reports of a failure or a refusal",
    ReleasedError.kind: "released texts of errors",
}
#: The sheet lists only so many assessments or runs, so that it stays one page.
_LISTED = 6


@dataclass
class SentMessages:
    """The messages of one kind."""

    count: int = 0
    size: int = 0
    first_at: float = 0.0
    last_at: float = 0.0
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
        period = " to ".join(dict.fromkeys(map(_time, (self.first_at, self.last_at))))
        contents = f", with {format_names([*self.contents], 20)}" if self.contents else ""
        if self.columns:
            contents += f", and summaries of {format_names([*self.columns], 20)}"
        return f"{self.count:,} ({human_bytes(self.size)}, {period}){contents}"


@dataclass
class StudyDisclosures:
    """What the log says about one study."""

    sent: defaultdict[str, SentMessages] = field(default_factory=lambda: defaultdict(SentMessages))
    withheld: int = 0
    #: The number of updates that the site's account has, but this log has not.
    elsewhere: int = 0
    rho: float = 0.0
    account: PatientAccount = field(default_factory=PatientAccount)
    runs: LoggedRuns = field(default_factory=LoggedRuns)
    #: The places of the data that runs have read, and the commands that have started the code.
    data: dict[str, None] = field(default_factory=dict)
    launchers: dict[str, None] = field(default_factory=dict)
    assessments: list[Assessment] = field(default_factory=list)
    #: For the id of each error that has left: when, who has released it, and its text.
    released: dict[str, str] = field(default_factory=dict)
    #: How often each other text has left.
    texts: Counter[str] = field(default_factory=Counter)
    decisions: list[Decision] = field(default_factory=list)
    #: How often the code has started with the sandbox (True) and without it.
    starts: Counter[bool] = field(default_factory=Counter)

    def add_sent(self, entry: Mapping[str, Any]) -> None:
        """Count a line ``sending``."""
        content = entry.get("content", {})
        is_refusal = content.get("refusal") or content.get("findings", {}).get("why_no_metrics")
        kind = ClientFailed.type if is_refusal else entry["type"]
        self.sent[kind].add(entry)
        self.rho += entry.get("rho", 0.0)
        self.account.add(entry)
        if kind == Assessment.kind and not entry.get("repeats"):
            self.assessments.append(Assessment.model_validate_json(json.dumps(content)))
        elif kind == ReleasedError.kind:
            who = f"{_time(entry['at'])}, released by {entry['by']}"
            self.released[entry["error"]] = f"{who}: {content['text']}"


class DisclosureReport:
    """Reads one audit log. A damaged log is read as far as possible."""

    def __init__(self, log: Path, others: OtherFederations | None = None) -> None:
        self.usage = Usage()
        self.account = PatientAccount(others)
        #: By the study's hash. "": the site's own task, and lines that name no study.
        self.studies: defaultdict[str, StudyDisclosures] = defaultdict(StudyDisclosures)
        self.damage = ""
        self.verdict = "there is none yet"
        self._study_of_run: dict[str, str] = {}
        for line in others.all_entries() if others else ():
            study = self.studies[line.get("study", "")]
            study.elsewhere += is_update(line)
            study.rho += line.get("rho") or 0.0
            study.account.add(line)
            study.runs.add(line)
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

    def _add(self, entry: Mapping[str, Any]) -> None:
        if entry.get("type") == Answer.kind:
            entry = _by_subject(entry)
        what = entry["what"]
        run_id = entry.get("run_id", "")
        if what == "run" or (what == "event" and "study" in entry):
            self._study_of_run[run_id] = entry.get("study", "")
        study = self.studies[entry.get("study") or self._study_of_run.get(run_id, "")]
        study.runs.add(entry)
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
        elif what == "withheld" and (entry.get("type") in _KINDS or _is_refusing_event(entry)):
            study.withheld += 1
        elif what == "event" and _is_refusing_event(entry):
            study.sent[ClientFailed.type].add(entry)
        elif what == "sending" and entry.get("type") in _KINDS:
            study.add_sent(entry)
            self.usage.add(entry)
            self.account.add(entry)

    def _add_texts(self, entry: Mapping[str, Any], study: StudyDisclosures) -> None:
        content = entry.get("content", {})
        if entry.get("type") == StudyStatuses.kind:
            for sha256, status in content.get("studies", {}).items():
                self.studies[sha256].texts.update(audit_log.texts_in(status))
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


def disclosure_report(
    kept: StoredStudy,
    others: Sequence[StoredStudy],
    site: str,
    stored: Sequence[Decision],
    policy: SitePolicy,
    disclosures: DisclosureReport,
) -> Review:
    """Returns one page about a study.

    others: its other versions. stored: the decisions, of which the log may lack some.
    """
    study = kept.study
    own = disclosures.studies[kept.sha256]
    by_time = {one.decided_at: one for one in [*stored, *own.decisions] if one.study == kept.sha256}
    facts = {
        "study": f"{study.name}: {printable(study.purpose, 300)}",
        "hash": kept.sha256,
        "site": site,
        "state": f"{kept.shown_state}, as of {_time(time.time())} {time.strftime('%Z')}",
        "audit log": disclosures.verdict,
    }
    if lacks := " ".join(_lacks(own, disclosures.studies[""])):
        facts["other logs"] = lacks
    decisions = [
        line
        for _, one in sorted(by_time.items())
        for line in _decision(one, disclosures.usage, is_logged=one in own.decisions)
    ]
    trains = not kept.only_validates or own.sent[ClientUpdate.type].count or own.elsewhere
    parts = {
        "decisions": decisions or ["none"],
        "what was read at the site": [*_read(kept, own), *_runs(own.runs, others, disclosures)],
        "what has left the site": [*_sent_lines(own, disclosures.studies[""])],
        "isolation of the code": [
            _isolation(own.starts),
            *(f"The launcher, which can run it on another machine: {one}" for one in own.launchers),
        ],
        "protection of updates": [*protection_lines(study)]
        if trains
        else ["The site only validates, and sends no updates."],
        "privacy budget": _budgets(own, disclosures, policy),
    }
    return Review(
        {name: escape_unprintable(text) for name, text in facts.items()},
        {heading: [*map(escape_unprintable, lines)] for heading, lines in parts.items()},
        {},
    )


def _lacks(own: StudyDisclosures, without_study: StudyDisclosures) -> Iterator[str]:
    if own.elsewhere:
        yield (
            f"Earlier or other audit logs have {format_count(own.elsewhere, 'more update')} of "
            "this study. Its epsilon and its runs include them, but all else here is only from the "
            "present log."
        )
    if without_study.elsewhere:
        yield (
            f"The account has {format_count(without_study.elsewhere, 'update')} from earlier or "
            "other logs without the name of a study. The site's epsilon includes them, but this "
            "study's epsilon and updates may be too low."
        )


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


def _read(kept: StoredStudy, own: StudyDisclosures) -> Iterator[str]:
    if own.runs.joined or own.starts.total() or own.sent[Statistics.kind].count:
        yield f"data: {format_names([*own.data], 5) or 'those of the approval'}"
        if columns := kept.study.columns:
            yield f"columns: {format_names([column.name for column in columns], 30)}"
    else:
        yield "The running site has read nothing for this version of the study."


def _runs(
    own: LoggedRuns, others: Sequence[StoredStudy], disclosures: DisclosureReport
) -> Iterator[str]:
    listed = {
        "runs": [*own.joined],
        "runs that the site has refused, or could not join": own.declined,
    }
    for other in others:
        runs = disclosures.studies[other.sha256].runs.joined
        listed[f"runs of the version {other.sha256[:SHORT]}, which has its own report"] = [*runs]
    for name, ids in listed.items():
        if len(ids) > _LISTED:
            yield f"{name}: {len(ids):,}, from {ids[0]} to {ids[-1]}"
        elif ids:
            yield f"{name}: {', '.join(ids)}"
    if not any(listed.values()):
        yield "The audit log has no run of this study in which the site has taken part."


def _decision(decision: Decision, usage: Usage, is_logged: bool) -> Iterator[str]:
    reason = f": {decision.reason}" if decision.reason else ""
    pending = "" if is_logged else " (not yet in the audit log)"
    yield f"{_time(decision.decided_at)}: {decision.state} by {decision.by}{reason}{pending}"
    if decision.state != "approved":
        return
    mapped = ", with a mapping that the audit log has" if decision.mapping else ""
    yield f"  data: {decision.data}{mapped}"
    yield f"  sandbox: {'required' if decision.sandbox else 'not required'}"
    if decision.validates:
        yield "  validation: a model that the site has not trained is measured on all its patients"
    if decision.trainings is None:
        yield "  used: the approval has no limit of trainings"
    else:
        yield (
            f"  used: {usage.of(decision, 'trainings')} of {decision.trainings} trainings, "
            f"{usage.of(decision, 'evaluations')} of {decision.evaluations} evaluations"
        )


def _assessments(sent: Sequence[Assessment]) -> Iterator[str]:
    if earlier := sent[:-_LISTED]:
        yield f"{len(earlier):,} earlier ones, which the audit log has"
    for one in sent[-_LISTED:]:
        count = f"{one.findings.examples:,}"
        which = f"all {count}" if one.findings.is_whole else f"{count} held-out"
        yield f"version {one.version} of {one.run_id}, on {which} examples"


def _sent_lines(own: StudyDisclosures, without_study: StudyDisclosures) -> Iterator[str]:
    listed = {
        ClientUpdate.type: [f"and {own.elsewhere:,} in other logs"] if own.elsewhere else [],
        Assessment.kind: [*_assessments(own.assessments)],
        ReleasedError.kind: [*own.released.values()],
    }
    for kind, name in _KINDS.items():
        yield f"{name}: {own.sent[kind]}"
        yield from (f"  {line}" for line in listed.get(kind, ()))
    yield f"other texts, word for word:{'' if own.texts else ' none'}"
    yield from _quoted(own.texts)
    yield f"held back by the policy: {own.withheld or 'none'}"
    others = [f"{_KINDS[kind]}: {sent.count:,}" for kind, sent in without_study.sent.items()]
    if without_study.withheld:
        others.append(f"held back by the policy: {without_study.withheld:,}")
    if others:
        yield f"Messages whose lines name no study, such as refusals: {'; '.join(others)}."
    if without_study.texts:
        yield "Texts whose lines name no study:"
        yield from _quoted(without_study.texts)
    yield (
        "The organiser also learns the site's decisions, and when it is at work. Without "
        "a privacy budget, it also learns for how long this work has shown no progress."
    )


def _quoted(texts: Counter[str]) -> Iterator[str]:
    """Single words, such as a table's categories, share a line."""
    words = []
    for text, count in texts.items():
        quoted = f'"{text}"' if count == 1 else f'"{text}" ({count:,} times)'
        if text.isalnum():
            words.append(quoted)
        else:
            yield f"  {quoted}"
    if words:
        yield f"  {', '.join(words)}"


def _isolation(starts: Counter[bool]) -> str:
    if not starts.total():
        return "The running site has not started the code."
    if not starts[False]:
        return "The code has always run in the sandbox, without network."
    return (
        f"The code ran WITHOUT the sandbox in {starts[False]:,} of {starts.total():,} starts. The "
        "audit log cannot show what it has read or sent by itself."
    )


def _budgets(own: StudyDisclosures, of_site: DisclosureReport, policy: SitePolicy) -> list[str]:
    others = [
        f"{_KINDS[kind]} ({sent.count:,})"
        for kind, sent in own.sent.items()
        if sent.count and kind != ClientUpdate.type
    ]
    lines = [*site_budget_lines(policy, of_site.rho, own.rho)]
    try:
        lines += patient_account_lines(policy, of_site.account, own.account, others)
    except UserError as error:
        lines.append(f"The epsilon of DP-SGD is not known: {error}")
    return lines or ["none: the site's policy has no [privacy] and no [dp_sgd]"]


def _time(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(at))
