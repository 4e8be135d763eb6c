"""Fixtures for a server that demands TLS."""

from collections.abc import Iterator

import pytest

from tests.broker.tls import PASSWORD, SITE, Certificates, SecureNode


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(scope="module")
def node(certificates: Certificates) -> Iterator[SecureNode]:
    with SecureNode(certificates) as node:
        node.add_user(SITE, PASSWORD, ".*", ".*", ".*")
        yield node
