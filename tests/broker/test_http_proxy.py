"""Out through an HTTP proxy, by CONNECT, to a RabbitMQ with TLS on the only port that it opens.

The broker's port stands for 443. Its name is known to the proxy alone.
"""

import random
import ssl
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import astuple, replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from urllib.parse import quote

import pytest

from fluffle.broker.admin.permissions import site_rights
from fluffle.broker.admin.session import open_session
from fluffle.broker.errors import AccessRefused, BrokerUnreachable
from fluffle.broker.rabbitmq.amqp.broker_url import add_url_parameters
from fluffle.broker.rabbitmq.amqp.http_proxy import Proxy
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.topology import Topology
from fluffle.broker.transport import Envelope
from fluffle.commands.site_join import SiteOptions, _first_connection
from fluffle.schemas import UserError
from fluffle.site.setup.connection_check import ConnectionCheck
from fluffle.site.setup.folder import SiteFolder
from fluffle.site.setup.invitation import Invitation
from tests.broker.conftest import PATIENCE_S
from tests.broker.tls import PASSWORD, SITE, Certificates, SecureNode
from tests.connect_proxy import ConnectProxy

WORD = "pr0xy/@:?#%word"


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(scope="module")
def node(certificates: Certificates) -> Iterator[SecureNode]:
    with SecureNode(certificates, mutual=False) as node:
        node.add_user(SITE, PASSWORD, ".*", ".*", ".*")
        node.add_user("lab", PASSWORD, *astuple(site_rights(Topology(), "lab")))
        yield node


@pytest.fixture
def proxy(node: SecureNode) -> Iterator[ConnectProxy]:
    proxy = ConnectProxy(node.tls_port, "lab", WORD)
    yield proxy
    proxy.close()


def url_of(node: SecureNode, certificates: Certificates, port: int | None = None) -> str:
    """By a name that no name server knows; the certificate is for localhost."""
    user = f"{SITE}:{quote(PASSWORD, safe='')}"
    where = f"broker.invalid:{port or node.tls_port}"
    query = f"{certificates.query()}&server_name_indication=localhost"
    return f"amqps://{user}@{where}/%2F?{query}"


@pytest.fixture
def url(node: SecureNode, certificates: Certificates, proxy: ConnectProxy, tmp_path: Path) -> str:
    """As the options make it."""
    (tmp_path / "word").write_text(f"{WORD}\n")
    through = f"http://lab@127.0.0.1:{proxy.port}"
    return add_url_parameters(
        url_of(node, certificates), proxy=through, proxy_password=tmp_path / "word"
    )


@pytest.mark.nightly
@pytest.mark.rabbitmq
def test_updates_go_through_the_proxy_and_come_back_after_it_has_cut_them_off(
    node: SecureNode, certificates: Certificates, proxy: ConnectProxy, url: str, federation: str
) -> None:
    # Given a leader beside the broker, and a site that sees nothing but a proxy
    beside = url_of(node, certificates).replace("broker.invalid", "localhost")
    broker = RabbitMQBroker(url, federation)
    with closing(RabbitMQBroker(beside, federation).aggregator()) as leader:
        assert leader.lead(PATIENCE_S)
        leader.consume(1)
        with closing(broker.worker(SITE, 1)) as site:
            # When it sends, the proxy ends every connection, and it sends again
            for name in ("u1", "u2"):
                site.submit(Envelope(b"hello" * 100_000, "client-update", name))
                delivery = leader.receive(PATIENCE_S)
                # Then both arrive, in its name
                assert delivery is not None
                assert delivery.envelope.message_id == name
                assert delivery.envelope.user_id == SITE
                leader.ack([delivery])
                proxy.cut()
        # And the proxy was asked for the broker by its name, for each connection
    assert len(proxy.asked) >= 4
    assert set(proxy.asked) == {f"broker.invalid:{node.tls_port}"}
    # What looks at the broker for a while goes the same way
    with open_session(url, Topology(federation), "look"):
        pass


