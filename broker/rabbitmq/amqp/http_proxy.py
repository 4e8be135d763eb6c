"""Connects through an HTTP proxy: CONNECT (RFC 9110, 9.3.6), then TLS with the broker itself.

    client ──── CONNECT broker:443 ──> proxy ── TCP ──> broker
           <────────── 200 ───────────
           <══════ TLS and AMQP, end to end ═══════════>

If the URL is amqps://, the proxy sees only the broker's name, its port and the first message of
TLS. Only the proxy resolves the broker's name. This module implements pika's public interface for
I/O services. With it, the I/O loop of a pika connection connects to the proxy instead of the
broker.
"""

import base64
import os
import re
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote, urlsplit

import pika
from pika.adapters.select_connection import IOLoop
from pika.adapters.utils.nbio_interface import AbstractIOReference
from pika.adapters.utils.selector_ioloop_adapter import SelectorIOServicesAdapter

from fluffle.base.errors import UserError, printable
from fluffle.broker.errors import ProxyLoginUnsupported, ProxyRefused

#: The longest accepted answer of a proxy.
_ANSWER_BYTES = 16384
#: Answers after which a retry may help, because the broker or the network caused them.
_PASSING = (408, 429, 500, 502, 503, 504)
#: Environment variables that name a proxy. Fluffle uses a proxy only if the broker's URL names it.
_VARIABLES = ("HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy")


@dataclass(frozen=True)
class Proxy:
    """An HTTP proxy, and the credentials for it."""

    host: str
    port: int
    user: str = ""
    password: str = ""

    @classmethod
    def of(cls, url: str, password: str | None = None) -> Proxy:
        """Returns the proxy at a URL such as ``http://user@host:3128``.

        An error's text never contains the password.
        """
        try:
            parts = urlsplit(url)
            port = parts.port
        except ValueError:
            raise _no_proxy() from None
        if parts.scheme == "https":
            raise UserError(
                "the proxy's URL begins with https://, which Fluffle does not support: write "
                "http:// instead. With amqps://, the connection to the broker is still encrypted"
            )
        if parts.scheme != "http" or not parts.hostname or parts.path.strip("/") or parts.query:
            raise _no_proxy()
        user = unquote(parts.username or "")
        secret = unquote(parts.password) if parts.password is not None else password
        if secret is not None and not user:
            raise UserError(
                "there is a password for the proxy, but no user: write the user into the proxy's "
                "URL, http://user@host:3128"
            )
        if user and secret is None:
            raise UserError(
                f"there is no password for the proxy's user {printable(user, 80)!r}: write the "
                "password into a file, and add --proxy-password-file FILE "
                "(FLUFFLE_PROXY_PASSWORD_FILE)"
            )
        return cls(parts.hostname, port or 3128, user, secret or "")

    @property
    def where(self) -> str:
        """The proxy's host and port, as text."""
        return f"{self.host}:{self.port}"

    def request(self, host: str, port: int) -> bytes:
        """Returns the HTTP request that asks the proxy for a connection to this broker."""
        target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}"]
        if self.user:
            login = base64.b64encode(f"{self.user}:{self.password}".encode()).decode()
            lines.append(f"Proxy-Authorization: Basic {login}")
        return "\r\n".join([*lines, "", ""]).encode()

    def objection(self, answer: bytes, target: str) -> Exception | None:
        """Returns the error in the proxy's answer; None if the proxy has opened the connection."""
        status_line = re.match(rb"HTTP/1\.[01] (\d{3})([^\r\n]*)", answer)
        if status_line is None:
            return ProxyRefused(f"{self.where} is not an HTTP proxy: check its address")
        code = int(status_line[1])
        why = printable(status_line[2].decode("latin-1").strip(), 80)
        if 200 <= code < 300:
            return None
        refusal = f"the proxy at {self.where} answered {code} {why}".rstrip()
        schemes = _login_schemes(answer)
        if code == 407 and schemes and "basic" not in map(str.lower, schemes):
            return ProxyLoginUnsupported(
                f"{refusal}: it wants a login with {' or '.join(schemes)}, but Fluffle has only "
                "Basic. Ask for an exception, or use a local proxy that logs in, such as Cntlm"
            )
        if code == 407 and self.user:
            return ProxyRefused(f"{refusal}: check the user {self.user!r} and the password")
        if code == 407:
            return ProxyRefused(
                f"{refusal}: it needs a user and a password (--proxy http://user@{self.where}, "
                "--proxy-password-file; at a site, proxy in site.toml and the file proxy-password)"
            )
        if code in _PASSING:
            return ConnectionError(f"{refusal} for {target}")
        return ProxyRefused(
            f"{refusal} for {target}: the proxy refuses this address. Many proxies allow only "
            "port 443"
        )


def _login_schemes(answer: bytes) -> list[str]:
    """Returns the kinds of login that a proxy's answer offers. One header can list several."""
    head = re.sub(r'"[^"]*"', "", answer.partition(b"\r\n\r\n")[0].decode("latin-1"))
    offers = ",".join(re.findall(r"(?im)^proxy-authenticate:(.*)", head))
    return re.findall(r"(?:^|,)\s*([A-Za-z-]{1,20})(?=\s|,|$)", offers)


