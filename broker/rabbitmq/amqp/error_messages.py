"""Explains a broker's refusals in one line, and decides whether a retry may help."""

import re
import socket
import ssl
from typing import Any

from pika.connection import Parameters
from pika.exceptions import (
    AMQPError,
    AuthenticationError,
    ConnectionClosedByBroker,
    IncompatibleProtocolError,
    ProbableAccessDeniedError,
    ProbableAuthenticationError,
)

from fluffle.base.errors import UserError
from fluffle.broker.errors import AccessRefused, CertificateRefused, NoVirtualHost, WrongPassword
from fluffle.broker.rabbitmq.amqp.oauth_token import token_of

#: The reply code for a missing permission or virtual host.
NOT_ALLOWED = 530
#: OpenSSL's codes for a certificate that is not valid yet or any more, or is for another host.
NOT_YET = 9
EXPIRED = 10
OTHER_NAME = 62
OTHER_ADDRESS = 64

#: With a longer password, the login probably fails. Before the login, RabbitMQ accepts frames of up
#: to 4,096 bytes (8,192 from 4.1), and the frame with the password also contains pika's description
#: of itself.
_LONG_PASSWORD = 3600


def root_cause(error: Any) -> BaseException:
    """Returns the innermost error, because pika wraps errors into each other."""
    while True:
        inner = getattr(error, "exceptions", None) or getattr(error, "exception", None)
        inner = inner[-1] if isinstance(inner, (list, tuple)) else inner
        if inner is None and error.args and isinstance(error.args[0], BaseException):
            inner = error.args[0]
        if not isinstance(inner, BaseException):
            assert isinstance(error, BaseException)
            return error
        error = inner


def describe(error: BaseException, broker: Parameters | None = None) -> str:
    """Returns the error in one line.

    broker: the parameters of the login that failed, if any.
    """
    length = len(getattr(broker.credentials, "password", "")) if broker else 0
    if isinstance(error, ProbableAuthenticationError) and length > _LONG_PASSWORD:
        return (
            "the server ends the connection during the login: the password or token has "
            f"{length:,} "
            "bytes, but RabbitMQ accepts about 3,700 (from 4.1: 7,800). Request a shorter token, "
            "or increase initial_frame_max in rabbitmq.conf"
        )
    code = getattr(error, "reply_code", None)
    text = getattr(error, "reply_text", None)
    if text:
        return f"{code} {text}"
    if isinstance(error, socket.gaierror):
        return "host name not found"
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    if isinstance(error, IncompatibleProtocolError):  # no AMQP, but for example a TLS alert
        # The error does not always tell of TLS, because the reset can overtake the alert.
        return _ended_at_once(tls=bool(broker and broker.ssl_options))
    if type(error).__name__ == "FrameTooLargeError":  # pika 1.5 reads such an answer as a frame
        return _ended_at_once(tls=False)
    cause = error.args[0] if isinstance(error, AMQPError) and error.args else error
    return (str(cause) or type(error).__name__).splitlines()[0][:200]


def is_absent(error: BaseException) -> bool:
    """Returns whether this failed attempt to connect has met no broker.

    A tunnel or a load balancer accepts a connection even then, and ends it without a word.
    """
    if isinstance(error, IncompatibleProtocolError):
        return "SSL" not in str(error.args)  # an alert of TLS is an answer
    if isinstance(error, ssl.SSLError):
        return isinstance(error, (ssl.SSLEOFError, ssl.SSLZeroReturnError))
    return isinstance(error, OSError)


def refusal_of(error: BaseException, where: str, credentials: object) -> UserError | None:
    """Returns the error for a login that will fail until a person changes something at the
    broker; None if a retry may help.

    pika's ``Probable…`` errors are guesses about a connection that ended during the login. The
    guess is right if the broker has closed the connection with a code. If the connection ended
    without a code, the network may be the cause.
    """
    if isinstance(error, AccessRefused):
        return error  # the refusal comes from a proxy
    user = getattr(credentials, "username", "")
    closed = "ConnectionClosedByBroker" in str(error.args)
    if isinstance(error, AuthenticationError) or (
        isinstance(error, ProbableAuthenticationError) and closed
    ):
        return _refused(where, credentials, user)
    # "connection limit": old connections of the same user can be the reason, and these end by
    # themselves. So a retry may help.
    denied = f"({NOT_ALLOWED}" in str(error.args) and "connection limit" not in str(error.args)
    if denied and isinstance(error, (ConnectionClosedByBroker, ProbableAccessDeniedError)):
        return NoVirtualHost(
            f"RabbitMQ at {where}: the user {user!r} may not use this virtual host, or the "
            "virtual host does not exist"
        )
    return _refusal_of_tls(error, where) if isinstance(error, ssl.SSLError) else None


