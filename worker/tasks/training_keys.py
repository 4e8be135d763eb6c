"""Gives an ``ArrayTask`` the table ``[training]``, and warns about keys that the task ignores."""

import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from pydantic import PrivateAttr

from fluffle.base.logs import WarnOnce
from fluffle.schemas.table_base import idle_keys
from fluffle.schemas.tables.learning_rate_schedules import Constant
from fluffle.schemas.tables.training import TrainingTable

_log = logging.getLogger(__name__)

#: The table of the training that runs in this thread.
OF_TURN: ContextVar[TrainingTable | None] = ContextVar("training", default=None)
#: The keys that only the task's own code can apply.
_FOR_THE_TASK = (
    *("epochs", "batch_size", "optimizer", "learning_rate", "momentum", "nesterov"),
    *("optimizer_parameters", "optimizer_state", "local_schedule", "version_schedule"),
    "micro_batch_size",
)


class _Watched(TrainingTable):
    """A table that notes which of its keys are read."""

    _read: set[str] = PrivateAttr(default_factory=set)

    @classmethod
    def of(cls, table: TrainingTable, read: set[str]) -> _Watched:
        watched = cls.model_construct(table.model_fields_set, **dict(table))
        watched._read = read
        return watched

    def __getattribute__(self, name: str) -> Any:
        if name in _FOR_THE_TASK:
            self._read.add(name)
        elif name in ("model_dump", "model_dump_json", "dict"):
            self._read.update(_FOR_THE_TASK)
        return super().__getattribute__(name)


class TrainingKeys:
    """The table ``[training]`` of one run, as all threads of a task see it."""

    def __init__(self, table: TrainingTable, arguments: Iterable[str] = ()) -> None:
        """arguments: the keys that ``train`` gets as arguments, and so need not read."""
        self.table = table
        self._read_elsewhere = set(arguments)
        #: The table for code outside ``train``.
        self.outside_turns = _Watched.of(table, self._read_elsewhere)
        self._has_checked = False
        self._warn = WarnOnce(_log, in_scripts=True)

    @contextmanager
    def turn(self, version: int) -> Iterator[None]:
        """Inside this context, this thread's table has the learning rate of this version. After
        the first training, warns about the keys that were not read.
        """
        table = self._scheduled(version)
        read: set[str] = set()
        token = OF_TURN.set(table if self._has_checked else _Watched.of(table, read))
        try:
            yield
        finally:
            OF_TURN.reset(token)
        if not self._has_checked:
            self._has_checked = True
            self._warn_about_others(read)

    def _scheduled(self, version: int) -> TrainingTable:
        """The schedule becomes constant, because a task may multiply the rate by it, too."""
        schedule = self.table.version_schedule
        if schedule is None:
            return self.table
        rate = self.table.rate * schedule.at(version)
        changes = {"learning_rate": rate, "version_schedule": Constant(kind="constant")}
        return self.table.model_copy(update=changes)

    def _warn_about_others(self, read_in_turn: set[str]) -> None:
        read = read_in_turn | self._read_elsewhere
        unread = chosen_keys(self.table) - read
        for key in _FOR_THE_TASK:
            if key in unread and key != "version_schedule":
                self._warn(
                    f"training.{key} has no effect, because the task's own code does not read it. "
                    f"Use self.training.{key} in train(), or remove the key."
                )
        is_applied = "learning_rate" in read_in_turn or "version_schedule" in self._read_elsewhere
        if self.table.version_schedule is not None and not is_applied:
            self._warn(
                "training.version_schedule has no effect, because train() does not read "
                "self.training.learning_rate. Read the rate in each training."
            )


def chosen_keys(table: TrainingTable) -> set[str]:
    """Returns the keys that the user is known to have set."""
    defaults = TrainingTable()
    # A table from a message or from a sweep's plan has all keys that have an effect.
    effective = defaults.model_dump(exclude_none=True).keys() - dict(idle_keys(table)).keys()
    named = set() if table.model_fields_set >= effective else table.model_fields_set
    return {
        key
        for key, value in table
        if value != getattr(defaults, key) or (key in named and value is not None)
    }
