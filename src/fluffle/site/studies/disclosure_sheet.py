"""One sheet for a data protection officer: what has left for a study, in all its versions."""

import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from fluffle.base.errors import UserError, printable
from fluffle.schemas import ClientUpdate
from fluffle.schemas.study.assessment import Assessment
from fluffle.schemas.study.proposals import ReleasedError
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.studies.approved_usage import Usage
from fluffle.site.studies.disclosure_report import KINDS, DisclosureReport, StudyDisclosures
from fluffle.site.studies.logged_runs import LoggedRuns
from fluffle.site.studies.privacy_text import patient_account_lines, site_budget_lines
from fluffle.site.studies.protection_text import protection_lines
from fluffle.site.studies.review import Review, escape_unprintable
from fluffle.site.studies.store import Decision, StoredStudy, minute_of
from fluffle.worker.files.reading_summary import format_count, format_names
from fluffle.worker.tasks.task_hash_check import SHORT

#: The sheet lists only so many assessments or runs, so that it stays one page.
_LISTED = 6


def disclosure_sheet(
    versions: Sequence[StoredStudy],
    site: str,
    stored: Sequence[Decision],
    policy: SitePolicy,
    disclosures: DisclosureReport,
) -> Review:
    """Returns one page about a study.

    versions: all, the oldest first. stored: the decisions, of which the log may lack some.
    """
    own = disclosures.of_study(versions[0].sha256)
    # Nothing has left for a version that was only proposed, so it must not speak for the study.
    allowed = [
        one for one in versions if one.last_approval or own.versions[one.sha256].runs.joined
    ] or versions[-1:]
    study = allowed[-1].study
    facts = {
        "study": f"{study.name}: {printable(study.purpose, 300)}",
        "site": site,
        "as of": f"{minute_of(time.time())} {time.strftime('%Z')}",
        "audit log": disclosures.verdict,
    }
    if lacks := " ".join(_lacks(own, disclosures.of_study(""))):
        facts["other logs"] = lacks
    hashes = {one.sha256 for one in versions}
    decisions = [one for one in stored if one.study in hashes]
    parts = {
        "versions of the study": [*_versions(versions, own, study.purpose)],
        "decisions": [*_decisions(decisions, own, disclosures.usage, len(hashes) > 1)] or ["none"],
        "what was read at the site": [*_read(versions, own)],
        "what has left the site": [*_sent_lines(own, disclosures.of_study(""))],
        "isolation of the code": [
            _isolation(own.starts),
            *(f"The launcher, which can run it on another machine: {one}" for one in own.launchers),
        ],
        "protection of updates": [*_protection(allowed, own)],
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


def _versions(
    versions: Sequence[StoredStudy], own: StudyDisclosures, purpose: str
) -> Iterator[str]:
    for kept in versions:
        yield f"{kept.date}, {kept.shown_state}: {kept.sha256}"
        if kept.last_approval and kept.study.purpose != purpose:
            yield f"  purpose: {printable(kept.study.purpose, 300)}"
        yield from _runs(own.versions[kept.sha256].runs)
    for sha256 in sorted(own.versions.keys() - {one.sha256 for one in versions}):
        if runs := [*_runs(own.versions[sha256].runs)]:
            yield from (f"no longer in the site's folder: {sha256}", *runs)
    if not any(one.runs.joined for one in own.versions.values()):
        yield "The audit log has no run of this study in which the site has taken part."


def _runs(runs: LoggedRuns) -> Iterator[str]:
    listed = {
        "runs": [*runs.joined],
        "runs that the site has refused, or could not join": runs.declined,
    }
    for name, ids in listed.items():
        if len(ids) > _LISTED:
            yield f"  {name}: {len(ids):,}, from {ids[0]} to {ids[-1]}"
        elif ids:
            yield f"  {name}: {', '.join(ids)}"


def _read(versions: Sequence[StoredStudy], own: StudyDisclosures) -> Iterator[str]:
    read = {sha256 for sha256, one in own.versions.items() if one.has_read or one.runs.joined}
    if not read:
        yield "The running site has read nothing for this study."
        return
    yield f"data: {format_names([*own.data], 5) or 'those of the approval'}"
    columns = (column for one in versions if one.sha256 in read for column in one.study.columns)
    if names := [*dict.fromkeys(column.name for column in columns)]:
        yield f"columns: {format_names(names, 30)}"


def _protection(versions: Sequence[StoredStudy], own: StudyDisclosures) -> Iterator[str]:
    """Versions with the same protection share their lines."""
    hashes: defaultdict[tuple[str, ...], list[str]] = defaultdict(list)
    for kept in versions:
        runs = own.versions[kept.sha256].runs.joined.values()
        if not kept.only_validates or any(run.updates for run in runs):
            hashes[*protection_lines(kept.study)].append(kept.sha256[:SHORT])
    if not hashes:
        yield "The site only validates, and sends no updates."
    for lines, which in hashes.items():
        if len(hashes) == 1:
            yield from lines
        else:
            yield from (f"In {_named(which)}:", *(f"  {line}" for line in lines))


def _named(hashes: Sequence[str]) -> str:
    return f"the version{'s' if len(hashes) > 1 else ''} {', '.join(hashes)}"


def _decisions(
    stored: Sequence[Decision], own: StudyDisclosures, usage: Usage, has_versions: bool
) -> Iterator[str]:
    """A withdrawal is stored once for each version that it ends, but is one decision."""
    by_time: defaultdict[float, dict[str, Decision]] = defaultdict(dict)
    for one in (*stored, *own.decisions):
        by_time[one.decided_at][one.study[:SHORT]] = one
    mappings = []
    for at, copies in sorted(by_time.items()):
        decision = next(iter(copies.values()))
        which = f", {_named([*copies])}" if has_versions else ""
        reason = f": {decision.reason}" if decision.reason else ""
        pending = "" if decision in own.decisions else " (not yet in the audit log)"
        yield f"{minute_of(at)}{which}: {decision.state} by {decision.by}{reason}{pending}"
        if decision.state == "approved":
            mapped = ""
            if decision.mapping:
                if decision.mapping not in mappings:
                    mappings.append(decision.mapping)
                number = mappings.index(decision.mapping) + 1
                mapped = f", with mapping {number}, which the audit log has"
            yield f"  data: {decision.data}{mapped}"
            yield from _terms(decision, usage)


def _terms(decision: Decision, usage: Usage) -> Iterator[str]:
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
    assessments = [one for version in own.versions.values() for one in version.assessments]
    listed = {
        ClientUpdate.type: [f"and {own.elsewhere:,} in other logs"] if own.elsewhere else [],
        Assessment.kind: [*_assessments(assessments)],
        ReleasedError.kind: [*own.released.values()],
    }
    for kind, name in KINDS.items():
        yield f"{name}: {own.sent[kind]}"
        yield from (f"  {line}" for line in listed.get(kind, ()))
    yield f"other texts, word for word:{'' if own.texts else ' none'}"
    yield from _quoted(own.texts)
    yield f"held back by the policy: {own.withheld or 'none'}"
    others = [f"{KINDS[kind]}: {sent.count:,}" for kind, sent in without_study.sent.items()]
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
        f"{KINDS[kind]} ({sent.count:,})"
        for kind, sent in own.sent.items()
        if sent.count and kind != ClientUpdate.type
    ]
    lines = [*site_budget_lines(policy, of_site.rho, own.rho)]
    try:
        lines += patient_account_lines(policy, of_site.account, own.account, others)
    except UserError as error:
        lines.append(f"The epsilon of DP-SGD is not known: {error}")
    return lines or ["none: the site's policy has no [privacy] and no [dp_sgd]"]
