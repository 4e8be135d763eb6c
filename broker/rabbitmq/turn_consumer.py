"""Takes a turn from the work queue only for a slot that is free.

A subscription gets the next message when one is acked. But a slot is already free while its update
is uploaded, and its turn must stay unacked until then. A higher prefetch would make the worker hold
a turn that an idle worker could train. So the subscription of a *released* turn is replaced: the
new one can receive at once, and the later ack gives the old one nothing.
"""

import math
from functools import partial

from fluffle.broker.rabbitmq.amqp.connection import Link
from fluffle.broker.rabbitmq.amqp.consumer import Consumer, Receipt, return_untouched
from fluffle.broker.transport import Delivery


class TurnConsumer(Consumer):
    """Each slot either has a turn that is not released, or room in one subscription."""

    def __init__(self, link: Link, queue: str, slots: int) -> None:
        # Each slot uploads at most one update while it trains.
        super().__init__(link, lambda _channel: queue, 2 * slots)
        self._slots = slots
        #: Only for the I/O thread: the prefetch of each subscription and of the next one, and the
        #: turns that occupy a slot.
        self._subscriptions: dict[str, int] = {}
        self._qos = 0
        self._occupying: set[Receipt] = set()
        self._is_paused = False
        #: Stands for the present rest, if there is one.
        self._rest: object | None = None

    def pause(self, is_paused: bool) -> None:
        """As ``WorkerPort.pause_turns``. Any thread may call this method."""
        self.link.call(partial(self._pause, is_paused))

    def release(self, delivery: Delivery) -> None:
        """As ``WorkerPort.release``. Any thread may call this method."""
        if isinstance(delivery.receipt, Receipt):
            self.link.call(partial(self._release, delivery.receipt))

    def rest(self, seconds: float) -> None:
        """Take no turns for this time, or until ``wake``. Any thread may call this method."""
        self.link.call(partial(self._begin_rest, seconds))

    def wake(self) -> None:
        """End a rest. Only for the I/O thread."""
        self._end_rest(self._rest)

    def give_back(self, delivery: Delivery) -> None:
        """Return a turn to the queue. The caller holds the lock ``changed``."""
        if isinstance(delivery.receipt, Receipt) and self.holds(delivery):
            self._in_hand.discard(delivery.receipt)
            self.link.call(partial(self._requeue, delivery.receipt))

    def _requeue(self, receipt: Receipt) -> None:
        self._release(receipt)
        if receipt.channel.is_open:
            return_untouched(receipt.channel, receipt.tag)

    def _begin_rest(self, seconds: float) -> None:
        self._rest = object()
        self.link.later(seconds, partial(self._end_rest, self._rest))
        self._renew_subscriptions()

    def _end_rest(self, rest: object | None) -> None:
        if rest is not None and rest is self._rest:
            self._rest = None
            self._renew_subscriptions()

    def _pause(self, is_paused: bool) -> None:
        if is_paused != self._is_paused:
            self._is_paused = is_paused
            self._renew_subscriptions()

    def _renew_subscriptions(self) -> None:
        while self._subscriptions and (channel := self.open_channel):
            channel.basic_cancel(self._subscriptions.popitem()[0], callback=lambda _frame: None)
        self._add_subscription(self._slots - len(self._occupying))

    def _resubscribe(self) -> None:
        self._subscriptions.clear()
        self._occupying.clear()
        self._qos = 0
        self._left = math.inf
        self._add_subscription(self._slots)

    def _is_current(self, subscription: str) -> bool:
        return subscription in self._subscriptions

    def _put(self, delivery: Delivery) -> None:
        assert isinstance(delivery.receipt, Receipt)
        self._occupying.add(delivery.receipt)
        super()._put(delivery)

    def _release(self, receipt: Receipt) -> None:
        if receipt not in self._occupying or not receipt.channel.is_open:
            return
        self._occupying.remove(receipt)
        old = receipt.subscription
        if old not in self._subscriptions:
            self._add_subscription(1)
            return
        others = sum(one.subscription == old for one in self._occupying)
        self._add_subscription(self._subscriptions.pop(old) - others)
        # Without a callback, pika would remember the subscription for ever.
        receipt.channel.basic_cancel(old, callback=lambda _frame: None)

    def _settle(self, receipt: Receipt, accepted: bool) -> None:
        if receipt.subscription not in self._subscriptions:
            self._release(receipt)
        self._occupying.discard(receipt)
        super()._settle(receipt, accepted)

    def _add_subscription(self, prefetch: int) -> None:
        takes_turns = not self._is_paused and self._rest is None
        if prefetch > 0 and takes_turns and (channel := self.open_channel):
            if prefetch != self._qos:
                channel.basic_qos(prefetch_count=prefetch)
                self._qos = prefetch
            tag = channel.basic_consume(self._name, self._arrived, callback=self._subscribed)
            self._subscriptions[tag] = prefetch
