"""Makes pika's parameters from a broker's URL, which has the form that RabbitMQ documents.

    amqp://user:password@host:5672/vhost
    amqps://user:password@host/vhost?cacertfile=ca.pem
    amqps://user:password@host/vhost?cacertfile=ca.pem&certfile=me.pem&keyfile=me.key
    amqps://user@host/vhost?cacertfile=ca.pem&certfile=me.pem&keyfile=me.key
    amqp://user:password@one:5672,two:5672,three:5672/vhost

The last URL is that of a cluster, whose hosts are tried one after the other. Several URLs with
commas between them work in the same way. The fourth URL has no password: the certificate identifies
the user (RabbitMQ's mechanism EXTERNAL).

``cacertfile`` replaces the system's trusted authorities. ``certfile`` and ``keyfile``
are the client's certificate (PEM), and ``password`` is the password of an encrypted key.
``server_name_indication`` is the name in the server's certificate, if it differs from the
host's. The server's certificate is always checked. ``password_file`` is a file with the user's
password.

RabbitMQ's other parameters are ``heartbeat`` (seconds), ``connection_timeout`` (milliseconds),
``channel_max`` and ``auth_mechanism``. The parameters of pika's URLs work, too. ``proxy`` is the
URL of an HTTP proxy (``fluffle.broker.rabbitmq.amqp.http_proxy``), and ``proxy_password_file`` is a
file with the password of its user.

If one of the named files changes, a process reads the parameters again before its next connection.
Secrets can therefore be replaced without a restart.
"""

import re
import ssl
from pathlib import Path
from urllib.parse import SplitResult, parse_qsl, unquote, urlencode, urlsplit, urlunsplit

import pika
from pika.credentials import ExternalCredentials, PlainCredentials

from fluffle.base.errors import UserError, closest_name
from fluffle.broker.errors import InvalidUrl
from fluffle.broker.rabbitmq.amqp.http_proxy import Proxy, ProxyParameters
from fluffle.broker.rabbitmq.amqp.oauth_token import token_of
from fluffle.schemas.codec import MAX_MESSAGE_BYTES

_TLS = (
    "cacertfile",
    "certfile",
    "keyfile",
    "password",
    "server_name_indication",
    "verify",
    "fail_if_no_peer_cert",
)
_OF_PIKA = (
    "heartbeat",
    "channel_max",
    "frame_max",
    "locale",
    "connection_attempts",
    "retry_delay",
    "socket_timeout",
    "stack_timeout",
    "blocked_connection_timeout",
    "tcp_options",
)
_OURS = ("auth_mechanism", "password_file", "proxy", "proxy_password_file")
_KNOWN = (*_TLS, *_OF_PIKA, "connection_timeout", *_OURS)
#: Parameters that name files.
_FILES = ("cacertfile", "certfile", "keyfile", "password_file", "proxy_password_file")
_MECHANISMS = ("plain", "external")


def split_cluster_url(url: str) -> list[str]:
    """Splits the address of a broker with several hosts: returns one URL for each host.

    The address has several URLs or several hosts, with commas between them:
    ``amqp://user:password@one:5672,two:5672/vhost`` gives two URLs. The URLs are not checked.
    """
    urls = []
    for address in re.split(r",(?=amqps?://)", url):
        scheme, mark, rest = address.partition("://")
        authority = re.split("[/?#]", rest.rpartition("@")[2], maxsplit=1)[0]
        login = rest[: rest.rfind("@") + 1]
        path = rest[len(login) + len(authority) :]
        urls += [f"{scheme}{mark}{login}{host}{path}" for host in authority.split(",")]
    return urls


