"""Tells the coordinator when simulated clients can begin a turn."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from fluffle.base.checkpoint_fields import saved_fields
from fluffle.schemas import Experiment
from fluffle.schemas.tables.devices import DevicesTable
from fluffle.worker.devices.availability import next_start

if TYPE_CHECKING:
    from fluffle.aggregator.service import AggregatorService
    from fluffle.simulation.clients import Clients


class Arrivals:
    """Knows when each client's device is available and free."""

    SAVED = saved_fields("_away")

    def __init__(self, experiment: Experiment, names: Sequence[str] = ()) -> None:
        devices = (experiment.devices or DevicesTable()).with_preset
        self._count = experiment.task.clients
        self._always_there = devices.availability in (None, "always")
        self._next_start = next_start(devices, experiment.experiment.seed, names)
        #: For each unavailable client, the time when the client becomes available again, and the
        #: time when its device is free. The second time is used to compute the first time.
        self._away: dict[str, tuple[float, float]] = {}
        self._clients: Clients | None = None
        self._service: AggregatorService | None = None

    def watch(self, clients: Clients, service: AggregatorService) -> None:
        """From now on, these clients' turns keep their devices busy."""
        self._clients = clients
        self._service = service

    def of(self, client: str, now: float) -> float:
        """Returns the first time from now on at which the client's device is available and free."""
        if self._always_there and (clients := self._clients) is not None:
            # Take a fast path here, because every choice of a cohort calls this function for every
            # client.
            if clients.free_at(client) <= now:
                return now
            return max(now, self._free_at(client))
        free = self._free_at(client)
        until, was_free = self._away.get(client, (0.0, 0.0))
        if now < until and free == was_free:
            return until
        starts = self._next_start(client, max(now, free))
        if starts > now:
            self._away[client] = starts, free
        return starts

    def absent(self, now: float) -> set[str]:
        """Returns all clients whose devices are busy or unavailable now."""
        if self._always_there and self._clients is not None:
            names = self._clients.busy(now)
        else:
            names = [str(client) for client in range(self._count)]
        return {client for client in names if self.of(client, now) > now}

    def _free_at(self, client: str) -> float:
        """Returns the time at which the client's device is free. If the next version stops the
        client's training, the device is free at once, so the result is 0.
        """
        clients = self._clients
        coordinator = self._service.coordinator if self._service else None
        if clients is None or coordinator is None or clients.will_stop(client, coordinator.version):
            return 0.0
        return clients.free_at(client)