def is_complete(answer: bytes) -> bool:
    """Returns whether enough of a proxy's answer has arrived to judge it."""
    is_http = answer.startswith(b"HTTP"[: len(answer)])
    return not is_http or b"\r\n\r\n" in answer or len(answer) > _ANSWER_BYTES


def proxy_variable() -> str | None:
    """Returns the name of an environment variable that names a proxy, if there is one."""
    return next((name for name in _VARIABLES if os.environ.get(name)), None)


class ProxyParameters(pika.URLParameters):  # type: ignore[misc]
    """The parameters of a pika connection, with a proxy."""

    proxy: Proxy | None = None


def services(parameters: pika.ConnectionParameters, loop: IOLoop) -> SelectorIOServicesAdapter:
    """Returns pika's I/O services, which use the proxy if the parameters have one."""
    proxy = getattr(parameters, "proxy", None)
    if proxy is None:
        return _Direct(loop)
    return _Through(loop, proxy)


class _Direct(SelectorIOServicesAdapter):  # type: ignore[misc]
    """Connects to the broker without a proxy."""

    def create_streaming_connection(self, protocol_factory, sock, on_done, **more):  # type: ignore[no-untyped-def]
        """Report a socket that was reset at once as a failed attempt. pika would raise an error in
        its loop, and end the attempt only after ``stack_timeout`` (15 s).
        """
        try:
            return super().create_streaming_connection(protocol_factory, sock, on_done, **more)
        except ValueError:
            sock.close()
            reset = ConnectionResetError("the connection was reset at once: getpeername() failed")
            return self.call_later(0, lambda: on_done(reset))


class _Through(_Direct):
    """Connects to the proxy, and continues when the proxy has connected to the broker."""

    def __init__(self, loop: IOLoop, proxy: Proxy) -> None:
        super().__init__(loop)
        self._proxy = proxy
        #: The broker's host and port, from pika's last lookup.
        self._target = ("", 0)

    def getaddrinfo(self, host, port, on_done, **more):  # type: ignore[no-untyped-def]
        """The proxy's addresses. The proxy itself looks up the broker."""
        self._target = host, port

        def done(addresses: Any) -> None:
            if isinstance(addresses, BaseException):
                addresses = ConnectionError(
                    f"the proxy's host name {self._proxy.host} was not found"
                )
            on_done(addresses)

        return super().getaddrinfo(self._proxy.host, self._proxy.port, done, **more)

    def connect_socket(self, sock, resolved_addr, on_done):  # type: ignore[no-untyped-def]
        """Connect to the proxy, and through it to the broker."""
        way = _Way(self, sock, on_done)

        def connected(error: BaseException | None) -> None:
            if error is None:
                way.ask(self._proxy.request(*self._target))
                return
            why = getattr(error, "strerror", None) or error
            on_done(ConnectionError(f"cannot connect to the proxy at {self._proxy.where}: {why}"))

        way.pending = super().connect_socket(sock, resolved_addr, connected)
        return way

    def judge(self, answer: bytes) -> Exception | None:
        """Returns the error in this answer; None if the connection is open."""
        return self._proxy.objection(answer, "{}:{}".format(*self._target))

    def gone(self, error: object = None) -> ConnectionError:
        """Returns the error for a connection that the proxy ended."""
        return ConnectionError(
            f"the proxy at {self._proxy.where} ended the connection"
            + (f": {error}" if error else "")
        )


class _Way(AbstractIOReference):  # type: ignore[misc]
    """One request to a proxy, and the wait for its answer, which can be cancelled."""

    def __init__(
        self,
        through: _Through,
        sock: socket.socket,
        on_done: Callable[[BaseException | None], None],
    ) -> None:
        self._through = through
        self._sock = sock
        self._on_done = on_done
        self._answer = b""
        self.pending: AbstractIOReference | None = None

    def cancel(self) -> bool:
        """Stop waiting for the answer."""
        if self.pending is not None:
            return bool(self.pending.cancel())
        return bool(self._through.remove_reader(self._sock.fileno()))

    def ask(self, request: bytes) -> None:
        """Send the request. The request is short, so a new connection can send it at once."""
        self.pending = None
        try:
            self._sock.sendall(request)
        except OSError as error:
            self._on_done(self._through.gone(error.strerror))
            return
        self._through.set_reader(self._sock.fileno(), self._read)

    def _read(self) -> None:
        # No data follow the answer, because in TLS and AMQP the client sends the first message.
        try:
            data = self._sock.recv(4096)
        except BlockingIOError:
            return
        except OSError as error:
            self._end(self._through.gone(error.strerror))
            return
        self._answer += data
        if not data or is_complete(self._answer):
            self._end(self._through.judge(self._answer) if self._answer else self._through.gone())

    def _end(self, error: BaseException | None) -> None:
        self._through.remove_reader(self._sock.fileno())
        self._on_done(error)


def _no_proxy() -> UserError:
    return UserError("the proxy's URL must look like http://host:3128 or http://user@host:3128")
