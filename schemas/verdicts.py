"""Headers of a model that tell sites what has become of their newest updates.

An entry such as ``north:v3.0=too_long`` has an update's id without the run, and either ``COUNTED``
or a reason of ``fluffle.schemas.reasons``.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Mapping

COUNTED = "counted"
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


def verdicts_in(run_id: str, headers: Mapping[str, int | str]) -> dict[str, str]:
    """Returns the verdicts in a model's headers, by the update's id."""
    text = " ".join(str(headers.get(name, "")) for name in _NAMES)
    return {f"{run_id}:{name}": verdict for name, verdict in _ENTRY.findall(text)}
