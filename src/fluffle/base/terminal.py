r"""Text for terminals that do not use UTF-8, for example with ``LANG=en_US`` or ``LC_ALL=C``.

A character that the terminal's encoding lacks is replaced by a similar one, or else by
``\uXXXX``, so that JSON stays valid.
"""

from __future__ import annotations

import codecs
import io
import json
from typing import TextIO

#: The error handler's name, for ``open`` and ``str.encode``.
ALIKE = "fluffle.alike"

_OTHERS = {
    "…": "...",
    "–": "-",
    "—": "-",
    "−": "-",
    "±": "+/-",
    "×": "x",
    "·": "*",
    "•": "*",
    "→": "->",
    "←": "<-",
    "✓": "+",
    "✗": "x",
    "─": "-",
    "│": "|",
}


def _substitute_chars(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    lacking = error.object[error.start : error.end]
    return "".join(_OTHERS.get(c) or json.dumps(c)[1:-1] for c in lacking), error.end


codecs.register_error(ALIKE, _substitute_chars)


def replace_unencodable(stream: TextIO | None) -> None:
    """Make this standard stream replace characters that it cannot write."""
    if isinstance(stream, io.TextIOWrapper):
        stream.reconfigure(errors=ALIKE)


def encodable_text(stream: TextIO, text: str) -> str:
    """Returns the text with only those characters that a stream of this encoding can write."""
    encoding = getattr(stream, "encoding", None) or "utf-8"
    return text.encode(encoding, ALIKE).decode(encoding)
