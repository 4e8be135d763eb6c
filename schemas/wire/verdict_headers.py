"""Headers of a model that tell sites what has become of their newest updates.

An entry such as ``north:v3.0=too_long`` has an update's id without the run, and either ``COUNTED``
or a reason of ``fluffle.schemas.wire.rejection_reasons``.

A verdict comes only with the next version. Until then, the header ``ANSWERED`` names the sites
whose update of this version the aggregator holds, so that they do not train for a further attempt.
"""

import re
import textwrap
from collections.abc import Collection, Mapping, Sequence

COUNTED = "counted"
#: Its value has a "1" or a "0" for each of the plan's sites, of which there are at most 500.
ANSWERED = "answered"
#: The headers have room for about this many entries.
MAX_VERDICTS = 200
_NAMES = [f"verdicts.{number}" for number in range(10)]
_LONGEST = 512
_ENTRY = re.compile(r"([\w-]{1,64}:v\d{1,16}\.\d{1,16})=([a-z_]{1,40})", re.ASCII)


def verdict_headers(run_id: str, verdicts: Mapping[str, str]) -> dict[str, int | str]:
    """Returns headers with as many of the first verdicts as fit. verdicts: by the update's id."""
    entries = (f"{name.removeprefix(f'{run_id}:')}={one}" for name, one in verdicts.items())
    text = " ".join(filter(_ENTRY.fullmatch, entries))
    return dict(zip(_NAMES, textwrap.wrap(text, _LONGEST, break_on_hyphens=False), strict=False))


def answered_header(sites: Sequence[str], answered: Collection[str]) -> dict[str, int | str]:
    """Returns the header that names these of the run's sites; nothing if there are none."""
    return {ANSWERED: "".join(str(int(site in answered)) for site in sites)} if answered else {}


def answered_in(sites: Sequence[str], marks: str) -> set[str]:
    """Returns the sites that a value of the header ``ANSWERED`` names."""
    return {site for site, mark in zip(sites, marks, strict=False) if mark == "1"}


def lost_versions_text(resumed_from: int, newest: int) -> str:
    """Returns what the logs of both sides say about lost versions."""
    count = newest - resumed_from
    return (
        f"the run had reached version {newest}, but continues from an older copy with version "
        f"{resumed_from}: {count} {'version is' if count == 1 else 'versions are'} lost"
    )


def verdicts_in(run_id: str, headers: Mapping[str, int | str]) -> dict[str, str]:
    """Returns the verdicts in a model's headers, by the update's id."""
    text = " ".join(str(headers.get(name, "")) for name in _NAMES)
    return {f"{run_id}:{name}": verdict for name, verdict in _ENTRY.findall(text)}
