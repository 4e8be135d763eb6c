"""Keeps an object, such as a trainer, until the plan changes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fluffle.schemas import Plan
    from fluffle.worker.tasks.task import Task


@dataclass(slots=True)
class _Entry[T]:
    plan: Plan
    task: Task | None
    value: T

    def is_for(self, plan: Plan, task: Task | None) -> bool:
        return self.task is task and (self.plan is plan or self.plan == plan)


class PlanCache[T]:
    """Creates an object, such as a trainer, for a plan. As long as the plan stays the same, the
    same object is used again.
    """

    def __init__(self, make: Callable[[Plan], T]) -> None:
        self._make = make
        self._entry: _Entry[T] | None = None

    def of(self, plan: Plan, task: Task | None = None) -> T:
        """Returns the object for this plan. Makes a new object only if the plan or the task has
        changed since the last call.

        Raises: the errors of ``make``.
        """
        entry = self._entry
        if entry is not None and entry.is_for(plan, task):
            entry.plan = plan  # each version brings a copy, and to compare copies takes long
            return entry.value
        # Free the old object before making a new one.
        del entry
        self.clear()
        value = self._make(plan)
        self._entry = _Entry(plan, task, value)
        return value

    def clear(self) -> bool:
        """Drop the object, so that ``of`` makes a new one. Returns whether there was one."""
        entry, self._entry = self._entry, None
        return entry is not None