def parameters_of(url: str) -> ProxyParameters:
    """Returns the parameters with which pika connects to this URL.

    An error's text never contains the URL, which may have a password.
    """
    parts = _parts(url)
    query = _query(url)
    tls = {key: query.pop(key) for key in _TLS if key in query}
    mechanism = query.pop("auth_mechanism", "").lower()
    password = _password_of(parts, query.pop("password_file", None))
    proxy = _proxy_of(query.pop("proxy", None), query.pop("proxy_password_file", None))
    if (milliseconds := query.pop("connection_timeout", None)) is not None:
        if not milliseconds.isdecimal() or milliseconds.strip("0") == "":
            raise UserError(
                "connection_timeout in the broker's URL is not a number of milliseconds"
            )
        seconds = f"{int(milliseconds) / 1000:g}"
        query = {"socket_timeout": seconds, "stack_timeout": seconds} | query
    try:
        host = parts.netloc.rpartition("@")[2]  # pika requires a password if there is a user
        bare = parts._replace(netloc=host, query=urlencode(query))
        parameters = ProxyParameters(bare.geturl())
    except Exception:  # pika raises many kinds of errors
        raise _no_url() from None
    parameters.proxy = proxy
    # Since 1.5, pika would end the connection at each delivery of a message of more than 64 MiB.
    parameters.max_inbound_message_body_size = MAX_MESSAGE_BYTES
    if mechanism == "external" and "certfile" not in tls:
        raise UserError(
            "auth_mechanism=external needs a client certificate: add certfile (--tls-cert)"
        )
    if parts.scheme == "amqps":
        name = tls.get("server_name_indication", parameters.host)
        parameters.ssl_options = pika.SSLOptions(_context(tls), name)
    elif tls:
        raise UserError(
            f"{', '.join(tls)}: certificates need a broker URL that begins with amqps://, not "
            "amqp://"
        )
    user = unquote(parts.username or "")
    if password is not None and (token := token_of(password)) is not None:
        token.check(user)
    if "certfile" in tls and (password is None or mechanism == "external"):
        named = parts.username is not None
        parameters.credentials = _Certified(user) if named else ExternalCredentials()
    elif password is not None:
        parameters.credentials = PlainCredentials(user, password)
    elif parts.username is not None:
        raise UserError(
            f"there is no password for the user {user!r}: write the password into a file and add "
            "--password-file FILE (FLUFFLE_PASSWORD_FILE), or write it into the broker's URL"
        )
    return parameters


def _parts(url: str) -> SplitResult:
    """Returns the URL's parts."""
    scheme, mark, rest = url.partition("://")
    user = rest.rpartition("@")[0]
    if mark and scheme in ("amqp", "amqps") and any(letter in user for letter in "/?#[]"):
        raise UserError(
            "the user or the password in the broker's URL contains one of the characters / ? # [ "
            "]: write them as %2F %3F %23 %5B %5D, or write the password into a file "
            "(--password-file)"
        )
    try:
        parts = urlsplit(url)
        if parts.scheme not in ("amqp", "amqps") or not parts.hostname:
            raise ValueError
        _ = parts.port  # raises ValueError if it is not a number
    except ValueError:
        raise _no_url() from None
    return parts


def secrets_of(url: str) -> tuple[Path, ...]:
    """Returns the files with passwords and certificates that a URL names."""
    query = _query(url)
    return tuple(Path(query[name]) for name in _FILES if name in query)


def authority_of(url: str) -> Path | None:
    """Returns the URL's ``cacertfile``; None if the system's authorities apply."""
    file = _query(split_cluster_url(url)[0]).get("cacertfile")
    return Path(file) if file else None


def _password_of(parts: SplitResult, file: str | None) -> str | None:
    """Returns the password from the URL. If the URL has none, returns the password from the file.
    If there is no file either, returns None.
    """
    if parts.password is not None:
        return unquote(parts.password)
    if file is None:
        return None
    if parts.username is None:
        raise UserError(
            "a password file needs a user in the broker's URL, such as amqps://user@host/vhost"
        )
    return _line_of(file)


def _proxy_of(url: str | None, file: str | None) -> Proxy | None:
    """Returns the proxy that the URL names; None if the URL names no proxy."""
    if url is None:
        if file is not None:
            raise UserError("--proxy-password-file needs --proxy")
        return None
    return Proxy.of(url, None if file is None else _line_of(file))


def _line_of(file: str) -> str:
    """Returns the password in a file."""
    try:
        return Path(file).read_text(encoding="utf-8").rstrip("\r\n")
    except (OSError, UnicodeDecodeError) as error:
        raise UserError(f"cannot read the password from {file}: {error}") from None


