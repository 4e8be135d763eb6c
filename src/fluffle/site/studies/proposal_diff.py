"""Shows a person how a proposal differs from the versions that the site has seen before."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from difflib import unified_diff
from itertools import takewhile

from fluffle.base.errors import UserError
from fluffle.schemas.study.allowed_variation import Variation, single_terms, term_or_default
from fluffle.schemas.study.proposals import COLUMNS_KEY, Study
from fluffle.schemas.tables.columns import Columns
from fluffle.schemas.wire.protection import is_protection, protects_as_approved
from fluffle.site.studies.protection_text import cases_of, is_weaker, may_send_variates
from fluffle.site.studies.review import PURPOSE, Review, column_cells, escape_unprintable
from fluffle.site.studies.scope_text import role_of
from fluffle.site.studies.store import Decision, StoredStudy

#: Comparing longer files can take minutes.
_MAX_LINES = 5000
CHANGES = "changes since the"
CHANGED_FILES = "changes in the files since the"
#: Fields of ``Study`` and ``StoredStudy`` that have their own comparison below, or are no part of a
#: proposal. All other fields are compared as plain values, so a new one cannot be forgotten.
_OWN_COMPARISON = {"study", "files", "settings", "promises", "varies", "asked", "asked_evaluations"}
_NOT_PROPOSED = {
    *("sha256", "received_at", "first_received_at", "is_retracted"),
    *("decision", "last_approval", "limits"),
}


def compared_versions(
    kept: StoredStudy, others: Sequence[StoredStudy], decisions: Sequence[Decision]
) -> list[StoredStudy]:
    """Returns the versions with which a person who may approve ``kept`` should compare it.

    One is the version last seen: the last that was approved or rejected, or else the one proposed
    before. The other is the one last approved, so that no change can hide in a rejected version.
    While it is approved, it comes first.

    others: the study's other versions. decisions: all. Both begin with the oldest.
    """
    if kept.approval or kept.is_retracted:
        return []
    by_hash = {one.sha256: one for one in others}
    # A withdrawal is about all versions, so it does not show which of them was read.
    read = [one for one in decisions if one.state != "withdrawn"]
    # A version about which the site has decided does not follow the later ones.
    before = takewhile(lambda one: one.study != kept.sha256, read)
    earlier = [one for one in before if one.study in by_hash]
    seen = [by_hash[one.study] for one in earlier] or [
        one for one in others if one.first_received_at < kept.first_received_at and not one.decision
    ]
    holding = {one.sha256 for one in others if one.approval}
    if approved := [by_hash[one.study] for one in read if one.study in holding]:
        found = [approved[-1], *seen[-1:]]
    else:
        withdrawn = [by_hash[one.study] for one in earlier if one.state == "approved"]
        found = [*seen[-1:], *withdrawn[-1:]]
    return [*{one.sha256: one for one in found}.values()]


def with_changes(review: Review, kept: StoredStudy, compared: Sequence[StoredStudy]) -> Review:
    """Returns the review with the changes since each of these versions. Changed lines come last."""
    first = {heading: lines for heading, lines in review.parts.items() if heading == PURPOSE}
    last = {}
    site = review.facts.get("site", "")
    for old in compared:
        since = f"{old.shown_state} {old}"
        first[f"{CHANGES} {since}"] = differences(old, kept, site) or ["none"]
        changes = _changes(old.study.files, kept.study.files)
        if lines := [escape_unprintable(line.removesuffix("\n")) for line in changes]:
            last[f"{CHANGED_FILES} {since}"] = lines
    return replace(review, parts=first | review.parts | last)


def differences(old: StoredStudy, new: StoredStudy, site: str) -> list[str]:
    """Returns a line for each difference. Weaker protection comes first."""
    terms = dict(_changed_terms(old.study, new.study))
    warnings = [
        f"{warning}: {terms.pop(key)}"
        for key in [*terms]
        if (warning := _warning(key, old.study, new.study))
    ]
    if may_send_variates(new.study) and not may_send_variates(old.study):
        warnings.append("LESS PROTECTION: SCAFFOLD's control variate leaves, without noise")
    before, after = _values(old, site), _values(new, site)
    files = {name for name, _ in old.study.files.items() ^ new.study.files.items()}
    lines = [
        *sorted(warnings),
        *_changed_columns(old.study, new.study),
        *(_line(name, before[name], now) for name, now in after.items() if now != before[name]),
        *_changed_amounts(old, new),
        *terms.values(),
        *([f"files: {', '.join(sorted(files))}"] if files else []),
    ]
    return [*map(escape_unprintable, lines)]


def changed_parts(old: StoredStudy, new: StoredStudy) -> list[str]:
    """Returns in a word each where two versions differ, so that a list can tell them apart."""
    parts = {
        "purpose": {"purpose"},
        "code": {"task", "files"},
        "settings": {"settings", "promises", "varies"},
    }
    return [
        name
        for name, keys in parts.items()
        if old.study.model_dump(include=keys) != new.study.model_dump(include=keys)
    ]


def _line(name: str, before: object, now: object) -> str:
    def text(value: object) -> str:
        if isinstance(value, tuple):
            value = ", ".join(map(str, value))
        return "not set" if value in (None, "") else str(value)

    return f"{name}: {text(now)} (before: {text(before)})"


def _values(kept: StoredStudy, site: str) -> dict[str, object]:
    fields = {"role": role_of(kept, site), **dict(kept.study), **vars(kept)}
    return {k: value for k, value in fields.items() if k not in _OWN_COMPARISON | _NOT_PROPOSED}


def _changed_amounts(old: StoredStudy, new: StoredStudy) -> Iterator[str]:
    allowed = old.last_approval.amounts if old.last_approval else old.asked_amounts
    amounts = new.asked_amounts, new.amounts(), old.asked_amounts, allowed
    for use, *numbers in zip(allowed._fields, *amounts, strict=True):
        asked, limit, was_asked, given = ("no limit" if n is None else f"{n:,}" for n in numbers)
        if len({*numbers}) > 1:
            before = given if given == was_asked else f"{was_asked} asked, {given} approved"
            now = asked if limit == asked else f"{asked} asked, but the site's limit stays {limit}"
            yield _line(use, before, now)


def _columns(study: Study) -> Columns:
    """Columns of a newer release are compared as text, so that the list of studies still works."""
    with suppress(UserError):
        return study.columns
    return ()


def _terms(study: Study) -> dict[str, str | Variation]:
    terms: dict[str, str | Variation] = {**single_terms(study.fixed_terms), **study.varies}
    if _columns(study):
        del terms[COLUMNS_KEY]
    return terms


def _changed_terms(old: Study, new: Study) -> Iterator[tuple[str, str]]:
    before, after = _terms(old), _terms(new)
    for key in sorted(before.keys() | after.keys()):
        if before.get(key) != after.get(key):
            default = ""
            with suppress(TypeError):  # a default that is computed has no text
                default = term_or_default({}, key)
            yield key, _line(key, before.get(key, default), after.get(key, default))


def _warning(key: str, old: Study, new: Study) -> str:
    """Returns "" unless the key allows a run whose protection the old study would refuse."""
    if not is_protection(key) or None in (approved := cases_of(old, key)):
        return ""
    refused = [
        one
        for one in cases_of(new, key)
        if not any(protects_as_approved(key, a, one) for a in approved)
    ]
    if any(is_weaker(key, one, other) for one in refused for other in approved):
        return "LESS PROTECTION"
    return "OTHER PROTECTION, which may be weaker" if refused else ""


def _changed_columns(old: Study, new: Study) -> Iterator[str]:
    before, after = ({one.name: one for one in _columns(study)} for study in (old, new))
    for name, column in after.items():
        if name not in before:
            yield f"new column {': '.join(filter(None, column_cells(column)))}"
            continue
        for key, now in column:
            if now != (earlier := getattr(before[name], key)):
                yield _line(f"column {name}, {key}", earlier, now)
    yield from (f"removed column {name}" for name in before if name not in after)
    if [name for name in before if name in after] != [name for name in after if name in before]:
        yield _line("order of the columns", tuple(before), tuple(after))


def _changes(old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[str]:
    for name in sorted(old.keys() | new.keys()):
        # With their ends, because another end can turn a comment into code.
        before, after = (files.get(name, "").splitlines(keepends=True) for files in (old, new))
        if name not in old or name not in new:
            yield f"{name}: {'new' if name in new else 'removed'}"
            yield from (*(f"-{line}" for line in before), *(f"+{line}" for line in after))
        elif before != after and max(len(before), len(after)) > _MAX_LINES:
            yield f"{name}: changed, and too long to compare"
        else:
            yield from unified_diff(before, after, name, name, n=1, lineterm="")
