"""Finds out what the text of a table's cell means: a number, a missing value, a date or a word.

A cell is read as a number only if there is exactly one way to read it. ``1.234`` and ``1,234`` can
each be a number near 1 or a number above 1,000. Another cell or the user has to decide which
character is the decimal mark.
"""

import re
import unicodedata
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from fluffle.schemas import UserError
from fluffle.worker.data.missing_cells import is_missing

#: A column with only these words is read as numbers.
TRUTH_VALUES = {"true": 1, "false": 0, "1": 1, "0": 0}
_YES_AND_NO = (
    {"y", "yes", "t", "true", "j", "ja", "oui", "si", "sí", "sì", "да"},
    {"n", "no", "f", "false", "nein", "non", "nee", "нет"},
)
_CURRENCIES = (
    r"US\$|A\$|C\$|R\$|[$€£¥₹₽₩₺₫₴₪฿]|Fr\.|kr\.?|zł|Kč|Ft|lei|USD|EUR|GBP|CHF|JPY|CNY|RMB|SEK|NOK"
    r"|DKK|PLN|CZK|HUF|RON|BGN|TRY|RUB|UAH|INR|BRL|CAD|AUD|NZD|MXN|ZAR|KRW|SGD|HKD|ILS|AED|SAR|THB"
)
_UNITS = (
    r"%|‰|°[CF]?|[kmµμ]g|lbs?|oz|[kcmµμ]m|ft|[mcd]l|m[lg]/dl|mmol/l|min|ms|k?Hz|kWh|[kM]W|[km]V"
    r"|mmHg|bpm|km/h|m/s|[kcm]?m²|m³|ha|[kMG]B|years|yrs?|days"
)
#: These letters are units only after a blank, as in 20 s. But 20s and 5m can also be names.
_LETTERS = "[glmhsVW]"
_PARTS = re.compile(
    rf"(?P<sign>[-+]?)(?P<before>{_CURRENCIES})?\s*(?P<inner>[-+]?)"
    rf"(?P<body>[\d.,](?:[\d., ']*[\d.,])?(?:[eE][-+]?\d+)?)"
    rf"(?:\s*(?P<after>{_CURRENCIES}|{_UNITS})|\s(?P<letter>{_LETTERS}))?"
)
#: Numbers with a decimal point and perhaps thousands separators, also as in India: 12,34,567.
_POINT = re.compile(
    r"(?:\d+|\d{1,3}(?:,\d{3})+|\d{1,3}(?: \d{3})+|\d{1,3}(?:'\d{3})+|\d{1,2}(?:,\d{2})+,\d{3})"
    r"(?:\.\d*)?(?:[eE][-+]?\d+)?|\.\d+(?:[eE][-+]?\d+)?"
)
#: The largest number of characters in a number.
_LONGEST = 400
_SWAPPED = str.maketrans(".,", ",.")
#: Replaces full-width characters, non-breaking blanks and typographic minus signs.
_TYPED = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)} | {
    **dict.fromkeys(map(ord, "\u00a0\u2007\u2009\u202f\u3000"), " "),
    **dict.fromkeys(map(ord, "−‒"), "-"),
    **dict.fromkeys(map(ord, "’ʼ"), "'"),
}
#: If a column of a workbook also has text, this invisible mark follows each number, because the
#: number's decimal point does not show which decimal mark the texts use.
OWN = "\u2060"
#: Invisible characters that are copied from web pages and documents.
_UNSEEN = dict.fromkeys(map(ord, "\u00ad\u200b\u200e\u200f\u2060\ufeff")) | {0xA0: " "}
_MONTH = (
    "(?:jan(?:uary?)?|feb(?:ruary?)?|mar(?:ch)?|märz?|mrz|apr(?:il)?|ma[iy]|jun[ei]?|jul[yi]?"
    "|aug(?:ust)?|sept?(?:ember)?|o[ck]t(?:ober)?|nov(?:ember)?|de[cz](?:ember)?)"
)
_DATE = re.compile(
    r"(?:[^\W\d]{2,10}\.?,? )?"  # the day of the week
    r"(?:\d{4}([-/.])\d{1,2}\1\d{1,2}|\d{1,2}([-/.])\d{1,2}\2(?:\d{4}|\d{2})"
    r"|\d{1,2}[-. ]+[^\W\d]{3,9}\.?[-, ]+\d{2,4}|[^\W\d]{3,9}\.? \d{1,2}, \d{4})(?:[T ]\d.*)?"
    r"|\d{1,2}:\d\d(?::\d\d(?:\.\d+)?)?(?: ?[AaPp][Mm])?"
    # Spreadsheets write the class 1-2 as 2-Jan, and 1/24 as Jan-24.
    rf"|(?i:\d{{1,2}}[-. ]+{_MONTH}\.?|{_MONTH}\.?[- ]\d{{2,4}})"
)
#: In accounts, these characters follow a negative number: (350) and 350- mean -350.
_AFTER_NEGATIVE = {")", "-"}
_WITH_REST = re.compile(
    r"(?P<start>[~≈$€£¥]|ca\.?(?= ))?\s*\(?[-+]?(?P<body>\d[\d.,' ]*?)\s*"
    r"(?P<rest>(?:[^\d\s.,][^\d]*)?)"
)


