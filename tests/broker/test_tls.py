"""TLS, mutual TLS and certificates instead of passwords, against a server that asks for them."""

import socket
import ssl
import threading
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote, quote_plus

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

import fluffle as fl
from fluffle.broker.admin.private_server import Node
from fluffle.broker.errors import AccessRefused, BrokerUnreachable
from fluffle.broker.rabbitmq.amqp.broker_url import add_url_parameters, parameters_of, secrets_of
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.transport import Envelope
from fluffle.doctor.rabbitmq import find_broker
from fluffle.schemas import UserError
from tests.broker.conftest import PATIENCE_S
from tests.broker.tls import PASSWORD, SITE, Certificates, SecureNode
from tests.broker.tls_server import certificates as certificates
from tests.broker.tls_server import node as node

pytestmark = pytest.mark.rabbitmq

USER = f"{SITE}:{quote(PASSWORD, safe='')}"


def says_why(url: str, timeout_s: float = 4.0) -> str:
    """What a person is told, in one line without the password."""
    broker = RabbitMQBroker(url, connect_timeout_s=timeout_s)
    with pytest.raises((AccessRefused, BrokerUnreachable)) as caught:
        broker.worker("w", 1).close()
    line = str(caught.value)
    assert "\n" not in line
    assert PASSWORD not in line
    return line


@pytest.mark.slow
@pytest.mark.parametrize("user", [USER, SITE], ids=["password", "certificate"])
def test_messages_travel_over_mutual_tls_with_the_name_that_the_broker_vouches_for(
    node: SecureNode, certificates: Certificates, federation: str, user: str
) -> None:
    # Given an aggregator and a site over mutual TLS, who are known by a password or a certificate
    url = f"amqps://{user}@{node.address}/%2F?{certificates.query(cert='site')}"
    broker = RabbitMQBroker(url, federation)
    with closing(broker.aggregator()) as leader, closing(broker.worker(SITE, 1)) as site:
        assert leader.lead(PATIENCE_S)
        leader.consume(1)
        # When the site sends something
        site.submit(Envelope(b"hello", "client-update", "u1"))
        # Then it arrives in its name
        delivery = leader.receive(PATIENCE_S)
    assert delivery is not None
    assert (delivery.envelope.body, delivery.envelope.user_id) == (b"hello", SITE)


@pytest.mark.slow
def test_a_loop_joins_with_the_brokers_certificate_and_a_password_file(
    node: SecureNode, certificates: Certificates, federation: str, tmp_path: Path
) -> None:
    url = f"amqps://{SITE}@{node.address}/%2F?{certificates.query(ca=None, cert='site')}"
    (tmp_path / "password").write_text(PASSWORD)
    files = {"tls_ca": certificates.file("ca.pem"), "password_file": tmp_path / "password"}
    with fl.join(url, name=SITE, federation=federation, **files):
        assert SITE in node.ctl("list_connections", "user")


