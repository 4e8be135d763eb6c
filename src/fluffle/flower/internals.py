"""Every private name of Flower that Fluffle uses, and the one way to replace a part of Flower or of
an app. A new release of Flower may change these names.
"""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import Any


def replace_member(stack: ExitStack, owner: Any, name: str, ours: Any) -> None:
    """Give a class or a module another member, until ``stack`` ends. Raises: AttributeError if it
    has no member with this name, for example in a new release of Flower.
    """
    getattr(owner, name)
    if name in vars(owner):
        stack.callback(setattr, owner, name, vars(owner)[name])
    else:  # the class inherits it
        stack.callback(delattr, owner, name)
    setattr(owner, name, ours)


def set_message_id(metadata: Any, message_id: str) -> None:
    """Give a message its id. Flower offers no other way."""
    vars(metadata)["_message_id"] = message_id


def is_watching_nodes() -> bool:
    """Returns whether this is the thread with which Flower updates its client manager."""
    return "_update_client_manager" in threading.current_thread().name


def parts_of(client_app: Any) -> Iterator[Any]:
    """Yields the ClientApp's functions and mods. Flower keeps the mods only in closures."""
    waiting = [getattr(client_app, "_call", None)]
    waiting += getattr(client_app, "_registered_funcs", {}).values()
    seen: set[int] = set()
    while waiting:
        part = waiting.pop()
        if not callable(part) or id(part) in seen:
            continue
        seen.add(id(part))
        yield part
        for cell in getattr(part, "__closure__", None) or ():
            with suppress(ValueError):  # the variable has no value yet
                waiting.append(cell.cell_contents)
