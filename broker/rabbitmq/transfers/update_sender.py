"""Sends an update in parts. ``fluffle.broker.parts`` has the protocol."""

from dataclasses import replace
from functools import partial

from fluffle.base.clocks import since_boot
from fluffle.broker.compression import is_slow
from fluffle.broker.parts import MIN_PART_BYTES, PART_BYTES, STOOD_STILL_S, Parts
from fluffle.broker.rabbitmq.amqp.publisher import Publisher
from fluffle.broker.topology import Topology
from fluffle.broker.transfer_meter import TransferMeter
from fluffle.broker.transport import Envelope


class _StoodStill(Exception):
    """The aggregator may have forgotten the parts that it had."""


class Upload:
    """One update on its way to the broker."""

    def __init__(
        self, publisher: Publisher, topology: Topology, update: Envelope, compresses: bool
    ) -> None:
        self.meter = TransferMeter("uploading", update.size)
        self._publisher = publisher
        self._topology = topology
        self._update = update
        self._compresses = compresses
        self._sent_bytes = 0
        #: The last confirmed part has reached the broker after this time of ``since_boot``.
        self._moved_at: float | None = None

    def send(self) -> bool:
        """Returns, when the broker has confirmed all, whether the link was slow. Raises: as
        ``WorkerPort.submit``.
        """
        longest, began = PART_BYTES, since_boot()
        while True:
            try:
                parts = self._publisher.parts_for(self._update.size, longest)
                if self._send_as(replace(parts, compresses=self._compresses)):
                    return is_slow(self._sent_bytes, since_boot() - began)
            except _StoodStill:
                # With a slow network or a speed limit, a few parts may have needed all that time.
                longest = max(longest // 4, MIN_PART_BYTES)
                self._publisher.link.inform("an upload has stalled for long, and starts again")
            self.meter = TransferMeter("uploading", self._update.size, self.meter)
            self._moved_at = None

    def _send_as(self, parts: Parts) -> bool:
        names = self._topology
        confirmed = partial(self._confirmed, parts)
        if not self._publisher.stream(names.parts.route, parts.cut(self._update), confirmed):
            return False
        self._publisher.publish(names.updates.route, [parts.notice(self._update)])
        self._check_pause()
        return True

    def _confirmed(self, parts: Parts, size: int, made_at: float) -> None:
        self._check_pause()
        self._moved_at = made_at
        self._sent_bytes += size
        self.meter.add(parts.length if parts.compresses else size)

    def _check_pause(self) -> None:
        if self._moved_at is not None and since_boot() - self._moved_at >= STOOD_STILL_S:
            raise _StoodStill