def says_why(url: str, timeout_s: float = PATIENCE_S) -> str:
    broker = RabbitMQBroker(url, connect_timeout_s=timeout_s)
    with pytest.raises((AccessRefused, BrokerUnreachable)) as caught:
        broker.worker("w", 1).close()
    line = str(caught.value)
    assert "\n" not in line
    assert WORD not in line
    with (
        pytest.raises((AccessRefused, BrokerUnreachable)),
        open_session(url, Topology("fluffle"), "look"),
    ):
        pass
    return line


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_who_is_not_let_through_is_told_why_in_a_line(
    node: SecureNode, certificates: Certificates, proxy: ConnectProxy, url: str, tmp_path: Path
) -> None:
    # A proxy that wants to know who we are, and does not know us
    bare = url_of(node, certificates)
    anonymous = says_why(add_url_parameters(bare, proxy=proxy.url))
    assert "answered 407" in anonymous
    assert "it needs a user and a password" in anonymous
    (tmp_path / "other").write_text("other")
    through = f"http://lab@127.0.0.1:{proxy.port}"
    stranger = add_url_parameters(bare, proxy=through, proxy_password=tmp_path / "other")
    assert "check the user 'lab' and the password" in says_why(stranger)
    # A port that it lets nobody to
    elsewhere = url.replace(f":{node.tls_port}", ":5671")
    assert "403 Forbidden for broker.invalid:5671: the proxy refuses this address" in says_why(
        elsewhere
    )
    # A broker that it cannot reach is tried again until the time is over
    proxy.answer = b"HTTP/1.1 502 Bad Gateway\r\n\r\n"
    assert "within 2 s: the proxy at 127.0.0.1" in says_why(url, 2)
    # What is no proxy, and a proxy that is not there
    proxy.answer = b"220 smtp.example.org\r\n"
    assert "is not an HTTP proxy" in says_why(url)
    nobody = add_url_parameters(bare, proxy="http://127.0.0.1:9")
    assert "cannot connect to the proxy at 127.0.0.1:9: Connection refused" in says_why(nobody, 2)


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_tls_is_with_the_broker_and_not_with_whom_the_proxy_leads_to(
    node: SecureNode, certificates: Certificates, proxy: ConnectProxy, url: str
) -> None:
    # The certificate has to be for the name in the URL, which the proxy does not choose
    assert "is for another host name" in says_why(
        url.replace("server_name_indication=localhost", "server_name_indication=broker.invalid")
    )


def site_at(port: int, certificates: Certificates, folder: Path) -> SiteFolder:
    authority = certificates.file("ca.pem").read_text()
    broker = f"amqps://lab@localhost:{port}/%2F"
    return SiteFolder.make(
        folder / "lab", Invitation("lab", broker, "fluffle", PASSWORD, authority)
    )


def failed_check(site: SiteFolder, hop: str) -> str:
    lines: list[str] = []
    with pytest.raises(UserError, match=f"the step '{hop}' has failed"):
        ConnectionCheck(site, None).run(lines.append)
    assert lines[-1].startswith("Send this to")
    shown = "\n".join(lines)
    assert WORD not in shown
    assert PASSWORD not in shown
    return shown


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_sites_check_names_the_first_hop_that_fails(
    node: SecureNode, certificates: Certificates, proxy: ConnectProxy, tmp_path: Path
) -> None:
    direct = site_at(node.tls_port, certificates, tmp_path)
    site = replace(direct, proxy=f"http://lab@127.0.0.1:{proxy.port}")
    (site.folder / "proxy-password").write_text(WORD)
    lines: list[str] = []
    ConnectionCheck(site, 100, update_bytes=5000).run(lines.append)
    passed = " ".join(line.split()[1] for line in lines[1:])
    assert passed == "name proxy TCP TLS login rights link time"
    assert lines[-1].endswith("takes about 50 s at the policy's bytes_a_second")
    # Each fault lies before the last one
    site.records("other").mkdir(parents=True)
    assert "'other.worker.lab." in failed_check(site, "rights")
    (site.folder / "password").write_text("wrong")
    assert "refused the user 'lab'" in failed_check(site, "login")
    plain = replace(direct, broker=f"amqps://lab@127.0.0.1:{node.tcp_port}/%2F")
    assert "not the broker's port for amqps://" in failed_check(plain, "TLS")
    proxy.answer = b"HTTP/1.1 503 Service Unavailable\r\n\r\n"
    assert "the proxy cannot reach the broker" in failed_check(site, "TCP")
    proxy.answer = b"HTTP/1.1 407 No\r\nProxy-Authenticate: Negotiate, NTLM\r\n\r\n"
    assert "a login with Negotiate or NTLM" in failed_check(site, "proxy")
    proxy.answer = b'HTTP/1.1 407 No\r\nProxy-Authenticate: NTLM, basic realm="a, b"\r\n\r\n'
    assert "check the user 'lab'" in failed_check(site, "proxy")
    assert "a..b was not found" in failed_check(replace(site, proxy="http://lab@a..b"), "name")