def channel_limit_error(
    error: BaseException, where: str, credentials: object
) -> AccessRefused | None:
    """Returns the error if the user has reached the broker's limit for channels; otherwise None."""
    reply = str(getattr(error, "reply_text", ""))
    if getattr(error, "reply_code", None) != NOT_ALLOWED or "number of channels" not in reply:
        return None
    user = getattr(credentials, "username", "")
    return AccessRefused(
        f"RabbitMQ at {where} allows no more channels for the user {user!r}: {reply}. Each process "
        "needs up to 16 channels: increase the limit with rabbitmqctl set_user_limits"
    )


def queue_type_error(error: BaseException, where: str) -> UserError | None:
    """Returns the error if the broker has refused to make a stream or a quorum queue; else None."""
    reply = str(getattr(error, "reply_text", ""))
    flag = re.search(r"of type 'rabbit_(\w+)'.*feature flag is disabled", reply)
    if flag is None:
        return None
    kind = "streams" if flag[1] == "stream_queue" else "quorum queues"
    return UserError(
        f"RabbitMQ at {where} has no {kind}, which Fluffle needs: run rabbitmqctl "
        f"enable_feature_flag {flag[1]}"
    )


def unsupported_streams(where: str) -> str:
    """Returns a warning if this text names a host whose provider supports no streams; else ""."""
    # Only the name shows it, because such a broker does not refuse a stream.
    if not re.search(r"\.mq\.[\w-]+\.(amazonaws\.com|on\.aws)\b", where):
        return ""
    return (
        "Amazon MQ supports no streams, and warns that they lose data. Fluffle keeps its models "
        "in streams: use another RabbitMQ server"
    )


def expired_token_text(where: str, credentials: object) -> str:
    """Returns an error text if the password is an expired token; else empty."""
    token = token_of(getattr(credentials, "password", None))
    if token is None or not (expiry := token.expiry_error):
        return ""
    user = getattr(credentials, "username", "")
    return f"RabbitMQ at {where}, user {user!r}: {expiry}"


def _refused(where: str, credentials: object, user: str) -> AccessRefused:
    if expired := expired_token_text(where, credentials):
        return AccessRefused(expired)
    if token_of(getattr(credentials, "password", None)) is None:
        said = f"RabbitMQ at {where} refused the user {user!r}: check the name and the password"
        if user == "guest":
            said += ". By default, guest can log in only from the broker's own machine or container"
        return WrongPassword(said)
    return AccessRefused(
        f"RabbitMQ at {where} refused the token of the user {user!r}. Check that RabbitMQ accepts "
        "tokens and has the key that signed this token. Also check the token's audience (aud), and "
        "the clocks of both machines"
    )


def _refusal_of_tls(error: ssl.SSLError, where: str) -> UserError | None:
    """Returns the problem with a server's certificate, or with TLS itself."""
    if error.reason == "WRONG_VERSION_NUMBER":
        return AccessRefused(
            f"{where} does not use TLS: choose the port for amqps:// (by default 5671), or a URL "
            "that begins with amqp://"
        )
    if isinstance(error, ssl.SSLCertVerificationError):
        return certificate_refused(error, f"RabbitMQ at {where}")
    return None


def certificate_refused(error: ssl.SSLCertVerificationError, server: str) -> CertificateRefused:
    """Returns the error for a server certificate that is not accepted, with cause and remedy."""
    if error.verify_code == NOT_YET:
        why = "is not valid yet: check this machine's clock"
    elif error.verify_code == EXPIRED:
        why = "has expired: install a new one on the server"
    elif error.verify_code in (OTHER_NAME, OTHER_ADDRESS):
        why = (
            "is for another host name: use that name, or add server_name_indication=NAME to the "
            "broker's URL"
        )
    else:
        why = (
            f"is not signed by a trusted authority ({error.verify_message}): name the authority's "
            "certificate with --tls-ca, or in fl.join with tls_ca="
        )
    return CertificateRefused(f"the certificate of {server} {why}")


def _ended_at_once(tls: bool) -> str:
    """Returns the possible reasons why a broker ended a connection at once. The broker itself names
    no reason if it refuses a certificate or expects TLS.
    """
    if tls:
        return (
            "the server ends the connection at once: it needs a client certificate (--tls-cert, "
            "--tls-key), or it refuses yours, because the certificate has expired or its "
            "authority is not trusted"
        )
    return (
        "the server ends the connection at once: the port may need TLS (a URL with amqps://), or "
        "it is the port of the web interface (15672; AMQP uses 5672)"
    )
