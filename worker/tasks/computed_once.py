"""A property that is computed once, even if several threads ask for it at the same time."""

from functools import cached_property
from typing import Any, Self, overload

from fluffle.base.global_random import ONE_AT_A_TIME


class computed_once[T](cached_property[T]):
    """For a value that comes from the user's code, which may draw from the global generators. It
    has their lock, because a second lock could be taken in the other order.
    """

    @overload
    def __get__(self, instance: None, owner: type[Any] | None = None) -> Self: ...
    @overload
    def __get__(self, instance: object, owner: type[Any] | None = None) -> T: ...
    def __get__(self, instance: object, owner: type[Any] | None = None) -> Self | T:
        if instance is None:
            return self
        with ONE_AT_A_TIME:
            return super().__get__(instance, owner)
