"""Turns dates and times into numbers in the same order.

If dates can be read in two ways, the user is asked for ``time_format=``. Years of two digits mean
1969 to 2068. Weeks such as 2022-W07 have the format ``%G-W%V`` (ISO) or ``%Y-W%W``.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import printable
from fluffle.schemas import UserError

#: The orders of year, month and day. A whole column has the same one.
_ORDERS = ("ymd", "dmy", "mdy")
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_LONGEST = 60
_CLOCK = re.compile(r"[ T:](\d\d?)(:\d\d[\d:.]*) ?([AP]M)? ?(?:UTC|Z|([+-][\d:]+))?$", re.I)
#: Dates such as 12.2024 and 31122024, which have the wrong order as numbers.
_YEAR_LAST = re.compile(r"(?:[01]?\d\.|[0-3]?\d[0-3]\d)(?:19|20)\d\d")
_WITH_POINTS = re.compile(r"\d\d?\.\d\d?\.\d+")
#: Further dates that are also numbers.
_LIKE_NUMBERS = [
    date.replace("y", year) + clock
    for date in ("%d%m%y", "%m%d%y", "%y%m%d", "%m%y", "%m.%y")
    for year in "yY"
    for clock in (("", "%H%M", "%H%M%S") if "%d" in date else ("",))
]
#: Slips in a format that strptime accepts: how to recognise each, and the codes to exchange.
_SLIPS = (
    (r"^(?!.*%[HI][^%]*%M).*%M|%[HI]:%m", "M", "m", "%m is the month, and %M the minute"),
    (r"%H.*%p|%p.*%H", "H", "I", "AM and PM count only with %I"),
    (r"^(?!.*%p).*%I", "H", "I", "%I reads 12 as midnight, and %H as noon"),
)
#: A format is checked on about this number of different cells.
_SAMPLE = 2000
_NUMBER = "number"
_EXAMPLE = datetime(2024, 12, 31, tzinfo=UTC)
_REMEDY = (
    'State the format as for strptime, such as time_format="%d/%m/%y" for 31/12/24 or "%d-%b-%y" '
    f'for 31-Dec-24. For plain numbers, write time_format="{_NUMBER}".'
)


class UnlikeTimes(UserError):
    """A time is not written like the others, or as the format says."""


def as_times(values: NDArray[Any], source: str, form: str | None = None) -> NDArray[Any]:
    """Returns texts as numbers or seconds, and other times as they are.

    form: the argument ``time_format``.
    """
    if form is None and values.dtype.kind in "iufmM" and np.isfinite(values).all():
        return values
    distinct, rows = np.unique(values.astype(np.str_), return_inverse=True)
    texts = [text.strip() for text in distinct.tolist()]
    if form is not None:
        return _parse_with_format(texts, source, form)[rows]
    if texts and all(map(_YEAR_LAST.fullmatch, texts)):
        raise UserError(f"{source}: {texts[0]!r} can be a date or a number. {_REMEDY}")
    readers: list[Callable[[str], float]] = [
        float,
        *(partial(_parse_usual_time, one) for one in _ORDERS),
    ]
    readings = [_leading_times(texts, read) for read in readers]
    times = max(readings, key=len)
    if len(times) < len(texts):
        wrong = printable(texts[len(times)], 40)
        raise UnlikeTimes(f"{source}: {wrong!r} is no time, or unlike the others. {_REMEDY}")
    for other in readings:
        if len(other) == len(times) and (other != times).any():
            unclear = printable(texts[np.argmax(other != times)], 40)
            raise UserError(
                f"{source}: no date shows which part of {unclear!r} is the day. {_REMEDY}"
            )
    return times[rows]


def as_single_times(values: NDArray[np.str_], form: str | None) -> NDArray[np.float64]:
    """As ``as_times``, but reads each text by itself. One that is unclear becomes NaN."""
    distinct, rows = np.unique(values, return_inverse=True)
    times = np.full(len(distinct), np.nan)
    for place in range(len(distinct)):
        with suppress(UserError):
            (times[place],) = as_times(distinct[place : place + 1], "", form)
    return np.asarray(times[rows])


def _parse_with_format(texts: list[str], source: str, form: str) -> NDArray[np.float64]:
    if form != _NUMBER and not (isinstance(form, str) and "%" in form):
        raise UserError(f"time_format={form!r} is no format. {_REMEDY}")
    times = _leading_times(texts, float if form == _NUMBER else partial(_in_format, form))
    if len(times) < len(texts):
        if form != _NUMBER:
            _check_format(form)
        raise UnlikeTimes(
            f"{source}: {printable(texts[len(times)], 40)!r} does not fit time_format={form!r}. "
            "Correct one of them. Dates such as 2024-12-31 need no format. The format of "
            "31/12/2024 23:59 is '%d/%m/%Y %H:%M'."
        )
    return times


def _check_format(form: str) -> None:
    """Raises: UserError if strptime reads no date in this format, so that no cell is to blame."""
    try:
        _in_format(form, _EXAMPLE.strftime(form))
    except (ValueError, re.error) as error:
        raise UserError(
            f"Python's strptime refuses time_format={form!r}: {printable(str(error), 200)}"
        ) from None


def time_warnings(
    values: NDArray[Any], times: NDArray[Any], source: str, form: str | None = None
) -> Iterator[str]:
    """Yields a warning if all values can also be dates in another order than their ``times``."""
    if form == _NUMBER or not len(times):
        return
    if form or not (times.dtype.kind in "mM" or len(_leading_times([str(values[0])], float))):
        yield from _century_warnings(values, times, source)
    if form:
        if slip := _slip_in(form, values, times):
            yield f"{source}: time_format={form!r} seems to give the rows a wrong order. {slip}"
        return
    _, rows = np.unique(times, return_index=True)
    readers = [partial(_number_as_date, form) for form in _LIKE_NUMBERS]
    if len(rows) and _WITH_POINTS.match(str(values[0]).strip()):
        readers = [partial(_seconds, order) for order in _ORDERS]
    for read in readers:
        other = _leading_times((str(values[row]).strip() for row in rows), read)
        if len(other) == len(rows) and len(falls := np.flatnonzero(np.diff(other) < 0)):
            first, second = values[rows[falls[0] : falls[0] + 2]]
            yield (
                f"{source}: {first} counts as earlier than {second}, but it can also be a later "
                f"date. {_REMEDY[:-1]}"
            )
            return


def time_span(times: NDArray[Any]) -> tuple[str, str]:
    """Returns the first and the last day of times in seconds, such as 2024-12-31."""
    first, last = np.array([times.min(), times.max()]).astype("M8[s]").astype("M8[D]")
    return str(first), str(last)


def _century_warnings(values: NDArray[Any], times: NDArray[Any], source: str) -> Iterator[str]:
    first, last = (day[:4] for day in time_span(times))
    latest = str(values[times.argmax()])
    if first < "2000" and last >= "2050" and last not in latest:
        yield (
            f"{source}: {latest} is read as a date in {last}, because years of two digits (%y) "
            "mean 1969 to 2068. Write four digits, or check time_format="
        )


def _slip_in(form: str, values: NDArray[Any], times: NDArray[Any]) -> str:
    """Returns the cause and the remedy if a more usual reading has another order; else ""."""
    distinct, rows = np.unique(values.astype(np.str_), return_index=True)
    step = len(rows) // _SAMPLE + 1
    texts = [text.strip() for text in distinct[::step].tolist()]
    _, ranks = np.unique(times[rows[::step]], return_inverse=True)

    def disagree(*readers: Callable[[str], float]) -> bool:
        readings = [_leading_times(texts, read) for read in readers]
        orders = [np.unique(one, return_inverse=True)[1] for one in readings]
        fitting = [order for order in orders if len(order) == len(texts)]
        return bool(fitting) and all((order != ranks).any() for order in fitting)

    for sign, one, other, cause in _SLIPS:
        if re.search(sign, form):
            parts = form.split(f"%{one}")
            meant = f"%{other}".join(part.replace(f"%{other}", f"%{one}") for part in parts)
            if disagree(partial(_in_format, meant)):
                return f"{cause}. Write time_format={meant!r}"
    if "%y" in form.lower() and disagree(*(partial(_seconds, order) for order in _ORDERS)):
        return "Compare its codes with '%Y-%m-%d %H:%M:%S' for 2024-12-31 23:59:00, or omit it"
    return ""


def _leading_times(texts: Iterable[str], read: Callable[[str], float]) -> NDArray[np.float64]:
    """Reads the texts until one is no time."""
    times = []
    with suppress(ValueError, re.error):  # strptime raises the second if a code repeats
        for text in texts:
            time = read(text)
            if not math.isfinite(time):
                break
            times.append(time)
    return np.array(times)


def _in_format(form: str, text: str) -> float:
    """Raises: ValueError."""
    if whole := re.fullmatch(r"(\d+)(?:\.0)?", text):
        example = _EXAMPLE.strftime(form)
        if example.isdecimal():  # as a number, 010224 has lost its zero
            text = whole[1].zfill(len(example))
    if re.search("%[UWV]", form) and not re.search("%[aAuwdj]", form):
        text, form = f"{text} 1", f"{form} %u"  # without a weekday, strptime reads no week
    time = datetime.strptime(text, form)
    return time.replace(tzinfo=time.tzinfo or UTC).timestamp()


def _number_as_date(form: str, text: str) -> float:
    """Raises: ValueError unless the number can be a date of the years 1900 to 2099."""
    if "." in form:  # as a number, 12.10 has lost its zero
        month, fraction = text.split(".")
        text = f"{month}.{fraction.ljust(4 if 'Y' in form else 2, '0')}"
    seconds = _in_format(form, text)
    if not -70 <= seconds / (365.25 * 86_400) < 130:
        raise ValueError(text)
    return seconds


def _parse_usual_time(order: str, text: str) -> float:
    """As ``_seconds``, but with points, the day is first."""
    if order != "dmy" and _WITH_POINTS.match(text):
        raise ValueError(text)
    return _seconds(order, text)


def _seconds(order: str, text: str) -> float:
    """Raises: ValueError."""
    if len(text) > _LONGEST:
        raise ValueError(text)
    clock = ""
    if found := _CLOCK.search(text):
        hour, minutes, half, zone = found.groups("")
        if half:
            hour = str(int(hour) % 12 + (12 if half.upper() == "PM" else 0))
        clock = f"T{hour:0>2}{minutes}{zone}"
        text = text[: found.start()]
    time = datetime.fromisoformat(_iso_date(text, order) + clock)
    return time.replace(tzinfo=time.tzinfo or UTC).timestamp()


@lru_cache(maxsize=4096)
def _iso_date(text: str, order: str) -> str:
    """Raises: ValueError."""
    if re.fullmatch(r"\d{4}[-/]\d\d?", text):
        text += "-1"
    fields = dict(zip(order, re.findall(r"\d+|[a-z]+", text.lower()), strict=True))
    year, month, day = (fields[letter] for letter in "ymd")
    if len(year) == 2:
        year = ("19" if year >= "69" else "20") + year  # as strptime does
    number = _MONTHS.index(month[:3]) + 1 if month.isalpha() else int(month)
    if len(year) != 4 or len(day) > 2:
        raise ValueError(text)
    return f"{year}-{number:02}-{day:0>2}"
