"""Device tables in messages: rows of numbers as text, separated by ``;``.

The tables are text, because lists in messages must be short. The text has the table itself and not
the path of its file, because other machines do not have this file. ``fluffle.config.device_files``
reads the CSV files of an experiment. This module checks the tables at the sender and at the
receiver. Ledgers of the preview of 0.1.0 have the paths of these files instead of the tables.

A row may begin with ``NAME=``, the name of its client. Only a process with the task knows which
client has this name.
"""

import math
from collections.abc import Callable, Sequence
from typing import Annotated
from urllib.parse import quote, unquote

from pydantic import AfterValidator, Field, ValidationInfo

from fluffle.schemas.table_base import STORED

#: The largest number of values in one table.
MAX_NUMBERS = 400_000
_MAX_CHARACTERS = 24 * MAX_NUMBERS

#: The columns of a trace. ``start`` and ``end`` are times in seconds.
TRACE_COLUMNS = ("client", "start", "end")
#: The columns of a device, with the default of each missing column.
HARDWARE_COLUMNS = {
    "seconds_per_example": 0.0,
    "latency_s": 0.0,
    "download_bytes_per_s": math.inf,
    "upload_bytes_per_s": math.inf,
}

Row = tuple[float, ...]


def parse_rows(text: str) -> list[Row]:
    """Returns the rows of numbers in a table's text. Raises: ValueError if it is no table."""
    try:
        return [tuple(map(float, row.rpartition("=")[2].split())) for row in text.split(";")]
    except ValueError:
        raise ValueError("the text is not a table of numbers") from None


def row_names(text: str) -> list[str]:
    """Returns the name of each row's client; nothing if the rows have no names."""
    return [unquote(row.rpartition("=")[0]) for row in text.split(";")] if "=" in text else []


def format_rows(rows: Sequence[Row], names: Sequence[str] = ()) -> str:
    """Converts rows of numbers to text. ``parse_rows`` converts it back to the same numbers."""
    texts = [" ".join(f"{value!r}".removesuffix(".0") for value in row) for row in rows]
    if names:
        texts = [f"{quote(name)}={text}" for name, text in zip(names, texts, strict=True)]
    return ";".join(texts)


def is_path(text: str) -> bool:
    """Returns whether the text is the path of a CSV file and not a table. Ledgers of the preview
    of 0.1.0 have the paths of CSV files instead of tables.
    """
    try:
        return not parse_rows(text)
    except ValueError:
        return True


def may_replace(before: str | None, now: str | None) -> bool:
    """Returns whether a run may continue with another table. The run may continue if an earlier
    release has recorded only the path of the table, not the contents, or the rows without their
    clients.
    """
    if not (now and before):
        return False
    return is_path(before) or (not row_names(before) and parse_rows(before) == parse_rows(now))


def is_span(row: Row) -> bool:
    """Returns whether this is a valid row of a trace: the client's number, and the start and end of
    a time in which the client is available.
    """
    if len(row) != 3 or not all(map(math.isfinite, row)):
        return False
    client, start, end = row
    return client >= 0 and client.is_integer() and 0 <= start < end


def is_device(row: Row) -> bool:
    """Returns whether a row of hardware is valid: finite times in s, positive speeds in bytes/s."""
    if len(row) != len(HARDWARE_COLUMNS):
        return False
    times = row[:2]
    rates = row[2:]
    return all(0 <= value < math.inf for value in times) and all(value > 0 for value in rates)


def _table_validator(
    name: str, fits: Callable[[Row], bool]
) -> Callable[[str, ValidationInfo], str]:
    def check(text: str, info: ValidationInfo) -> str:
        if info.context == STORED:  # the text was checked before the experiment was stored
            return text
        try:
            rows = parse_rows(text)
        except ValueError as error:
            raise ValueError(
                f"{name}: {error}. In an experiment file, write the path of a CSV file"
            ) from None
        if sum(map(len, rows)) > MAX_NUMBERS:
            raise ValueError(
                f"{name}: the table has more than {MAX_NUMBERS:,} numbers, which is the limit"
            )
        for number, row in enumerate(rows, 1):
            if not fits(row):
                raise ValueError(
                    f"{name}: row {number} has an impossible value, such as a negative time"
                )
        return text

    return check


#: In an experiment file, the path of a CSV. In messages, rows of client, start, end.
Trace = Annotated[
    str,
    Field(max_length=_MAX_CHARACTERS),
    AfterValidator(_table_validator("devices.trace", is_span)),
]
#: In an experiment file, the path of a CSV. In messages, rows of ``HARDWARE_COLUMNS``.
HardwareTable = Annotated[
    str,
    Field(max_length=_MAX_CHARACTERS),
    AfterValidator(_table_validator("devices.hardware", is_device)),
]