@pytest.mark.slow
def test_a_certificate_of_another_name_does_not_speak_for_it(
    node: SecureNode, certificates: Certificates, federation: str
) -> None:
    query = certificates.query(cert="site")
    with closing(
        RabbitMQBroker(f"amqps://{SITE}@{node.address}/?{query}", federation).aggregator()
    ) as leader:
        assert leader.lead(PATIENCE_S)
        # When somebody with the certificate of one site says that it is another
        other = RabbitMQBroker(f"amqps://hospital-8@{node.address}/?{query}", federation)
        refused = pytest.raises(AccessRefused, match="names another user")
        # Then it is told, and nothing is sent
        with closing(other.worker("hospital-8", 1)) as port, refused:
            port.submit(Envelope(b"forged", "client-update", "u1"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ca", "cert", "says"),
    [
        ("other-ca.pem", "site", "not signed by a trusted authority"),
        (None, "site", "not signed by a trusted authority"),
        ("ca.pem", None, "needs a client certificate"),
        ("ca.pem", "stranger", "or it refuses"),
        ("ca.pem", "expired", "because the certificate has expired"),
    ],
)
def test_certificates_that_do_not_fit_are_told_apart(
    node: SecureNode, certificates: Certificates, ca: str | None, cert: str | None, says: str
) -> None:
    assert says in says_why(f"amqps://{USER}@{node.address}/%2F?{certificates.query(ca, cert)}")


@pytest.mark.slow
def test_a_server_by_another_name_is_not_believed_unless_we_say_which(
    node: SecureNode, certificates: Certificates
) -> None:
    url = f"amqps://{USER}@127.0.0.1:{node.tls_port}/%2F?{certificates.query(cert='site')}"
    assert "is for another host name" in says_why(url)
    broker = RabbitMQBroker(f"{url}&server_name_indication=localhost")
    broker.worker("w", 1).close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "says"),
    [("expired-server", "has expired"), ("early-server", "check this machine's clock")],
)
def test_a_server_whose_certificate_is_not_valid_today_is_not_believed(
    certificates: Certificates, name: str, says: str
) -> None:
    # Given anything that shows the certificate: nobody gets further with it
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    names = [certificates.file(f"{name}.{part}") for part in ("pem", "key")]
    context.load_cert_chain(*names)
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def greet() -> None:
            with suppress(OSError):
                while True:
                    with listener.accept()[0] as one, suppress(ssl.SSLError):
                        context.wrap_socket(one, server_side=True)

        threading.Thread(target=greet, daemon=True).start()
        port = listener.getsockname()[1]
        url = f"amqps://{USER}@localhost:{port}/%2F?{certificates.query()}"
        assert says in says_why(url)
        # And the doctor does not ask whether the port is open
        found = find_broker(url, "fluffle")
        assert says in found.found
        assert not found.get
        listener.shutdown(socket.SHUT_RDWR)


@pytest.mark.slow
def test_tls_and_none_do_not_meet(node: SecureNode, certificates: Certificates) -> None:
    assert "the port may need TLS" in says_why(f"amqp://{USER}@{node.address}/%2F")
    plain = f"amqps://{USER}@localhost:{node.tcp_port}/%2F?{certificates.query()}"
    assert "does not use TLS" in says_why(plain)


@pytest.mark.slow
def test_a_wrong_password_is_said_over_tls_too(
    node: SecureNode, certificates: Certificates
) -> None:
    url = f"amqps://{SITE}:wrong@{node.address}/%2F?{certificates.query(cert='site')}"
    assert f"refused the user '{SITE}'" in says_why(url)


# ---- no server needed


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("amqps://site@host/", "no password for the user 'site'"),
        ("amqp://site@host/?cacertfile=ca.pem", "not amqp://"),
        (
            "amqps://site:pw@host/?cacertfile=/none/ca.pem",
            "cannot read the authority's certificate",
        ),
        ("amqps://site:pw@host/?certfile=/none/c.pem", "cannot use the certificate /none/c.pem"),
        ("amqps://site:pw@host/?keyfile=c.key", "name its certificate"),
        (
            "amqps://site:pw@host/?unknown=1",
            "an unknown parameter 'unknown': the known parameters are cacertfile",
        ),
        ("amqps://site:pw@host/?heartbaet=5", "did you mean heartbeat?"),
        ("amqps://site:pw@host/?verify=verify_none", "Fluffle always checks"),
        ("amqp://site:pw@host/?auth_mechanism=gssapi", "auth_mechanism must be plain or external"),
        ("amqp://site:pw@host/?auth_mechanism=external", "needs a client certificate"),
        ("amqp://site:pw@host/?connection_timeout=soon", "not a number of milliseconds"),
        ("amqp://site:pw@host/?heartbeat=soon", "must look like amqp://"),
        ("amqp://site:12/pw@host/v", "write them as %2F"),
        ("amqp://site:5672/pw@x@host/v", "write them as %2F"),
        ("amqp://site:1#pw@host/v", "write them as %2F"),
        ("amqp://site:1?pw=1@host/v", "write them as %2F"),
        ("amqp://site:[pw@host/v", "write them as %2F"),
        ("http://site:pw@host/", "must look like amqp://"),
        ("amqps://site:pw@host:port/", "must look like amqp://"),
    ],
)
def test_a_url_that_cannot_be_used_is_said_without_its_password(url: str, says: str) -> None:
    with pytest.raises(UserError) as caught:
        parameters_of(url)
    assert says in str(caught.value)
    assert "pw" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "found"),
    [
        ("heartbeat=15", {"heartbeat": 15}),
        ("connection_timeout=5000", {"socket_timeout": 5, "stack_timeout": 5}),
        ("channel_max=64", {"channel_max": 64}),
        ("auth_mechanism=plain", {"host": "host"}),
        ("verify=verify_peer&fail_if_no_peer_cert=true", {"host": "host"}),
        ("blocked_connection_timeout=9", {"blocked_connection_timeout": 9}),
    ],
)
def test_parameters_of_rabbitmqs_uris_are_taken(query: str, found: dict[str, Any]) -> None:
    parameters = parameters_of(f"amqps://site:pw@host/v?{query}")
    assert {name: getattr(parameters, name) for name in found} == found
    assert parameters.credentials.password == "pw"


