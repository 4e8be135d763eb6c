"""A program that sends events in the name of a worker that has died."""

import json
import os
import signal
import sys
from contextlib import closing, suppress

from fluffle.broker import Envelope
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.schemas import Event, UserError

#: Events may be lost, so the program does not outwait a broker that is away.
_LONGEST_S = 10


def main(federation: str, worker: str, headers: str, events: str) -> None:
    """headers, events: as JSON. The broker's URL is in FLUFFLE_BROKER."""
    signal.alarm(_LONGEST_S)
    broker = RabbitMQBroker(os.environ["FLUFFLE_BROKER"], federation, worker)
    with suppress(UserError), closing(broker.worker(worker, 0)) as port:
        for fields in json.loads(events):
            port.emit_confirmed(Envelope.of(Event(worker=worker, **fields), json.loads(headers)))


if __name__ == "__main__":
    main(*sys.argv[1:])