class AmbiguousCell(UserError):
    """A cell cannot be read in the same way as the other cells of its column."""

    def __init__(self, cell: str, why: str) -> None:
        super().__init__(why)
        self.cell = cell


class NoNumber(AmbiguousCell):
    """A cell is not a number, or has another unit than the other cells. The message lacks the
    remedy, which depends on what the column is used for.
    """


class Number(NamedTuple):
    """A cell that may be a number.

    ``point`` is the cell's number if its decimal mark is a point, and ``comma`` is the number if
    the mark is a comma. Each is text in Python's notation, or None if the cell is not a number with
    this decimal mark.
    """

    point: str | None
    comma: str | None
    unit: str

    @property
    def marks(self) -> str:
        """The decimal marks with which this cell can be read as a number."""
        return ("." if self.point is not None else "") + ("," if self.comma is not None else "")

    @property
    def unclear(self) -> bool:
        return self.marks == ".," and self.point != self.comma

    def spelled(self, mark: str | None) -> str | None:
        """Returns the number as text, read with this mark. None: a mark that fits the cell."""
        return self.comma if mark == "," or (mark is None and self.point is None) else self.point


def normalise_text(text: str) -> str:
    """Returns the text in Unicode's usual form (NFC), without invisible characters."""
    return unicodedata.normalize("NFC", text.translate(_UNSEEN)).strip()


def category(cell: str) -> str:
    """Returns a cell as the name of a category. pandas writes 1 as 1.0 if a column has gaps.

    Runs store this name, so 01 stays, and so does 1.000, which may be a thousand. To compare such
    names, ``spelling_key`` leaves out more.
    """
    return re.sub(r"^(-?\d+)[.,]00?$", r"\1", normalise_text(cell.rstrip("\0")))


def are_booleans(words: Iterable[str]) -> bool:
    """Returns whether each word is true, false, 1 or 0."""
    return all(word.lower() in TRUTH_VALUES for word in words)


def is_gap(cell: str, named: Sequence[str], among_numbers: bool, mark: str | None) -> bool:
    """Returns whether a feature's cell counts as empty. NA and None can be categories.

    named: further cells that count as empty. Among numbers, -9 also stands for -9.000 and -9 kg.
    mark: the decimal mark, if the user or the file defines it.
    """
    word = category(cell)
    if not word or word in map(category, named):
        return True
    if not among_numbers:
        return False
    value = _value(cell, mark) if named else None
    return is_missing(word) or (value is not None and value in (_value(one, ".") for one in named))


def gap_numbers(named: Sequence[str]) -> list[float]:
    """Returns the numbers that these cells can mean, with either decimal mark."""
    values = (_value(category(one), mark) for one in named for mark in ".,")
    return [*{value for value in values if value is not None}]


def _value(cell: str, mark: str | None) -> float | None:
    """Returns None unless the cell is certainly one number."""
    read = parse_number(cell)
    if read is None or (mark is None and read.unclear):
        return None
    spelled = read.spelled(mark)
    return None if spelled is None else float(spelled)


def two_spellings(words: Iterable[str]) -> tuple[str, str] | None:
    """Returns two words that both mean yes, or both mean no, such as ``y`` and ``yes``. Returns
    None if a word means something else.
    """
    spelling: dict[int, str] = {}
    twice = None
    for word in words:
        meaning = next((i for i, those in enumerate(_YES_AND_NO) if word.casefold() in those), None)
        if meaning is None:
            return None
        other = spelling.setdefault(meaning, word)
        if other.casefold() != word.casefold():
            twice = (other, word)
    return twice


def look_like_quantities(words: Iterable[str]) -> bool:
    """Returns whether all words are numbers with the same extra text, which Fluffle cannot read.
    Examples are ``12.5 mph``, ``~5.5``, ``(350)`` for -350, and ``7-``.
    """
    extras = set()
    has_fraction = False
    for word in words:
        if (parts := _WITH_REST.fullmatch(word)) is None:
            return False
        extras.add(parts["rest"] or parts["start"])
        has_fraction |= re.search(r"\d[.,]\d", parts["body"]) is not None
    return len(extras) == 1 and (has_fraction or extras <= _AFTER_NEGATIVE)


def is_date(cell: str) -> bool:
    """Returns whether the cell is a date or a time, in any usual spelling."""
    return _DATE.fullmatch(cell) is not None


