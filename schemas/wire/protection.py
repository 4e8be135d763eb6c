"""The protection of a study: what its organiser promises, and whether a run protects as well.

Settings and promises are TOML values by TABLE.KEY. Promises travel as headers.
"""

import operator
from collections.abc import Callable, Mapping
from typing import Any

from fluffle.base.errors import UserError
from fluffle.base.toml_text import from_toml

_HEADER = "promise."


def is_protection(key: str) -> bool:
    """Returns whether a run may have this key although its study does not."""
    return key.startswith(("privacy.", "dp_sgd.", "secure_aggregation.")) or key == "update"


def protects_as_approved(key: str, approved: str | None, found: str | None) -> bool:
    """Returns whether a run's value is the approved one, or protects more. None: not set."""
    if approved == found or (approved is None and key != "update" and is_protection(key)):
        return True
    if found is None or key not in _AS_STRONG:
        return False
    try:
        return bool(_AS_STRONG[key](parse_setting(found), parse_setting(approved or "[]")))
    except ValueError, TypeError, KeyError, UserError:  # the organiser has written both texts
        return False


def parse_setting(text: str) -> Any:
    """Returns the value of a setting. Raises: ValueError, UserError."""
    return from_toml(f"value = {text}", "a setting")["value"]


def promise_headers(promises: Mapping[str, str]) -> dict[str, int | str]:
    """Returns the headers from which ``promises_in`` reads these promises."""
    return {_HEADER + key: text for key, text in promises.items()}


def promises_in(headers: Mapping[str, int | str]) -> dict[str, str]:
    """Returns the promises in a message's headers, sorted by key."""
    names = sorted(name for name in headers if name.startswith(_HEADER))
    return {name.removeprefix(_HEADER): str(headers[name]) for name in names}


def _has_steps(found: list[dict[str, Any]], approved: list[dict[str, Any]]) -> bool:
    """Returns whether the approved steps are there in order, besides further clipping and noise."""
    wanted = list(approved)
    for step in found:
        if wanted and _is_step(step, wanted[0]):
            del wanted[0]
        elif step["kind"] not in ("clip", "noise"):
            return False
    return not wanted


def _is_step(step: dict[str, Any], approved: dict[str, Any]) -> bool:
    if step["kind"] == approved["kind"] == "clip":
        return bool(step["norm"] <= approved["norm"])
    if step["kind"] == approved["kind"] == "noise":
        return bool(step["std"] >= approved["std"])
    return step == approved


#: For each key that may differ: whether the run's value protects as well as the approved one.
_AS_STRONG: Mapping[str, Callable[[Any, Any], bool]] = {
    "privacy.clip_norm": operator.le,
    "privacy.noise_multiplier": operator.ge,
    "dp_sgd.epsilon": operator.le,
    "dp_sgd.delta": operator.le,
    "dp_sgd.trainings": operator.ge,  # each training then gets more noise
    "secure_aggregation.min_clients": operator.ge,
    "secure_aggregation.max_weight": operator.le,
    "update": _has_steps,
}