def _query(url: str) -> dict[str, str]:
    """Returns the URL's parameters. Raises: UserError for an unknown or impossible parameter."""
    text = _parts(url).query
    try:
        query = dict(parse_qsl(text, keep_blank_values=True, strict_parsing=bool(text)))
    except ValueError:
        raise UserError(
            "in the broker's URL, the part after the question mark must look like heartbeat=30&…"
        ) from None
    for name, value in query.items():
        if name not in _KNOWN:
            near = closest_name(name, _KNOWN)
            meant = (
                f"did you mean {near}?" if near else f"the known parameters are {', '.join(_KNOWN)}"
            )
            raise UserError(f"the broker's URL has an unknown parameter {name[:40]!r}: {meant}")
        if name == "verify" and value != "verify_peer":
            raise UserError(
                "Fluffle always checks the server's certificate: set verify=verify_peer, or "
                "remove verify"
            )
        if name == "auth_mechanism" and value.lower() not in _MECHANISMS:
            raise UserError(f"auth_mechanism must be {' or '.join(_MECHANISMS)}")
    return query


def add_url_parameters(
    url: str,
    ca: Path | None = None,
    cert: Path | None = None,
    key: Path | None = None,
    password: Path | None = None,
    proxy: str | None = None,
    proxy_password: Path | None = None,
) -> str:
    """Add parameters to a broker's URL: the proxy, and the files with passwords and certificates.
    If the URL already has a parameter, its value stays the same.

    Raises: UserError, for example if the password's file is missing.
    """
    urls = split_cluster_url(url)
    if len(urls) > 1:
        files = ca, cert, key, password, proxy, proxy_password
        return ",".join(add_url_parameters(alternative, *files) for alternative in urls)
    parts = _parts(url)
    paths = {"cacertfile": ca, "certfile": cert, "keyfile": key}
    if password is not None and parts.password is None:
        _password_of(parts, str(password))
        paths["password_file"] = password
    options = {name: str(path.absolute()) for name, path in paths.items() if path is not None}
    if proxy and "proxy" not in dict(parse_qsl(parts.query)):
        proxy_password_file = str(proxy_password.absolute()) if proxy_password else None
        _proxy_of(proxy, proxy_password_file)
        options["proxy"] = proxy
        if proxy_password_file:
            options["proxy_password_file"] = proxy_password_file
    elif proxy_password is not None and not proxy:
        _proxy_of(None, str(proxy_password))
    query = urlencode([*parse_qsl(parts.query), *options.items()]) if options else parts.query
    return urlunsplit(parts._replace(query=query))


class _Certified(ExternalCredentials):  # type: ignore[misc]
    """Logs in with the certificate. ``username`` is the expected name of its owner."""

    def __init__(self, username: str) -> None:
        super().__init__()
        self.username = username


def _context(tls: dict[str, str]) -> ssl.SSLContext:
    ca, cert, key = (tls.get(name) for name in ("cacertfile", "certfile", "keyfile"))
    try:
        context = ssl.create_default_context(cafile=ca)
    except (OSError, ssl.SSLError) as error:
        raise UserError(
            f"cannot read the authority's certificate from {ca}: {_why(error)}"
        ) from None
    if key and not cert:
        raise UserError(
            f"there is a key, {key}, but no certificate: name its certificate with --tls-cert"
        )
    if cert:
        try:
            context.load_cert_chain(cert, key, password=tls.get("password") or _no_password)
        except (OSError, ssl.SSLError) as error:
            raise UserError(
                f"cannot use the certificate {cert} with the key {key or cert}: {_why(error)}"
            ) from None
    return context


def _no_password() -> str:
    raise UserError(
        "the key of the client certificate is encrypted: use an unencrypted key that only you can "
        "read, or add the key's password (password= in the broker's URL)"
    )


def _why(error: OSError) -> str:
    reason = getattr(error, "reason", None)
    return str(reason or error.strerror or error).replace("_", " ").lower()


def _no_url() -> InvalidUrl:
    return InvalidUrl("the broker's URL must look like amqp://user:password@host:5672/vhost")
