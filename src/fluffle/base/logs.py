"""Writes log records of ``fluffle`` as lines. Only the command line installs these handlers.

    logging.getLogger(__name__) ─> RateLimit (limits each kind of record) ─> Lines ─> one line

A program that uses Fluffle as a library has its own handlers.
"""

import json
import logging
import os
import sys
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Literal, TextIO

Format = Literal["text", "json"]
LEVELS = ("debug", "info", "warning", "error")
#: The environment variable with the log format, also for worker processes.
FORMAT = "FLUFFLE_LOG_FORMAT"
#: In ``EVERY_S`` seconds, at most ``FIRST`` records of a kind are printed.
FIRST = 3
EVERY_S = 30.0


class RateLimit(logging.Filter):
    """In each period of ``every_s`` seconds, suppresses all but the first log records of a kind.

    ``extra`` sets the kind: ``{"kind": "forged", "every_s": 600}``. Records without a kind
    always pass. With this limit, ten thousand similar records do not hide everything else.
    """

    def __init__(self) -> None:
        super().__init__()
        self._began: dict[str, float] = {}
        self._passed: Counter[str] = Counter()
        self._more: Counter[str] = Counter()
        self._held_since = 0.0

    def filter(self, record: logging.LogRecord) -> bool:
        """Returns whether the record passes."""
        kind = getattr(record, "kind", None)
        if kind is None:
            return True
        since_s = abs(record.created - self._began.get(kind, 0.0))  # the clock may be set back
        if since_s >= getattr(record, "every_s", EVERY_S):
            self._began[kind] = record.created
            self._passed[kind] = 0
        self._passed[kind] += 1
        if self._passed[kind] <= FIRST:
            return True
        if not self._more:
            self._held_since = record.created
        self._more[kind] += 1
        return False

    def held_back(self, now: float) -> str:
        """Returns a line with the number of suppressed records; "" if no record was suppressed, or
        if the first suppressed one is less than ``EVERY_S`` seconds old. now: the time in seconds.
        """
        if not self._more or abs(now - self._held_since) < EVERY_S:
            return ""
        kinds = ", ".join(f"{kind} {count}" for kind, count in self._more.most_common())
        text = f"{self._more.total()} more messages of these kinds: {kinds}"
        self._more.clear()
        return text


