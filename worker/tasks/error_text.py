"""Quotes a library's error in a refusal."""

from fluffle.base.errors import printable

_MOST = 300


def quoted(error: object) -> str:
    """Returns the error's text as one line. A long text ends after a whole word, with "…"."""
    text = printable(str(error), _MOST + 1)
    return text if len(text) <= _MOST else f"{text.rsplit(' ', 1)[0]} …"
