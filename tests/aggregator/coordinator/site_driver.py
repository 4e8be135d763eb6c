"""Drives a coordinator whose clients are three sites."""

from typing import Any

from fluffle.schemas import ClientUpdate
from fluffle.schemas.messages import site_update_id
from tests.aggregator.coordinator.driver import RUN, Driver, weights

SITES = ("hospital-7", "clinic-2", "lab-3")


class Sites(Driver):
    """A run of three residents, and no pooled clients unless told."""

    def __init__(self, **tables: Any) -> None:
        tables.setdefault("task", {"clients": 0})
        tables.setdefault("participation", {"residents": list(SITES)})
        super().__init__(**tables)

    def send(self, client: str, attempt: int = 0, **changes: Any) -> list[Any]:
        base = changes.pop("base_version", self.coordinator.version)
        seen_in = changes.pop("seen_in", None)
        client = changes.pop("says", client)
        fields: dict[str, Any] = {
            "run": RUN,
            "update_id": site_update_id("run", client, base, attempt),
            "client": client,
            "turn": attempt + 1,
            "base_version": base,
            "worker": client,
            "sends": "delta",
            "examples": 10,
            "tensors": weights(1.0),
        }
        return self.give(ClientUpdate(**{**fields, **changes}), seen_in)
