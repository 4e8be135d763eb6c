"""The texts that stand for a missing value."""

import re

#: Texts that programs write for a missing value.
_MISSING = {
    "",
    "NA",
    "na",
    "N/A",
    "n/a",
    "n.a.",
    "N.A.",
    "k.A.",
    "NaN",
    "nan",
    "NAN",
    "-nan",
    "<NA>",
    "null",
    "NULL",
    "(null)",
    "[NULL]",
    "\\N",
    "NaT",
    "(blank)",
    "(leer)",
    "None",
    "?",
    "-",
    "--",
    "---",
    "–",
    "—",
    ".",
    "..",
    "...",
}
#: Errors of spreadsheets in any language, such as #DIV/0! and #WERT!.
_ERROR = re.compile(r"#\S+[!?]|#N/?[ABDV]|#GETTING_DATA", re.IGNORECASE)
#: Words that can mean a missing value, but can also be the name of a class.
_UNKNOWN = {
    "unknown",
    "missing",
    "not known",
    "not available",
    "no answer",
    "don't know",
    "unbekannt",
    "keine angabe",
    "inconnu",
    "non renseigné",
    "desconocido",
    "sconosciuto",
    "onbekend",
}
#: Further errors of spreadsheets, such as #I/T, Err:502 and ####, which might also be names.
_LIKE_ERROR = re.compile(r"#[^\W\d]/[^\W\d]\b.*|Err:\d+|#{3,}")


def is_missing(cell: str) -> bool:
    """Returns whether programs write this text for a missing value."""
    return cell in _MISSING or _ERROR.fullmatch(cell) is not None


def may_be_missing(cell: str) -> bool:
    """Returns whether programs or people write this text for a missing value."""
    return is_missing(cell) or cell.casefold() in _UNKNOWN or bool(_LIKE_ERROR.fullmatch(cell))
