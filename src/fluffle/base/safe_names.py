"""Keeps users' names apart where some of their characters are not allowed."""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable

_IN_WORDS = str.maketrans({"<": "_lt_", ">": "_gt_", "=": "_eq_", "≤": "_le_", "≥": "_ge_"})
#: A longer name is cut before its hash, so that the hash fits into a name of 64 characters.
_BEFORE_HASH = 55


def distinct_names(texts: Iterable[str], allowed: Callable[[str], str]) -> dict[str, str]:
    """Returns a different name for each text. allowed: returns a text in the allowed characters.

    If two texts would get the same name, comparisons are spelt out: ``p<0.05`` becomes
    ``p_lt_0.05``. If that is not enough, the names end with a hash of their texts.
    """
    names = {text: allowed(text) for text in texts}
    for text in _sharing(names):
        names[text] = allowed(text.translate(_IN_WORDS))
    for text in _sharing(names):
        names[text] = f"{names[text][:_BEFORE_HASH]}-{short_hash(text)}"
    return names


def short_hash(text: str) -> str:
    """Returns eight digits that distinguish this text from others."""
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:8]


def _sharing(names: dict[str, str]) -> list[str]:
    """Returns the texts that were changed, and whose name another text has, too."""
    counts = Counter(names.values())
    return [text for text, name in names.items() if counts[name] > 1 and name != text]
