"""Tells users which clients have counted too little or not at all, from a run's summary."""

from collections.abc import Container, Mapping, Sequence
from typing import Any

from fluffle.aggregator.ledger.facts.absent_clients import AT_THE_END, FAILED, NOT_CHOSEN
from fluffle.aggregator.ledger.facts.lost_states import LostStates
from fluffle.aggregator.ledger.facts.version_sizes import SmallVersions
from fluffle.aggregator.ledger.facts.weight_imbalance import Imbalance

#: A summary gives the reasons of so many failed clients, and the names of so many others.
_EXPLAINED_CLIENTS = 3
_NAMED_CLIENTS = 20
#: Shown instead of the stored reason, which reads as if the update had been rejected as late.
_UNUSED = "unused: the run ended before the update's buffer closed"
_UNCHANGED = "no update has changed a weight. The log of the trainings names the cause."
#: What had become of the missing clients, by a version's ``closed_by``.
_MISSING = {
    "deadline": "had dropped out or were late for the deadline",
    "failures": "had failed",
    "absences": "had left, dropped out or hung",
    "last trainings": "had reached dp_sgd.trainings",
}
_NAMED_RANGES = 20


def small_versions_in(found: Mapping[str, Any]) -> SmallVersions | None:
    """Returns the small versions that a run's summary or status names; None if there are none."""
    return SmallVersions(**found["small_versions"]) if found.get("small_versions") else None


def small_version_rows(found: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Returns the same as a row, or no row."""
    small = small_versions_in(found)
    return [("quorum", str(small))] if small else []


def with_names(summary: Mapping[str, Any], names: Mapping[str, str]) -> dict[str, Any]:
    """Returns a summary or a status for people. names: those of the clients, by their numbers."""

    def name_of(client: str) -> str:
        return names.get(client, client)

    def named(entry: Mapping[str, Any]) -> dict[str, Any]:
        return {**entry, "client": name_of(entry["client"])}

    absent = summary.get("absent_clients") or []
    return {
        **summary,
        "failed_clients": [*map(named, summary.get("failed_clients") or [])],
        "absent_clients": [{**one, "clients": [*map(name_of, one["clients"])]} for one in absent],
        "long_updates": {name_of(c): x for c, x in (summary.get("long_updates") or {}).items()},
        "imbalance": summary.get("imbalance") and named(summary["imbalance"]),
    }


def participation_rows(summary: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Returns the rows of the summary about clients that are missing or stand out."""
    absent = summary.get("absent_clients") or []
    always_failed = {name for one in absent if one["reason"] == FAILED for name in one["clients"]}
    imbalance = summary.get("imbalance")
    return [
        *small_version_rows(summary),
        *_incomplete_version_rows(summary.get("incomplete_versions") or {}),
        *failed_client_rows(summary.get("failed_clients") or [], always_failed),
        *_absent_client_rows([one for one in absent if one["reason"] != FAILED]),
        *([("weights", str(Imbalance(**imbalance)))] if imbalance else []),
        *_long_update_rows(summary.get("long_updates") or {}),
        *_lost_state_rows(summary.get("lost_states")),
        *([("not trained", _UNCHANGED)] if summary.get("unchanged") else []),
    ]


def participation_warnings(summary: Mapping[str, Any]) -> list[str]:
    """Returns the same as warnings. A run that samples from many clients is not meant to reach all
    of them, so these are left out. So are single incomplete versions, which simulated devices
    are meant to cause.
    """
    absent = summary.get("absent_clients") or []
    if any(one["reason"].startswith(NOT_CHOSEN) for one in absent):
        absent = [one for one in absent if not one["reason"].startswith((NOT_CHOSEN, *AT_THE_END))]
    warnings: list[str] = []
    unexpected = {**summary, "absent_clients": absent, "incomplete_versions": None}
    for label, line in participation_rows(unexpected):
        if label:
            warnings.append(f"{label}: {line}")
        else:
            warnings[-1] += f"; {line}"
    return warnings


def _incomplete_version_rows(found: Mapping[str, list[list[int]]]) -> list[tuple[str, str]]:
    lines = []
    for closed_by, ranges in found.items():
        named = ", ".join(f"{a}" if a == b else f"{a}–{b}" for a, b in ranges[:_NAMED_RANGES])
        if more := sum(last - first + 1 for first, last in ranges[_NAMED_RANGES:]):
            named += f" and {more:,} more"
        noun = "version" if named.isdecimal() else "versions"
        lines.append(f"{noun} {named} lacked clients that {_MISSING[closed_by]}")
    return [("" if at else "incomplete", line) for at, line in enumerate(lines)]


def _lost_state_rows(counts: Mapping[str, int] | None) -> list[tuple[str, str]]:
    lost = LostStates(**counts) if counts else None
    lines = [*filter(None, (lost.certain_text(), lost.possible_text()))] if lost else []
    return [("" if at else "lost states", line) for at, line in enumerate(lines)]


def _long_update_rows(factors: Mapping[str, float]) -> list[tuple[str, str]]:
    named = ", ".join(f"client {client} ({factor:,.0f} ×)" for client, factor in factors.items())
    line = f"always far larger than the others': {named}. Check the units and labels there."
    return [("large updates", line)] if factors else []


def _absent_client_rows(absent: Sequence[Mapping[str, Any]]) -> list[tuple[str, str]]:
    """Returns a row for each reason why clients have no update in any version."""
    lines = []
    for group in absent:
        noun = "client" if group["count"] == 1 else "clients"
        unnamed = group["count"] - len(group["clients"])
        more = f" and {unnamed:,} more" if unnamed else ""
        reason = _UNUSED if group["reason"] == AT_THE_END[1] else group["reason"]
        lines.append(f"{noun} {', '.join(group['clients'])}{more}: {reason}")
    return [("" if at else "never counted", line) for at, line in enumerate(lines)]


def failed_client_rows(
    failed: Sequence[Mapping[str, Any]], never_counted: Container[str] = ()
) -> list[tuple[str, str]]:
    """Returns rows that name the clients without usable updates, from ``failed_clients`` of a
    summary. The first clients get a row each, with the reason.
    """

    def named(entry: Mapping[str, Any]) -> str:
        mark = ", never counted" if entry["client"] in never_counted else ""
        return f"{entry['client']} ({entry['times']} ×{mark})"

    lines = [f"client {named(entry)}: {entry['reason']}" for entry in failed[:_EXPLAINED_CLIENTS]]
    others = [named(entry) for entry in failed[_EXPLAINED_CLIENTS:]]
    if len(others) > _NAMED_CLIENTS:
        others[_NAMED_CLIENTS:] = [f"and {len(others) - _NAMED_CLIENTS} more"]
    if others:
        lines.append(f"also {', '.join(others)}")
    return [("" if at else "failed", line) for at, line in enumerate(lines)]
