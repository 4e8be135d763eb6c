"""Finds a client with which a task can be tried, because any single client may be bad."""

from collections.abc import Callable, Sized

#: If so many clients raise an error, the task has a mistake.
_TRIED_CLIENTS = 10


def first_usable_client(number: int, examples_of: Callable[[str], Sized | int]) -> str:
    """Returns the first client that has examples, or "0" if the first clients have none.

    number: that of the task's clients. examples_of: returns a client's examples, or their number.
    Raises: the error of client 0, if each of the first clients raises an error.
    """
    clients = [str(one) for one in range(min(max(number, 1), _TRIED_CLIENTS))]
    errors: list[Exception] = []
    for client in clients:
        try:
            examples = examples_of(client)
            if len(examples) if isinstance(examples, Sized) else examples:
                return client
        except Exception as error:
            errors.append(error)
    if len(errors) == len(clients):
        raise errors[0]
    return "0"
