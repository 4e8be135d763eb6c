"""Completes the fields of a message from a client that is not Fluffle (docs/protocol.md)."""

from collections.abc import Mapping
from typing import Any

from fluffle.schemas import format_versions
from fluffle.schemas.messages import (
    INITIALISE,
    ClientFailed,
    ClientUpdate,
    assignment_id,
    site_update_id,
)


def completed(head: Mapping[str, Any], sender: str | None) -> dict[str, Any]:
    """Returns the fields with those that follow from the others. Nothing is validated here.

    sender: the user that the broker has verified.
    """
    fields: dict[str, Any] = {"schema": format_versions.MESSAGES, "type": ClientUpdate.type}
    # Many encoders write nil for a field that was not set.
    fields |= {key: whole(value) for key, value in head.items() if value is not None}
    if isinstance(run := fields.get("run"), dict):
        fields["run"] = run = {key: whole(value) for key, value in run.items()}
    if fields["type"] not in (ClientUpdate.type, ClientFailed.type):
        return fields
    run_id = str(run.get("run_id")) if isinstance(run, dict) else ""
    is_initial = fields.get("sends") == "initial"
    if sender is not None:
        fields.setdefault("worker" if is_initial else "client", sender)
    if is_initial:
        name = assignment_id(run_id, INITIALISE, "0")
        return {"client": "0", "turn": INITIALISE, "base_version": 0, "update_id": name} | fields
    client = str(fields.get("client"))
    fields.setdefault("worker", client)
    turn, base = fields.setdefault("turn", 1), fields.get("base_version")
    if isinstance(turn, int) and isinstance(base, int):
        fields.setdefault("update_id", site_update_id(run_id, client, base, turn - 1))
    return fields


def whole(value: Any) -> Any:
    """Returns a count as an integer. Some encoders write numbers beyond 32 bits, or all numbers, as
    floats. Fields for floats accept integers, too.
    """
    is_count = type(value) is float and repr(value).removesuffix(".0").isdecimal()
    return int(value) if is_count else value
