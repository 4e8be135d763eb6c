"""Guards the arguments that take a list. Python would take a dict's keys, and ignore its values."""

import inspect
import re
from collections.abc import Mapping
from numbers import Real
from typing import Any

from fluffle.base.errors import UserError


def as_lists(
    signature: inspect.Signature, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Returns the arguments of a call. A dict that numbers the ``classes`` becomes their list.

    Raises: UserError for any other dict where the annotations allow only a sequence.
    """

    def listed(name: str, value: Any) -> Any:
        if not isinstance(value, Mapping):
            return value
        text = str(signature.parameters[name].annotation)
        takes_list = re.search(r"Sequence\[|tuple\[str", text) and "Mapping[" not in text
        return _listed(name, value) if takes_list else value

    first = [
        *map(listed, signature.parameters, args, strict=False),
        *args[len(signature.parameters) :],
    ]
    return first, {name: listed(name, value) for name, value in kwargs.items()}


def _listed(name: str, given: Mapping[Any, Any]) -> tuple[Any, ...]:
    if name != "classes":
        raise UserError(
            f"{name}= takes a list, and would ignore the values of a dict. Pass a list."
        )
    if (classes := in_order_of_numbers(given)) is None:
        raise UserError(
            "classes= is a dict that does not give each class its own number, from 0 on. Pass a "
            "list of the classes as the data name them. To join or rename classes, change the data."
        )
    return classes


def in_order_of_numbers(given: Mapping[Any, Any]) -> tuple[Any, ...] | None:
    """Returns the names that a dict numbers from 0 on; None for any other dict.

    >>> in_order_of_numbers({"ill": 1, "well": 0}), in_order_of_numbers({1: "ill", 0: "well"})
    (('well', 'ill'), ('well', 'ill'))
    """
    for names, numbers in ((given.keys(), given.values()), (given.values(), given.keys())):
        if all(isinstance(one, Real) for one in numbers) and {*numbers} == {*range(len(given))}:
            by_number = dict(zip(numbers, names, strict=True))
            return tuple(by_number[number] for number in range(len(given)))
    return None
