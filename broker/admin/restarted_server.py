"""Starts a run's private RabbitMQ server again if it ends, because nobody else would."""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from fluffle.base.errors import UserError
from fluffle.base.threads import background_thread
from fluffle.broker.admin.private_server import Node

_log = logging.getLogger(__name__)

_CHECK_S = 0.5
#: The pause after a start that has failed, for example on a full disk.
_RETRY_S = 30.0


@contextmanager
def kept_running(node: Node) -> Iterator[Node]:
    """Inside this context, the node runs. If it ends, it starts again with its data and ports."""
    with node, background_thread(partial(_watch, node), "private-node"):
        yield node


def _watch(node: Node, done: threading.Event) -> None:
    while not done.wait(_CHECK_S):
        if node.is_running:
            continue
        _log.warning("The private RabbitMQ node has ended, and starts again.")
        try:
            node.kill()  # what is left of it would hold the ports
            node.start()
        except (UserError, OSError) as error:
            _log.warning(
                f"The run waits, because {error}. Fluffle tries again in {_RETRY_S:.0f} s. If you "
                "stop the run, the same command resumes it."
            )
            done.wait(_RETRY_S)
