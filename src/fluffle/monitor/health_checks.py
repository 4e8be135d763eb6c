"""Answers the health checks of a service, on the port of its metrics. Other paths return 404.

/metrics   the numbers, for Prometheus
/livez     200: the process answers
/healthz   the same as /livez
/readyz    200 if the service is connected to its broker and works; else 503 and the reason
"""

import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, make_server
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from prometheus_client import CollectorRegistry, make_wsgi_app
from prometheus_client.exposition import ThreadingWSGIServer

from fluffle.schemas import UserError

#: What a service still waits for; "" once it is ready.
Waits = Callable[[], str]
_TEXT = (("Content-Type", "text/plain; charset=utf-8"),)


class Readiness:
    """Tells health checks whether a service is ready: connected to the broker."""

    def __init__(self) -> None:
        self.waits: Waits = lambda: "starting"


class _IPv6Server(ThreadingWSGIServer):
    address_family = socket.AF_INET6

    def server_bind(self) -> None:
        """Bind the port. With ``::``, also accept IPv4, whatever the system's default is."""
        self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        super().server_bind()


class _Quiet(WSGIRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because probes arrive every few seconds."""


@contextmanager
def serve_probes(
    registry: CollectorRegistry, port: int, address: str, readiness: Readiness | None = None
) -> Iterator[str]:
    """Inside this context, serve the metrics and the health checks. Yields the URL of the metrics.

    port: 0 for any free port. address: ``::`` for all addresses, IPv6 and IPv4. Raises:
    UserError if the port or address cannot be used.
    """
    application = _application(registry, readiness or Readiness())
    if address == "::" and not socket.has_dualstack_ipv6():  # the kernel may lack IPv6
        address = "0.0.0.0"
    kind = _IPv6Server if ":" in address else ThreadingWSGIServer
    try:
        server = make_server(address, port, application, kind, _Quiet)
    except (OSError, OverflowError) as error:
        why = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
        raise UserError(
            f"Cannot serve metrics at {address}:{port} ({why}). Choose another --metrics-port."
        ) from None
    thread = threading.Thread(target=server.serve_forever, name="metrics", daemon=True)
    thread.start()
    try:
        host = f"[{address}]" if ":" in address else address
        yield f"http://{host}:{server.server_port}/metrics"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def _application(registry: CollectorRegistry, readiness: Readiness) -> WSGIApplication:
    metrics = make_wsgi_app(registry)

    def answer(environ: WSGIEnvironment, start: StartResponse) -> Iterable[bytes]:
        path = environ.get("PATH_INFO", "")
        if path == "/metrics":
            found: Iterable[bytes] = metrics(environ, start)
            return found
        if path in ("/livez", "/healthz"):
            start("200 OK", list(_TEXT))
            return [b"ok\n"]
        if path == "/readyz":
            waits = readiness.waits()
            start("503 Service Unavailable" if waits else "200 OK", list(_TEXT))
            return [f"{waits or 'ok'}\n".encode()]
        start("404 Not Found", list(_TEXT))
        return [b"here are /metrics, /livez and /readyz\n"]

    return answer
