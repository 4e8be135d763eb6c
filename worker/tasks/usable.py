"""Finds a client with which a task can be tried, because any single client may be bad."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fluffle.worker.tasks.task import Task

#: If so many clients raise an error, the task has a mistake.
_TRIED_CLIENTS = 10


def first_usable_client(task: Task, count: Callable[[str], int] | None = None) -> str:
    """Returns the first client that has examples, or "0" if the first clients have none.

    count: returns a client's number of examples. Default: the length of ``client_indices``.
    Raises: the error of client 0, if each of the first clients raises an error.
    """
    clients = [str(number) for number in range(min(max(task.clients, 1), _TRIED_CLIENTS))]
    errors: list[Exception] = []
    for client in clients:
        try:
            if count(client) if count else len(task.client_indices(client)):
                return client
        except Exception as error:
            errors.append(error)
    if len(errors) == len(clients):
        raise errors[0]
    return "0"
