"""An experiment's name is text. Folders, ids and messages get a safe form of it."""

import re
import unicodedata
import zlib

_SAFE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_LONGEST = 200


def checked_name(name: str) -> str:
    """Returns the name. Raises: ValueError unless a terminal can show it in one line."""
    has_controls = any(unicodedata.category(one) in ("Cc", "Cs", "Zl", "Zp") for one in name)
    if has_controls or not name.strip() or len(name) > _LONGEST:
        raise ValueError(f"experiment.name must be one line of 1 to {_LONGEST} characters")
    return name


def safe_name(name: str) -> str:
    """Returns a safe name as it is. If letters are lost, a checksum tells two names apart."""
    if _SAFE.fullmatch(name):
        return name
    letters = unicodedata.normalize("NFKD", name).encode("ascii", "ignore").decode()
    words = "-".join(re.findall(r"[A-Za-z0-9][A-Za-z0-9._]*", letters))
    if name.isascii() and _SAFE.fullmatch(words):
        return words
    words = words if words[:1].isalpha() else f"experiment-{words}".rstrip("-")
    return f"{words[:50]}-{zlib.crc32(name.encode()):08x}"