class JsonFormatter(logging.Formatter):
    """Formats a log record as one JSON object: ``time`` (ISO 8601, UTC), ``level``, ``logger``,
    ``message``; ``error`` is a traceback.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Returns the object as JSON."""
        at = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        line = {
            "time": f"{at}.{record.msecs:03.0f}Z",
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            line["error"] = self.formatException(record.exc_info)
        return json.dumps(line)


class LineHandler(logging.Handler):
    """A log handler that calls ``write`` with each record as one line, one thread at a time."""

    def __init__(self, form: Format) -> None:
        super().__init__()
        self.form = form
        self.write: Callable[[str], None] = _to_stdout
        text = logging.Formatter("%(asctime)s %(message)s", "%H:%M:%S")
        self.setFormatter(JsonFormatter() if form == "json" else text)
        self._limit = RateLimit()
        self.addFilter(self._limit)

    def emit(self, record: logging.LogRecord) -> None:
        """Write the record. If records were suppressed, first write a line with their number."""
        try:
            self._tell_held_back(record.created)
            self.write(self.format(record))
        except Exception:
            self.handleError(record)

    def close(self) -> None:
        """Write what ``tell_suppressed`` writes, and close the handler."""
        self.tell_suppressed()
        super().close()

    def tell_suppressed(self) -> None:
        """If records were suppressed since the last line about them, write how many."""
        with self.lock:  # type: ignore[union-attr]
            self._tell_held_back(float("inf"))

    def _tell_held_back(self, now: float) -> None:
        if text := self._limit.held_back(now):
            fields = {"name": __name__, "levelname": "WARNING", "levelno": logging.WARNING}
            self.write(self.format(logging.makeLogRecord({**fields, "msg": text})))


def is_logging_set_up() -> bool:
    """Returns whether a Fluffle command in this process already prints the log."""
    return any(isinstance(one, LineHandler) for one in logging.getLogger("fluffle").handlers)


@contextmanager
def command_logging(level: str, form: Format) -> Iterator[LineHandler]:
    """Inside this context, print log messages of this level and of higher levels to stdout."""
    logger = logging.getLogger("fluffle")
    before = logger.level, logger.propagate
    lines = LineHandler(form)
    logger.addHandler(lines)
    logger.setLevel(level.upper())
    logger.propagate = False  # TensorFlow's import adds a handler to the root logger
    try:
        yield lines
    finally:
        logger.removeHandler(lines)
        lines.close()
        logger.setLevel(before[0])
        logger.propagate = before[1]


@contextmanager
def default_logging() -> Iterator[None]:
    """Inside this context, print Fluffle's log from level info up. If a command or the program's
    own logging already prints this log, nothing changes.
    """
    # TensorFlow's import adds a handler of absl to the root logger.
    own = [h for h in logging.getLogger().handlers if not type(h).__module__.startswith("absl")]
    if own or is_logging_set_up():
        yield
        return
    with command_logging("info", "text"):
        yield


class _WarningHandler(logging.Handler):
    """Converts a log record to a Python warning at the line that called Fluffle. By default, Python
    shows a repeated warning only once.
    """

    def emit(self, record: logging.LogRecord) -> None:
        """Issue the warning, unless the handler of an outer context has done so."""
        if getattr(record, "is_issued", False):
            return
        record.is_issued = True
        level = 1
        frame = sys._getframe()
        while frame.f_back and _is_ours(frame.f_globals.get("__name__", "")):
            level = level + 1
            frame = frame.f_back
        warnings.warn(record.getMessage(), stacklevel=level)


def _is_ours(module: str) -> bool:
    return module.partition(".")[0] in ("fluffle", "logging", "contextlib", "pydantic")


@contextmanager
def as_python_warnings() -> Iterator[None]:
    """Inside this context, Fluffle's warnings become Python warnings. If a command already prints
    the warnings, nothing changes.
    """
    logger = logging.getLogger("fluffle")
    handler = _WarningHandler(logging.WARNING)
    if not is_logging_set_up():
        logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


def warn(logger: logging.Logger, text: str, *values: object) -> None:
    """Log a warning that a script must see, even if it shows no log."""
    is_shown = any(
        isinstance(one, _WarningHandler) for one in logging.getLogger("fluffle").handlers
    )
    with nullcontext() if is_shown else as_python_warnings():
        logger.warning(text, *values)


@contextmanager
def deduplicate_logs(logger: logging.Logger) -> Iterator[None]:
    """Inside this context, log only the first of several records with the same first argument."""
    seen: set[object] = set()

    def is_new(record: logging.LogRecord) -> bool:
        subject = record.args[0] if isinstance(record.args, tuple) and record.args else record.msg
        return subject not in seen and not seen.add(subject)  # type: ignore[func-returns-value]

    logger.addFilter(is_new)
    try:
        yield
    finally:
        logger.removeFilter(is_new)


@contextmanager
def redirect_logs(write: Callable[[str], None]) -> Iterator[Format]:
    """Inside this context, log lines go to this function. Yields the format of the lines."""
    found = [h for h in logging.getLogger("fluffle").handlers if isinstance(h, LineHandler)]
    before = [handler.write for handler in found]
    for handler in found:
        handler.write = write
    try:
        yield found[0].form if found else "text"
    finally:
        for handler, old in zip(found, before, strict=True):
            handler.tell_suppressed()  # later, this line could follow a command's result on stdout
            handler.write = old


@contextmanager
def silence_logger(logger: logging.Logger, below: int = logging.CRITICAL) -> Iterator[None]:
    """Inside this context, nothing from this logger below this level is printed."""
    before = logger.level
    logger.setLevel(below)
    try:
        yield
    finally:
        logger.setLevel(before)


def last_line(text: str) -> str:
    """Returns the line with which a failed command ends, in the format of the log."""
    if os.environ.get(FORMAT) != "json":
        return f"fluffle: {text}"
    fields = {"name": "fluffle", "levelname": "ERROR", "levelno": logging.ERROR, "msg": text}
    return JsonFormatter().format(logging.makeLogRecord(fields))


def to_stderr(line: str) -> None:
    """Send log lines to stderr, because stdout is for the result."""
    _write(sys.stderr, line)


def _to_stdout(line: str) -> None:
    _write(sys.stdout, line)


def _write(file: TextIO, line: str) -> None:
    encoding = getattr(file, "encoding", None) or "utf-8"  # a script's stdout is not ours to change
    # One call, because print() writes the line break separately, and threads could mix lines.
    file.write(f"{line}\n".encode(encoding, "backslashreplace").decode(encoding))
    file.flush()


class WarnOnce:
    """A function that logs each text only once.

    in_scripts: whether a script that shows no log gets the text as a Python warning.
    """

    def __init__(
        self, logger: logging.Logger, level: int = logging.WARNING, *, in_scripts: bool = False
    ) -> None:
        self._logger = logger
        self._level = level
        self._in_scripts = in_scripts
        self._given: set[str] = set()

    def __call__(self, text: str, prefix: str = "") -> None:
        """prefix: precedes the text, but does not make it a new one."""
        if text in self._given:
            return
        self._given.add(text)
        with as_python_warnings() if self._in_scripts else nullcontext():
            self._logger.log(self._level, "%s", prefix + text)