class BadRequest(BaseHTTPRequestHandler):
    def handle(self) -> None:
        self.rfile.read(8)
        self.wfile.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shown", "why"),
    [
        ("server", "a web server answers"),
        ("stranger", "is not trusted: a proxy inspects TLS"),
        ("early-server", "is not valid yet by this machine's clock"),
        ("expired-server", "has expired by this machine's clock"),
        ("site", "is for another host"),
    ],
)
def test_a_sites_check_tells_inspection_from_a_wrong_clock(
    shown: str, why: str, certificates: Certificates, tmp_path: Path
) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates.file(f"{shown}.pem"), certificates.file(f"{shown}.key"))
    with HTTPServer(("127.0.0.1", 0), BadRequest) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        text = failed_check(site_at(server.server_port, certificates, tmp_path), "TLS")
        server.shutdown()
    assert why in text
    assert ("O=trustme" in text) == (shown != "server")


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_only_a_site_that_stays_outlasts_a_proxys_refusal(
    proxy: ConnectProxy, url: str, tmp_path: Path
) -> None:
    proxy.answer = b"HTTP/1.1 403 Forbidden\r\n\r\n"
    unused = {"task": None, "data": None, "state": tmp_path, "metrics": ("", None)}
    site = SiteOptions(client=SITE, url=url, federation="fluffle", **unused)
    with pytest.raises(AccessRefused):
        _first_connection(RabbitMQBroker(url), site)
    with ThreadPoolExecutor() as threads:
        port = threads.submit(_first_connection, RabbitMQBroker(url), replace(site, stay=True))
        while len(proxy.asked) < 2 and not port.done():
            time.sleep(0.05)
        time.sleep(0.05)
        proxy.answer = b""
        with closing(port.result(PATIENCE_S)) as connected:
            assert not connected.waits()


def test_any_refusal_of_a_proxy_is_one_printable_line() -> None:
    pieces = [b"\r\nProxy-Authenticate:", b"NTLM", b" ", b",", b'"', b"\x1b", b"\xff", b"\r\n"]
    chance = random.Random(0)
    for _ in range(1000):
        answer = b"HTTP/1.1 407" + b"".join(chance.choices(pieces, k=12))
        objection = Proxy("proxy", 3128).objection(answer, "broker:443")
        assert isinstance(objection, AccessRefused)
        assert str(objection).isprintable()


def test_a_machines_proxy_for_http_is_not_taken_and_is_named_when_nothing_answers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "http://127.0.0.1:1")
    with pytest.raises(
        BrokerUnreachable, match="the environment variable HTTPS_PROXY names a proxy"
    ):
        RabbitMQBroker("amqp://a:b@127.0.0.1:9/", connect_timeout_s=0.1).worker("w", 1)


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("https://proxy:3128", "which Fluffle does not support"),
        ("socks5://proxy:1080", "must look like"),
        ("proxy:3128", "must look like"),
        ("http://proxy:port", "must look like"),
        ("http://proxy/path", "must look like"),
        ("http://lab@proxy", "no password for the proxy's user 'lab'"),
    ],
)
def test_what_is_no_proxy_is_refused(url: str, why: str) -> None:
    with pytest.raises(UserError, match=why):
        Proxy.of(url)
    with pytest.raises(UserError, match=why):
        add_url_parameters("amqp://a:b@host/", proxy=url)


def test_a_proxys_password_needs_a_proxy(tmp_path: Path) -> None:
    (tmp_path / "word").write_text("word")
    with pytest.raises(UserError, match="needs --proxy"):
        add_url_parameters("amqp://a:b@host/", proxy_password=tmp_path / "word")
    with pytest.raises(UserError, match="write the user into the proxy's URL"):
        Proxy.of("http://proxy:3128", "word")
    assert Proxy.of("http://lab:a%2Fb@[::1]:8080") == Proxy("::1", 8080, "lab", "a/b")
