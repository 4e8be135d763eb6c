"""Probes over HTTP: each path answers what it is asked, and no other does."""

import socket

import pytest

from fluffle.monitor.health_checks import Readiness, serve_probes
from fluffle.monitor.prometheus import new_registry
from tests.monitor.scraping import asked


def test_each_path_answers_for_itself() -> None:
    # Given a service that is starting
    readiness = Readiness()
    with serve_probes(new_registry(), 0, "127.0.0.1", readiness) as url:
        base = url.removesuffix("/metrics")
        # Then it lives, is not ready, and says why
        assert asked(f"{base}/livez") == (200, "ok\n")
        assert asked(f"{base}/healthz") == (200, "ok\n")
        assert asked(f"{base}/readyz") == (503, "starting\n")
        # When its broker is there
        readiness.waits = lambda: ""
        # Then it is
        assert asked(f"{base}/readyz") == (200, "ok\n")
        assert "process_cpu_seconds_total" in asked(url)[1]
        # And nothing else is answered
        for path in ("", "/", "/healthz/x", "/anything", "/metrics/x"):
            assert asked(f"{base}{path}")[0] == 404


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
def test_one_address_is_for_ipv6_and_ipv4() -> None:
    with serve_probes(new_registry(), 0, "::") as url:
        for host in ("[::1]", "127.0.0.1"):
            assert asked(url.replace("[::]", host).replace("/metrics", "/livez")) == (200, "ok\n")


@pytest.mark.parametrize("path", ["/livez", "/readyz"])
def test_a_probe_says_nothing_of_what_it_is_of(path: str) -> None:
    with serve_probes(new_registry(), 0, "127.0.0.1") as url:
        assert "fluffle" not in asked(url.replace("/metrics", path))[1]
