"""Follows the way from this machine to a broker's port, hop by hop: name, proxy or TCP, and TLS.

pika reports only that a connection has failed. Plain sockets show where, and who has answered.
"""

import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from typing import NamedTuple

from fluffle.base.errors import UserError, printable
from fluffle.broker.errors import ProxyLoginUnsupported
from fluffle.broker.rabbitmq.amqp import error_messages
from fluffle.broker.rabbitmq.amqp.http_proxy import Proxy, ProxyParameters, is_complete

#: How long a hop may take to answer, in seconds.
_ANSWER_S = 10.0
#: A client's first bytes, and the first bytes of a broker's answer: a method on channel 0.
_AMQP_HEADER = b"AMQP\x00\x00\x09\x01"
_AMQP_ANSWER = b"\x01\x00\x00"
#: OpenSSL's codes for a certificate that no trusted authority has signed.
_OTHER_ISSUER = (2, 7, 18, 19, 20, 21, 27)
IT = "your IT department"
ORGANISER = "the organiser"


class Hop(NamedTuple):
    """A step on the way to the broker that works."""

    name: str
    found: str


class HopFailed(UserError):
    """The first step on the way to the broker that does not work."""

    def __init__(self, hop: str, cause: str, helper: str, request: str) -> None:
        """helper: who can remove the cause. request: the sentence to send to the helper."""
        super().__init__(cause)
        self.hop = hop
        self.helper = helper
        self.request = request