def test_an_address_of_ipv6_is_one() -> None:
    assert parameters_of("amqp://site:pw@[::1]:5673/v").host == "::1"


@pytest.mark.slow
def test_an_encrypted_key_is_an_error_and_no_question(
    certificates: Certificates, tmp_path: Path
) -> None:
    # Given a site's key with a password on it
    plain = load_pem_private_key(certificates.file("site.key").read_bytes(), None)
    secret = BestAvailableEncryption(b"secret")
    key = tmp_path / "encrypted.key"
    key.write_bytes(plain.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, secret))
    # Then nobody waits at a prompt
    with pytest.raises(UserError, match="the key of the client certificate is encrypted"):
        parameters_of(f"amqps://site@host/?certfile={certificates.file('site.pem')}&keyfile={key}")


def test_what_is_kept_in_files_completes_a_url(tmp_path: Path) -> None:
    # Given a password in a file, as an editor leaves it, and certificates
    password = tmp_path / "password"
    password.write_text(f"{PASSWORD}\n")
    ca, cert, key = (tmp_path / name for name in ("ca.pem", "site.pem", "site key.pem"))
    # When a URL is completed
    url = add_url_parameters(f"amqps://{SITE}@host/v?heartbeat=5", ca, cert, key, password)
    # Then it names all of them, escaped, and the secret is in none
    assert url == (
        f"amqps://{SITE}@host/v?heartbeat=5&cacertfile={quote(str(ca), safe='')}"
        f"&certfile={quote(str(cert), safe='')}&keyfile={quote_plus(str(key))}"
        f"&password_file={quote(str(password), safe='')}"
    )
    assert secrets_of(url) == (ca, cert, key, password)
    assert parameters_of(f"amqp://{SITE}@host?password_file={password}").credentials.password == (
        PASSWORD
    )
    # And a password that is there already stays
    assert add_url_parameters("amqp://a:b@host", None, None, None, password) == "amqp://a:b@host"


def test_a_password_file_that_is_not_there_or_for_nobody_is_said(tmp_path: Path) -> None:
    none = tmp_path / "none"
    with pytest.raises(UserError, match="cannot read the password from"):
        add_url_parameters("amqp://site@host", None, None, None, none)
    with pytest.raises(UserError, match="needs a user"):
        add_url_parameters("amqp://host", None, None, None, none)


def test_a_node_of_our_own_needs_none_of_this(rabbitmq: Node) -> None:
    parameters = parameters_of(rabbitmq.url)
    assert parameters.ssl_options is None
    assert parameters.credentials.username == "fluffle"
    assert parameters.virtual_host == "/"
