"""Gives one client the training examples of all clients, for the pooled baseline."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from fluffle.base.errors import describe
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.task import StreamedTask, Task

_log = logging.getLogger(__name__)

_OWN_EXAMPLES = "the task does not take a client's examples from client_indices(client)"


class CannotPool(Exception):
    """The reason why Fluffle cannot give a task's examples to one client."""


class PooledIndices:
    """Stands in for a task's ``client_indices``."""

    def __init__(self, task: Task) -> None:
        """Raises: CannotPool."""
        has_no_indices = (
            type(task).dataset is ArrayTask.dataset
            and type(task).client_indices is Task.client_indices
        )
        if has_no_indices or isinstance(task, StreamedTask):
            raise CannotPool(_OWN_EXAMPLES)
        parts = []
        for client in range(task.clients):
            try:
                parts.append(task.client_indices(str(client)))
            except Exception as error:  # the run has trained without this client, too
                _log.warning(f"The pooled examples lack client {client}: {describe(error)}")
        if not parts:
            raise CannotPool("client_indices fails for each client")
        self._indices = np.unique(np.concatenate(parts)).astype(np.int32)
        self.was_asked = False

    def __call__(self, client: str) -> Indices:
        self.was_asked = True
        return self._indices


@contextmanager
def pool_clients(task: Task) -> Iterator[None]:
    """Inside this context, every client has the examples of all clients. Raises: CannotPool, also
    at the end, if no training has asked for these examples.

    The method is replaced, because a user's task may override it or call it itself.
    """
    indices = PooledIndices(task)
    vars(task)["client_indices"] = indices
    try:
        yield
    finally:
        del vars(task)["client_indices"]
    if not indices.was_asked:
        raise CannotPool(_OWN_EXAMPLES)
