"""A run's private server starts again if it ends."""

from pathlib import Path

import psutil
import pytest

from fluffle.broker.admin.restarted_server import kept_running
from tests.integration.processes import wait_until
from tests.node import Node


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_killed_server_starts_again_and_ends_with_the_context(tmp_path: Path) -> None:
    with kept_running(Node(tmp_path)) as node:
        children = psutil.Process(node._process.pid).children(recursive=True)
        (server,) = (one for one in children if one.name().startswith("beam"))
        server.kill()
        server.wait()
        wait_until(node._answers)
    assert not node.is_running
