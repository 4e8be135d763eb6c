"""Between two trainings, reads a site's changed data again, and tells the aggregator.

A new child reads them. So no cache of the task keeps old rows, no library's memory grows over the
months, and a sandbox sees a file that was replaced. If that child fails, the old one goes on.
"""

import logging
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager

from fluffle.base.errors import describe
from fluffle.broker import Envelope
from fluffle.schemas import Event, GlobalModel, UserError
from fluffle.site.service.context import SiteContext
from fluffle.site.service.progress_reports import ProgressReporter
from fluffle.site.training_process import process

_log = logging.getLogger(__name__)

#: An event may be lost, so it is repeated after so many seconds.
_REPEAT_S = 60.0
_MAX_PARTS = 10_000
#: Names in quotes, or else numbers and the plural's s.
_COUNTS = re.compile(r"('[^']*')|[\d,.]+|s\b")


class _RepeatedLines(logging.Filter):
    """Drops a line if earlier readings have said all of it, apart from its numbers."""

    def __init__(self) -> None:
        super().__init__()
        self._said: set[int] = set()
        self._said_earlier: frozenset[int] = frozenset()

    def begin_reading(self) -> None:
        """From now on, the lines so far are repetitions."""
        self._said_earlier = frozenset(self._said)

    def filter(self, record: logging.LogRecord) -> bool:
        """Returns whether the record passes."""
        parts = {hash(part) for part in _COUNTS.sub(r"\1", record.getMessage()).split("; ")}
        if len(self._said) < _MAX_PARTS:
            self._said |= parts
        return not parts <= self._said_earlier


class NewData:
    """Works only while ``SiteContext.follows_data``."""

    def __init__(self, site: SiteContext, reports: ProgressReporter) -> None:
        self._site = site
        self._reports = reports
        self._repeated_lines = _RepeatedLines()
        #: The leader and the edition of the last event, and when to repeat it.
        self._told: object = None
        self._repeat_at = 0.0

    @contextmanager
    def without_repeated_lines(self) -> Iterator[None]:
        """Inside this context, a child that reads the data again logs only what is new."""
        relay = logging.getLogger(process.__name__)
        relay.addFilter(self._repeated_lines)
        try:
            yield
        finally:
            relay.removeFilter(self._repeated_lines)

    def read_if_changed(self, model: GlobalModel) -> bool:
        """Returns whether the site has other rows now. model: the newest one."""
        site, data = self._site, self._site.data
        if not (data and data.sources and site.may_read_for(model) and data.watch.has_changed()):
            return False
        edition = data.edition
        with self._reports.during_request("reading of the data", model.run):
            data.watch.wait_for_rest()
            data.watch.begin()
            self._repeated_lines.begin_reading()
            try:
                site.read_again(site.task_choice.own_plan(model.plan))
            except process.Interrupted:
                return False
            except UserError as error:
                data.watch.fail()
                _warn(data.trouble, describe(error))
                data.trouble = describe(error)
        if data.edition == edition:
            return False
        _log.info("the data have changed, and the site has read them again")
        site.gate.forget_count()
        return True

    def tell(self, model: GlobalModel) -> None:
        """Tell this model's leader if no update has come from the present rows yet."""
        site = self._site
        edition = site.edition_for(model.plan)
        if not edition or edition == site.trained_edition:
            return
        if (model.run, edition) != self._told or time.monotonic() >= self._repeat_at:
            self._told, self._repeat_at = (model.run, edition), time.monotonic() + _REPEAT_S
            name = site.client
            event = Event(
                run=model.run, kind="new_data", worker=name, client=name, data_edition=edition
            )
            site.gate.emit(Envelope.of(event))


def _warn(before: str, why: str) -> None:
    if _COUNTS.sub(r"\1", why) != _COUNTS.sub(r"\1", before):
        _log.warning(f"the data have changed, but the site keeps its earlier rows: {why}")
