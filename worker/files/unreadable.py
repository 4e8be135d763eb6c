"""Decides what a row or a file costs that cannot be read: the whole reading, or only itself."""

from collections.abc import Iterator
from contextlib import contextmanager

from fluffle.base.errors import printable
from fluffle.schemas import UserError
from fluffle.worker.data.reading_context import reads_by_patient
from fluffle.worker.files.reading_summary import format_count


def uncovered_warnings(reader: str, remedy: str) -> list[str]:
    """Returns a site's warning for a reader that has no declared types to read a patient by."""
    why = "one patient can change the type of all values, or stop the reading"
    return [f"[dp_sgd] does not cover {reader}: {why}. {remedy}"] if reads_by_patient() else []


class Unreadable:
    """The rows or files that a reader leaves out, because one patient must not stop it."""

    def __init__(self, what: str) -> None:
        """what: such as "row"."""
        self._what = what
        self._count = 0
        self._first = ""

    def add(self, why: str, count: int = 1) -> None:
        """Raises: UserError, unless each patient is read alone."""
        if not reads_by_patient():
            raise UserError(why)
        self._count += count
        self._first = self._first or printable(why, 500)

    @contextmanager
    def left_out(self) -> Iterator[None]:
        """Inside this context, an error about a file goes to ``add``."""
        try:
            yield
        except (UserError, OSError) as error:
            if not reads_by_patient():
                raise
            self.add(str(error))

    @property
    def warnings(self) -> list[str]:
        """The number of rows or files, and the first reason. They are for the site's own log."""
        if not self._count:
            return []
        counted = format_count(self._count, self._what)
        return [f"[dp_sgd] leaves out {counted} that cannot be read: {self._first.rstrip('.')}"]

    def check_rest(self, count: int) -> None:
        """Raises: UserError with the first reason if nothing else could be read."""
        if self._count and not count:
            raise UserError(self._first)
