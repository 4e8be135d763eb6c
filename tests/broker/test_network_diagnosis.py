"""A site's check tells faults of certificates from a proxy that inspects TLS."""

import select
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from fluffle.broker.admin.network_diagnosis import IT, ORGANISER, HopFailed, Route
from fluffle.broker.rabbitmq.amqp.broker_url import parameters_of
from fluffle.broker.rabbitmq.amqp.http_proxy import ProxyParameters
from tests.broker.conftest import PATIENCE_S
from tests.broker.tls import TOMORROW, YESTERDAY, Certificates, SecureNode
from tests.broker.tls_server import certificates as certificates
from tests.broker.tls_server import node as node


class LateSocket(ssl.SSLSocket):
    """The server's refusal always arrives before the client's first bytes leave."""

    def sendall(self, data, flags=0):
        select.select([self], [], [], PATIENCE_S)
        with suppress(OSError):  # the server's reset may have done this already
            socket.socket.shutdown(self, socket.SHUT_WR)
        super().sendall(data, flags)


def failure_of(broker: ProxyParameters) -> HopFailed:
    with pytest.raises(HopFailed) as caught:
        list(Route(broker).hops())
    return caught.value


@pytest.mark.slow
@pytest.mark.rabbitmq
@pytest.mark.parametrize("version", ["TLSv1_2", "TLSv1_3"])
@pytest.mark.parametrize("cert", [None, "expired", "stranger"])
def test_a_refused_certificate_of_the_site_is_named(
    node: SecureNode, certificates: Certificates, version: str, cert: str | None
) -> None:
    broker = parameters_of(f"amqps://lab:word@{node.address}/?{certificates.query(cert=cert)}")
    broker.ssl_options.context.maximum_version = ssl.TLSVersion[version]
    for kind in (ssl.SSLSocket, LateSocket):
        broker.ssl_options.context.sslsocket_class = kind
        assert "valid certificate of this site" in str(failure_of(broker))


@contextmanager
def served(authority: trustme.CA) -> Iterator[ProxyParameters]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("localhost").configure_cert(context)
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield parameters_of(f"amqps://lab:word@localhost:{server.server_port}/")
        finally:
            server.shutdown()


def test_an_authority_without_key_usage_is_named() -> None:
    authority = trustme.CA()
    whole = x509.load_pem_x509_certificate(authority.cert_pem.bytes())
    kept = [one for one in whole.extensions if not isinstance(one.value, x509.KeyUsage)]
    lacking = x509.CertificateBuilder(
        whole.issuer, whole.subject, whole.public_key(), 1, extensions=kept
    )
    lacking = lacking.not_valid_before(YESTERDAY).not_valid_after(TOMORROW)
    signed = lacking.sign(load_pem_private_key(authority.private_key_pem.bytes(), None), SHA256())
    with served(authority) as broker:
        context = broker.ssl_options.context
        context.load_verify_locations(cadata=signed.public_bytes(Encoding.DER))
        failure = failure_of(broker)
    assert "key usage" in str(failure)
    assert ORGANISER in failure.helper


def test_no_certificate_is_blamed_for_a_missing_cipher() -> None:
    with served(trustme.CA()) as broker:
        broker.ssl_options.context.maximum_version = ssl.TLSVersion.TLSv1_2
        broker.ssl_options.context.set_ciphers("aRSA")
        failure = failure_of(broker)
    assert "handshake failure" in str(failure)
    assert failure.helper == IT
