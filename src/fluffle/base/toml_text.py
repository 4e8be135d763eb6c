"""Reads and writes the tables of an experiment as TOML."""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any

from fluffle.base.errors import UserError

_BARE = re.compile(r"[A-Za-z0-9_-]+")
#: The memory of ``tomllib`` grows with the square of the parts of a key such as ``a.b.c``.
MAX_KEY_PARTS = 100
# Closing quotes are optional, so that no text is searched twice.
_PART = rf"""(?:{_BARE.pattern}|"(?:[^"\\\n]+|\\.)*"?|'[^'\n]*'?)"""
_NEXT_PART = rf"[ \t]*\.[ \t]*{_PART}"
#: A comment, a string of several lines, or parts with dots between them.
_TOKEN = re.compile(
    r"#.*"
    r'|"{3}(?:[^"\\]+|\\[\s\S]|"(?!""))*"{0,5}'
    r"|'{3}(?:[^']+|'(?!''))*'{0,5}"
    rf"|{_PART}(?:{_NEXT_PART}){{0,{MAX_KEY_PARTS - 1}}}(?P<excess>{_NEXT_PART})?"
)


def from_toml(text: str, where: str) -> dict[str, Any]:
    """Returns the tables of a text. Raises: TOMLDecodeError for invalid TOML; UserError if Python
    cannot read its long numbers, its long keys or its deeply nested lists.

    where: the name of the text, for error messages.
    """
    if any(token["excess"] for token in _TOKEN.finditer(text)):
        raise UserError(
            f"{where}: a key has more than {MAX_KEY_PARTS} parts with dots between them"
        )
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        raise
    except RecursionError:
        raise UserError(f"{where}: lists or tables are nested too deeply") from None
    except ValueError:
        raise UserError(f"{where}: a number has more than 4,300 digits") from None


def to_toml(document: Mapping[str, Any]) -> str:
    """Returns the document as TOML. ``None`` is left out, because TOML has no form for it."""
    return "\n\n".join("\n".join(part) for part in _tables("", document)) + "\n"


def value_text(value: Any) -> str:
    """Returns a value on one line. Raises: TypeError if TOML has no form for this value."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str):
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, Mapping):
        given = {k: v for k, v in value.items() if v is not None}
        return "{" + ", ".join(f"{key_text(k)} = {value_text(v)}" for k, v in given.items()) + "}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(value_text, value))}]"
    raise TypeError(f"TOML cannot store a value of type {type(value).__name__}")


def _tables(name: str, table: Mapping[str, Any]) -> Iterator[list[str]]:
    nested = {k: v for k, v in table.items() if isinstance(v, Mapping) or _is_array_of_tables(v)}
    lines = [f"[{name}]"] if name else []
    for key, value in table.items():
        if value is not None and key not in nested:
            lines.append(f"{key_text(key)} = {value_text(value)}")
    if lines:
        yield lines
    for key, value in nested.items():
        below = f"{name}.{key_text(key)}" if name else key_text(key)
        if isinstance(value, Mapping):
            yield from _tables(below, value)
            continue
        for one in value:
            given = {k: v for k, v in one.items() if v is not None}
            yield [f"[[{below}]]", *(f"{key_text(k)} = {value_text(v)}" for k, v in given.items())]


def _is_array_of_tables(value: Any) -> bool:
    given = isinstance(value, list | tuple) and len(value) > 0
    return given and all(isinstance(one, Mapping) for one in value)


def key_text(name: str) -> str:
    """Returns a key, in quotes if it needs them."""
    return name if _BARE.fullmatch(name) else value_text(name)
