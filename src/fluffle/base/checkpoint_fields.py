"""Lets a class name the state that a simulation's checkpoint stores of its objects."""

from collections.abc import Mapping

#: For each stored name, the attribute that has its value. None: the value is no longer needed.
Saved = Mapping[str, str | None]


def saved_fields(*names: str, **renamed: str | None) -> Saved:
    """Returns the value for a class's attribute ``SAVED``.

    Users' checkpoints contain these names, so a name never changes and is never removed. If a
    checkpoint is older than a name, the attribute keeps the value that ``__init__`` has given it.

    names: stored names that are also the names of their attributes.
    renamed: the other stored names, each with its attribute of today, such as "part.number".
    """
    return {name: name for name in names} | renamed
