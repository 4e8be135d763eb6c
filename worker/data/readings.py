"""What was read for a task, for the checks of arrays that its code has computed.

``x / 255`` has lost the groups and the columns of its file, so these facts cannot travel with it.
They belong to the task whose code has read the file. A script reads before it has a task, and what
it has read since its last run belongs to the tasks that it then makes or first uses.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from numpy.typing import NDArray

from fluffle.schemas.metadata.table_encoding import LearntValues
from fluffle.worker.data import reader_log
from fluffle.worker.data.description import Description, Reading

#: Without this limit, a long session that reads many files would fill the memory.
_MAX_ENTRIES = 64


class ReaderEntry(NamedTuple):
    """The result of a reader, without anything of its rows."""

    source: str
    examples: int
    description: Description


@dataclass(eq=False)
class Readings:
    """What a script, a task's file or a task has read."""

    entries: list[ReaderEntry] = field(default_factory=list)
    #: The newest reading of each path and choice.
    files: dict[tuple[Path, str], Reading] = field(default_factory=dict)
    #: The numbers of named columns of all data. 0 stands for data without names.
    widths: set[int] = field(default_factory=set)
    #: The sizes of the data with groups.
    grouped: set[int] = field(default_factory=set)
    #: The sizes of the training parts with ``Division.depends_on_others``.
    dependent_splits: set[int] = field(default_factory=set)
    #: The classes of each training file, by its path without ``PART`` and by its target.
    training_classes: dict[tuple[str, str], tuple[str, ...]] = field(default_factory=dict)
    #: For a task: ``task.window``, whether a split has applied it, and ``task.learnt_values``.
    window: int | str | None = None
    has_used_window: bool = False
    learnt_values: LearntValues = field(default_factory=dict)

    def add(self, source: str, examples: int, description: Description) -> None:
        """Record a reader's result. It replaces an earlier reading of the same rows."""
        others = [one for one in self.entries if (one.source, one.examples) != (source, examples)]
        without_rows = replace(description, table=None, groups=None, times=None, files=None)
        self.entries = [*others, ReaderEntry(source, examples, without_rows)][-_MAX_ENTRIES:]
        if reading := description.reading:
            self.files[reading.path, reading.choice] = reading

    def note(self, description: Description) -> None:
        """Record that these data were made, by a reader or in another way."""
        self.widths.add(len(description.columns))
        if (groups := description.groups) is not None:
            self.grouped.add(len(groups))
            _groups_in_use[id(groups)] = groups

    def __or__(self, other: Readings) -> Readings:
        newer = {(one.source, one.examples): one for one in (*self.entries, *other.entries)}
        return Readings(
            [*newer.values()],
            self.files | other.files,
            self.widths | other.widths,
            self.grouped | other.grouped,
            self.dependent_splits | other.dependent_splits,
        )


class ClassReadings:
    """Belongs to a task's class, from the moment at which it is made."""

    def __init__(self) -> None:
        #: What was read where the class was made, and by the script until its first use.
        self.before = [current_readings()]
        #: The sizes of the data with groups that existed at the first use.
        self.grouped_sizes: set[int] | None = None
        self._of_tasks = Readings(training_classes=self.before[0].training_classes)

    def for_task(self) -> Readings:
        """Returns the readings of a new task of this class.

        It shares all but its entries with the others, because a module may cache what the first
        task has read. The entries are compared, and another task may have other files.
        """
        if self.grouped_sizes is None:
            self.grouped_sizes = {*map(len, [*_groups_in_use.values()])}
            self.before.append(_of_script)
        return replace(self._of_tasks, entries=[])


_of_script = Readings()
_of_task: ContextVar[Readings | None] = ContextVar("readings", default=None)
#: A notebook may keep data from before its last run, and compute a new task's arrays from them.
_groups_in_use: WeakValueDictionary[int, NDArray[Any]] = WeakValueDictionary()


def current_readings() -> Readings:
    """Returns the readings of the task whose code runs, or else of the script."""
    return _of_task.get() or _of_script


@contextmanager
def recorded_in(readings: Readings) -> Iterator[None]:
    """Inside this context, what is read belongs to these readings."""
    token = _of_task.set(readings)
    try:
        yield
    finally:
        _of_task.reset(token)


def end_run() -> None:
    """Let a script's next run log its lines again, and compare only its own files."""
    global _of_script
    _of_script = Readings(training_classes=_of_script.training_classes)
    reader_log.forget_logged()
