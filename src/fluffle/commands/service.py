"""Services: what ``fluffle aggregator``, ``worker`` and ``evaluator`` share."""

import logging
import math
import os
import re
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Protocol

from prometheus_client import CollectorRegistry

from fluffle.base.errors import UserError, printable
from fluffle.base.signals import stop_on_signal, stop_with_parent
from fluffle.broker.rabbitmq.broker import HEARTBEAT_S, RabbitMQBroker
from fluffle.monitor.health_checks import Readiness, serve_probes
from fluffle.monitor.prometheus import new_registry, register_service_info

_log = logging.getLogger(__name__)

#: How long a service may take to stop after its parent has ended, in seconds.
_LEAVE_S = 10.0


def connect(
    url: str, federation: str, role: str, timeout_s: float | None, heartbeat_s: int = HEARTBEAT_S
) -> RabbitMQBroker:
    """Returns the broker with this URL. Fluffle connects to the broker later, when the service
    begins. If ``timeout_s`` is None, Fluffle tries to connect without a limit.

    heartbeat_s: as in ``RabbitMQBroker``. Raises: UserError for an invalid worker name.
    """
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._:-]{0,99}", role):
        raise UserError(
            f"--name {printable(role, 80)}: use up to 100 letters, digits, dots, _, : and -"
        )
    if timeout_s is None:
        timeout_s = math.inf
    return RabbitMQBroker(
        url, federation, role, connect_timeout_s=timeout_s, heartbeat_s=heartbeat_s
    )


@contextmanager
def metrics_endpoint(
    address: str, port: int | None, role: str, federation: str
) -> Iterator[tuple[CollectorRegistry, Readiness]]:
    """Inside this context, serve the registered metrics and the health checks on this port. Without
    a port, nothing is served. Yields the two objects that the metrics and the health checks read.
    """
    registry = new_registry()
    readiness = Readiness()
    register_service_info(registry, role, federation)
    with ExitStack() as stack:
        if port is not None:
            url = stack.enter_context(serve_probes(registry, port, address, readiness))
            _log.info("metrics: %s", url)
        yield registry, readiness


def default_name(role: str) -> str:
    """Returns a unique name that RabbitMQ's UI can show: role, host and process id."""
    host = re.sub(r"[^A-Za-z0-9-]", "-", socket.gethostname())[:40]
    return f"{role}-{host}-{os.getpid()}"


def exit_on_sigterm(code: int = 0) -> None:
    """End cleanly after SIGTERM, even while TensorFlow is imported or the broker is away."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(code))


def wait_for_signal(outcome: str) -> None:
    """Wait for SIGTERM or Ctrl-C, because some supervisors restart every process that ends."""
    stopped = threading.Event()
    _log.info("The run is %s. Waiting for SIGTERM or Ctrl-C.", outcome)
    with stop_on_signal(stopped.set):
        while not stopped.wait(1.0):
            pass


class Runnable(Protocol):
    """A service that works until it is stopped."""

    def run(self) -> None:
        """Do the service's work until it ends."""
        ...

    def stop(self) -> None:
        """Stop soon. Any thread may call this method."""
        ...


def serve(
    service: Runnable,
    close: Callable[[], None],
    parent: int,
    on_stop: Callable[[], None] = lambda: None,
) -> None:
    """Run the service until the run ends, a signal arrives, or the process with the id ``parent``
    ends. If ``parent`` is 0, the service does not watch a process.

    on_stop: called when a signal stops the service.
    """

    def stop() -> None:
        service.stop()
        on_stop()

    def leave() -> None:
        service.stop()
        time.sleep(_LEAVE_S)
        os._exit(1)  # a training may take very long, and its result is no longer needed

    stop_with_parent(parent, leave)
    try:
        with stop_on_signal(stop):
            service.run()
        _log.info("done")
    finally:
        close()
