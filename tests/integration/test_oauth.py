"""A run whose processes have OAuth 2 tokens of a few seconds as passwords."""

import time
from pathlib import Path

import pytest

from tests.broker.tokens import Issuer, TokenNode, all_along
from tests.chaos.independent_checker import doubts, in_queues
from tests.integration.processes import Start, verified, wait_for_version, wait_until

pytestmark = [pytest.mark.rabbitmq, pytest.mark.tensorflow, pytest.mark.nightly]

EXPERIMENT = """
[experiment]
name = "expiries"
versions = 100000
max_minutes = 1.5
[task]
name = "digits-lr"
clients = 6
[evaluation]
every_updates = 0
"""
#: Seconds: how long a token lives, and from one to the next.
LIFE_S, RENEWED_S = 8, 1.5
#: Of an aggregator and of a worker.
CONNECTIONS = 4


def test_a_hundred_expiries_lose_nothing_and_interrupt_nobody(
    start: Start, federation: str, tmp_path: Path
) -> None:
    # Given an aggregator and a worker with tokens in files, renewed all along
    experiment, out = tmp_path / "tokens.toml", tmp_path / "out"
    experiment.write_text(EXPERIMENT)
    mine = f"{federation}.worker.worker-*"
    shared = ("latest-model", "global-model", "assignments")
    rights = ("configure", "write", "read")
    scopes = {
        "aggregator": [f"{right}:%2F/{federation}.*" for right in rights],
        "worker": [
            *(f"{right}:%2F/{mine}" for right in rights),
            f"write:%2F/{federation}.submit",
            *(f"read:%2F/{federation}.{name}" for name in shared),
        ],
    }
    issuer, expiries = Issuer(), list[float]()

    def renew() -> None:
        for user, allowed in scopes.items():
            issuer.renew(tmp_path / f"{user}.token", issuer.token(user, LIFE_S, allowed))
        expiries.append(int(time.time()) + LIFE_S)

    def expired(since: float) -> int:
        """On all connections."""
        return CONNECTIONS * len([at for at in expiries if since < at < time.time()])

    with TokenNode(issuer, tmp_path / "key.pem") as node, all_along(renew, RENEWED_S):

        def where(user: str) -> tuple[object, ...]:
            token = ("--password-file", tmp_path / f"{user}.token")
            return ("--broker", node.url_of(user), *token, "--federation", federation)

        def connections() -> list[str]:
            return sorted(
                node.ctl("list_connections", "user", "pid", "--no-table-headers").splitlines()
            )

        aggregator = start("aggregator", experiment, *where("aggregator"), "--out", out, "--json")
        journal = tmp_path / "journal"
        worker = start("worker", *where("worker"), "--name", "worker-0", "--journal", journal)
        wait_for_version(out, 1, aggregator, worker)
        # When that goes on while a hundred tokens expire on their connections
        began, before = time.time(), connections()
        assert len(before) == CONNECTIONS
        wait_until(lambda: expired(began) >= 100, aggregator, worker)
        # Then the connections are the same
        assert connections() == before
        # And the run ends well, nobody noticed, and all that was confirmed is there
        assert aggregator.wait() == 0, aggregator.output
        assert worker.wait() == 0, worker.output
        waiting = in_queues(node.url, federation)  # came when the run was over
    for one in (aggregator, worker):
        log = [line for line in one.output.splitlines() if not line.startswith("{")]
        assert not [line for line in log if "lost" in line or "its token" in line]
    assert aggregator.summary()["updates_counted"] > 0
    verified(start, out)
    assert doubts(out, [journal], waiting) == []
