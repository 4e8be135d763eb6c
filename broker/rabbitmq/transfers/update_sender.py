"""Sends an update in parts. ``fluffle.broker.parts`` has the protocol."""

from __future__ import annotations

from fluffle.base.clocks import since_boot
from fluffle.broker.parts import MIN_PART_BYTES, PART_BYTES, STOOD_STILL_S, Parts
from fluffle.broker.rabbitmq.amqp.publisher import Publisher
from fluffle.broker.topology import Topology
from fluffle.broker.transfer_meter import TransferMeter
from fluffle.broker.transport import Envelope


class _StoodStill(Exception):
    """The aggregator may have forgotten the parts that it had."""


class Upload:
    """One update on its way to the broker."""

    def __init__(self, publisher: Publisher, topology: Topology, update: Envelope) -> None:
        self.meter = TransferMeter("uploading", update.size)
        self._publisher = publisher
        self._topology = topology
        self._update = update
        #: The last confirmed part has reached the broker after this time of ``since_boot``.
        self._moved_at: float | None = None

    def send(self) -> None:
        """Returns when the broker has confirmed all. Raises: as ``WorkerPort.submit``."""
        longest = PART_BYTES
        while True:
            try:
                if self._send_as(self._publisher.parts_for(self._update.size, longest)):
                    return
            except _StoodStill:
                # With a slow network or a speed limit, a few parts may have needed all that time.
                longest = max(longest // 4, MIN_PART_BYTES)
                self._publisher.link.inform("an upload has stalled for long, and starts again")
            self.meter = TransferMeter("uploading", self._update.size, self.meter)
            self._moved_at = None

    def _send_as(self, parts: Parts) -> bool:
        names = self._topology
        if not self._publisher.stream(names.parts.route, parts.cut(self._update), self._confirmed):
            return False
        self._publisher.publish(names.updates.route, [parts.notice(self._update)])
        self._check_pause()
        return True

    def _confirmed(self, size: int, made_at: float) -> None:
        self._check_pause()
        self._moved_at = made_at
        self.meter.add(size)

    def _check_pause(self) -> None:
        if self._moved_at is not None and since_boot() - self._moved_at >= STOOD_STILL_S:
            raise _StoodStill