class Route:
    """The way to one host of a broker."""

    def __init__(self, broker: ProxyParameters) -> None:
        self._broker = broker
        self._target = f"{broker.host}:{broker.port}"
        self._machine = f"the machine {socket.gethostname()}"
        self._exemption = (
            f"Please exempt connections from {self._machine} to {self._target} from TLS "
            "inspection and web filters. They carry AMQP, not HTTP."
        )

    def hops(self) -> Iterator[Hop]:
        """Yields each hop that works, up to the broker's greeting. Raises: HopFailed."""
        yield self._look_up()
        with ExitStack() as stack:
            link = stack.enter_context(self._connect())
            if proxy := self._broker.proxy:
                yield Hop("proxy", f"{proxy.where} lets this machine through")
            yield Hop("TCP", f"{self._target} accepts connections")
            if self._broker.ssl_options is None:
                self._greet(link, "login")
                yield Hop("TLS", "not used: the address begins with amqp://")
            else:
                secured = stack.enter_context(self._secure(link))
                self._greet(secured, "TLS")
                yield Hop("TLS", f"{secured.version()}, with a trusted certificate")

    def _look_up(self) -> Hop:
        first = self._broker.proxy or self._broker  # a proxy looks up the broker itself
        try:
            addresses = socket.getaddrinfo(first.host, first.port, type=socket.SOCK_STREAM)
        except OSError, UnicodeError:
            request = f"Please let {self._machine} resolve {first.host}, or name our HTTP proxy."
            raise HopFailed("name", f"{first.host} was not found", IT, request) from None
        return Hop("name", f"{first.host} has the address {addresses[0][4][0]}")

    def _connect(self) -> socket.socket:
        proxy = self._broker.proxy
        first = proxy or self._broker
        where = f"{first.host}:{first.port}"
        try:
            link = socket.create_connection((first.host, first.port), _ANSWER_S)
        except OSError as error:
            cause = (
                f"no connection to {where} ({error_messages.describe(error)}): a firewall blocks "
                f"it, or the {'proxy' if proxy else 'broker'} does not run"
            )
            request = f"Please allow outgoing TCP connections from {self._machine} to {where}."
            raise HopFailed("proxy" if proxy else "TCP", cause, IT, request) from None
        if proxy and (objection := self._tunnel(link, proxy)):
            link.close()
            request = f"Please let {self._machine} use CONNECT to {self._target} at {where}"
            if isinstance(objection, ProxyLoginUnsupported):
                request += ", without a login or with Basic authentication"
            if not isinstance(objection, ConnectionError):
                raise HopFailed("proxy", str(objection), IT, f"{request}.")
            cause = f"{objection}: the proxy cannot reach the broker, or the broker does not run"
            raise HopFailed("TCP", cause, IT, f"Please let the proxy {where} reach {self._target}.")
        return link

    def _tunnel(self, link: socket.socket, proxy: Proxy) -> Exception | None:
        """Ask the proxy for the broker. Returns the error if the proxy opens no connection."""
        answer = b""
        try:
            link.sendall(proxy.request(self._broker.host, self._broker.port))
            while not is_complete(answer) and (data := link.recv(4096)):
                answer += data
        except TimeoutError:
            return ConnectionError(f"the proxy at {proxy.where} is silent for {_ANSWER_S:.0f} s")
        except OSError:
            answer = b""
        if not answer:
            return UserError(f"the proxy at {proxy.where} ended the connection without an answer")
        return proxy.objection(answer, self._target)

    def _secure(self, link: socket.socket) -> ssl.SSLSocket:
        options = self._broker.ssl_options
        context: ssl.SSLContext = options.context
        has_cipher = False
        try:
            secured = context.wrap_socket(
                link, server_hostname=options.server_hostname, do_handshake_on_connect=False
            )
            try:
                secured.do_handshake()
            except OSError:
                has_cipher = secured.cipher() is not None
                secured.close()
                raise
        except ssl.SSLCertVerificationError as error:
            raise self._untrusted(error) from None
        except OSError as error:
            raise self._ended("TLS", error, has_cipher) from None
        return secured

    def _greet(self, link: socket.socket, hop: str) -> None:
        """Check that a broker answers. A machine may trust the proxy that inspects its TLS."""
        try:
            # With TLS 1.3, a broker refuses a certificate after the handshake. It may have closed
            # the connection already, but its reason can still be read.
            with suppress(ssl.SSLError, ConnectionError):
                link.sendall(_AMQP_HEADER)
            with link.makefile("rb") as stream:
                answer = stream.read(4)
        except OSError as error:
            raise self._ended(hop, error) from None
        if answer == b"HTTP":
            cause = (
                f"a web server answers at {self._target}: a proxy inspects the connection, or "
                "this is not the broker's port"
            )
            raise HopFailed(hop, cause, IT, self._exemption)
        if not answer.startswith(_AMQP_ANSWER):
            raise self._ended(hop, OSError("no answer in AMQP"))

    def _ended(self, hop: str, error: OSError, has_cipher: bool = False) -> HopFailed:
        """has_cipher: a handshake has failed after both sides had agreed on a cipher."""
        reason = getattr(error, "reason", None) or ""
        why = reason.replace("_", " ").lower() or error_messages.describe(error)
        # TLS 1.2 has no alert of its own for a missing certificate.
        is_missing = has_cipher and "HANDSHAKE_FAILURE" in reason
        if is_missing or "CERTIFICATE" in reason or "UNKNOWN_CA" in reason:
            cause = f"the broker needs a valid certificate of this site ({why})"
            return HopFailed(hop, cause, ORGANISER, "Please sign a new certificate for our site.")
        scheme = "amqps://" if self._broker.ssl_options else "amqp://"
        cause = (
            f"no broker answers at {self._target} ({why}): a firewall inspects the connection, or "
            f"this is not the broker's port for {scheme}"
        )
        return HopFailed(hop, cause, IT, self._exemption)

    def _untrusted(self, error: ssl.SSLCertVerificationError) -> HopFailed:
        certificate = f"the certificate of {self._target}{self._certificate_facts()}"
        clock = f"this machine's clock, which shows {datetime.now(UTC):%Y-%m-%d %H:%M} UTC"
        if error.verify_code == error_messages.NOT_YET:
            request = f"Please set the clock of {self._machine}, and keep it right with NTP."
            return HopFailed("TLS", f"{certificate} is not valid yet by {clock}", IT, request)
        if error.verify_code == error_messages.EXPIRED:
            cause = f"{certificate} has expired by {clock}"
            request = f"Please renew the certificate of {self._target}."
            return HopFailed("TLS", cause, f"{ORGANISER}, if this time is right", request)
        if error.verify_code in (error_messages.OTHER_NAME, error_messages.OTHER_ADDRESS):
            request = f"Please add {self._broker.host} to the certificate, or send the name in it."
            return HopFailed("TLS", f"{certificate} is for another host", ORGANISER, request)
        if error.verify_code not in _OTHER_ISSUER:
            fault = error.verify_message
            cause = f"{certificate}, or that of its authority, has a fault: {fault}"
            request = f"Please replace the certificates for {self._target}. OpenSSL says: {fault}."
            return HopFailed("TLS", cause, f"{ORGANISER}, if the issuer is theirs", request)
        cause = (
            f"{certificate} is not trusted: a proxy inspects TLS, or ca.pem in the site's folder "
            "lacks the organiser's authority"
        )
        return HopFailed("TLS", cause, f"{IT}, if the issuer is theirs", self._exemption)

    def _certificate_facts(self) -> str:
        """Returns the issuer and dates of the refused certificate, in brackets; "" if unknown."""
        # Python shows no certificate that it has refused. Nothing is sent on this connection.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        name = self._broker.ssl_options.server_hostname
        try:
            from cryptography import x509

            with context.wrap_socket(self._connect(), server_hostname=name) as link:
                shown = x509.load_der_x509_certificate(link.getpeercert(binary_form=True) or b"")
            issuer = printable(shown.issuer.rfc4514_string(), 120)
        except ImportError, OSError, ValueError, HopFailed:
            return ""
        dates = f"{shown.not_valid_before_utc:%Y-%m-%d} to {shown.not_valid_after_utc:%Y-%m-%d}"
        return f" (issued by {issuer}, for {dates})"
