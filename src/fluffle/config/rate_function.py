"""Turns ``fl.run(learning_rate=function)`` into keys, because a plan carries no code."""

import math
from collections.abc import Callable, Mapping
from typing import Any

from fluffle.base.errors import describe
from fluffle.schemas import UserError
from fluffle.schemas.other_names import advice_for_object
from fluffle.schemas.tables.learning_rate_schedules import MAX_FACTORS_TEXT

RateFunction = Callable[[int], Any]
_KEY = "training.learning_rate"


def take_rate_function(given: dict[str, Any]) -> RateFunction | None:
    """Returns the function among these arguments, if any. A number takes its place until
    ``add_rates`` knows the number of versions.
    """
    for key in ("learning_rate", _KEY):
        if _is_function(given.get(key)):
            function: RateFunction = given.pop(key)
            given[_KEY] = 1.0
            return function
    table = given.get("training")
    if isinstance(table, Mapping) and _is_function(table.get("learning_rate")):
        given["training"] = {**table, "learning_rate": 1.0}
        in_table: Callable[[int], Any] = table["learning_rate"]
        return in_table
    return None


def _is_function(value: object) -> bool:
    # A schedule of Keras can be called too, but it counts steps.
    return callable(value) and not isinstance(value, type) and not advice_for_object(value)


def add_rates(training: dict[str, Any], function: RateFunction, versions: int) -> None:
    """Set the keys of ``[training]`` that give each version the function's rate."""
    if training.get("version_schedule") is not None:
        raise UserError(
            "learning_rate is a function, and training.version_schedule would change its rates. "
            "Pass version_schedule=None, or a number as learning_rate."
        )
    # More rates than these cannot fit, so a huge number of versions is refused at once.
    rates = [_rate(function, version) for version in range(min(versions, MAX_FACTORS_TEXT))]
    # The first rate stays the same if a run is continued with more versions.
    first = next(filter(None, rates), None)
    if first is None:
        raise UserError("learning_rate returns 0 for every version, so nothing would be trained")
    factors = " ".join(f"{rate / first:.7g}" for rate in rates)
    if len(factors) > MAX_FACTORS_TEXT:
        raise UserError(
            f"learning_rate is a function, and only its first "
            f"{factors[:MAX_FACTORS_TEXT].count(' '):,} rates fit into a message. Lower versions, "
            "or pass a number and a training.version_schedule such as 'cosine'."
        )
    training["learning_rate"] = first
    training["version_schedule"] = {"kind": "listed", "factors": factors}


def _rate(function: RateFunction, version: int) -> float:
    try:
        rate = float(function(version))
    except Exception as error:
        raise UserError(
            f"learning_rate({version}) failed: {describe(error, 200)}. The function gets the "
            "number of a version, from 0, and returns the rate."
        ) from error
    if not (math.isfinite(rate) and rate >= 0):
        raise UserError(f"learning_rate({version}) returned {rate}. Return a rate of 0 or more.")
    return rate