def is_unit(cell: str) -> bool:
    """Returns whether the cell is a unit, such as ``kg``, ``[EUR]`` or ``(%)``."""
    return re.fullmatch(rf"[\[(]?(?:{_CURRENCIES}|{_UNITS}|{_LETTERS})[\])]?", cell) is not None


def parse_number(cell: str) -> Number | None:
    """Reads a number such as ``7``, ``5 kg`` or ``210 EUR``. Returns None for other cells."""
    if len(cell) > _LONGEST:
        return None
    if cell.endswith(OWN):
        return Number(cell[:-1], cell[:-1], "")
    parts = _PARTS.fullmatch(normalise_text(cell).translate(_TYPED))
    if parts is None or (parts["sign"] and parts["inner"]) or (parts["before"] and parts["after"]):
        return None
    sign = "-" if "-" in (parts["sign"], parts["inner"]) else ""
    point = _normalise_number(sign, parts["body"])
    comma = _normalise_number(sign, parts["body"].translate(_SWAPPED))
    if point is None and comma is None:
        return None
    return Number(point, comma, parts["before"] or parts["after"] or parts["letter"] or "")


def _normalise_number(sign: str, body: str) -> str | None:
    """Returns ``1,234.5`` as ``1234.5``, or None if this is no number with a decimal point."""
    if not _POINT.fullmatch(body):
        return None
    # 0,123 and 0123,456 have no thousands separator.
    if "," in body and body.startswith("0"):
        return None
    return sign + re.sub("[, ']", "", body)


def decimal_marks(cells: Iterable[str]) -> set[str]:
    """Returns the decimal marks that these cells certainly use. Cells such as ``1.234``, which
    can be read with either mark, do not count.
    """
    return _certain_marks(filter(None, map(parse_number, {*cells})))


def _certain_marks(numbers: Iterable[Number]) -> set[str]:
    return {read.marks for read in numbers if len(read.marks) == 1}


class ParsedNumbers(NamedTuple):
    """The cells of a column as numbers."""

    #: Each cell in Python's notation.
    spelled: list[str]
    unit: str
    #: A warning that says how a cell that could mean two numbers was read, or "".
    doubt: str


def parse_numbers(
    cells: Sequence[str], mark: str | None, elsewhere: Callable[[], set[str]]
) -> ParsedNumbers:
    """Reads the cells as numbers. Raises: Unclear for the first cell that cannot be read.

    cells: the different cells of one column.
    mark: the decimal mark, if the user or the file defines it. If it is None, Fluffle finds the
    mark from the cells that can be read in only one way.
    elsewhere: a function that returns the decimal marks to consider if no cell shows the mark.
    """
    numbers: dict[str, Number] = {}
    for cell in cells:
        if is_missing(cell):
            raise NoNumber(cell, f"{cell!r} is a missing value")
        if (read := parse_number(cell)) is None:
            kind = "a date or a time, not a number" if is_date(cell) else "not a number"
            raise NoNumber(cell, f"{cell!r} is {kind}")
        numbers[cell] = read
    unit = _unit(numbers)
    doubt = ""
    unclear = next((cell for cell, read in numbers.items() if read.unclear), None)
    if mark is None and unclear is not None:
        own_marks = _certain_marks(numbers.values())
        marks = own_marks or elsewhere()
        if len(marks) != 1:
            raise AmbiguousCell(
                unclear,
                f"{unclear!r} is {numbers[unclear].point} with a decimal point, but "
                f'{numbers[unclear].comma} with a decimal comma. Write decimal="." or decimal=",".',
            )
        (mark,) = marks
        if not own_marks:
            doubt = (
                f"{unclear} is read as {numbers[unclear].spelled(mark)}. If it means "
                f"{numbers[unclear].spelled(_other(mark))}, add decimal={_other(mark)!r}"
            )
    spelled = []
    for cell, read in numbers.items():
        value = read.spelled(mark)
        if value is None:
            why = f"{cell!r} is not a number with decimal={mark!r}."
            raise AmbiguousCell(cell, f"{why} Write decimal={_other(mark)!r}.")
        spelled.append(value)
    return ParsedNumbers(spelled, unit, doubt)


def _other(mark: str | None) -> str:
    return "," if mark == "." else "."


def _unit(numbers: Mapping[str, Number]) -> str:
    """Returns the unit that all cells have in common. Only a currency may be missing in some cells,
    because a column must not mix 0.5 and 50 %.
    """
    units = {read.unit: cell for cell, read in numbers.items()}
    bare = units.pop("", None)
    if not units:
        return ""
    unit, cell = next(iter(units.items()))
    if len(units) > 1:
        raise NoNumber(cell, f"{cell!r} has another unit than {[*units.values()][1]!r}")
    if bare is not None and not re.fullmatch(_CURRENCIES, unit):
        raise NoNumber(cell, f"{cell!r} has a unit, but {bare!r} has no unit")
    return unit
