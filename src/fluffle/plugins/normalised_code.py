"""Python code without what cannot change its effect: comments, empty lines, the kind of line ends,
and a byte-order mark.

Runs compare code in this form. Studies and policies compare its exact bytes.
"""

import io
import tokenize
from collections.abc import Mapping
from functools import lru_cache

#: With this comment begins the description of a user's objects (``code_files.comments_on``), which
#: is a part of the code.
_DESCRIPTION = "\n# mixed_precision: "


@lru_cache(maxsize=256)  # each start of a run asks several times
def normalise_code(content: bytes) -> bytes:
    """Returns the same bytes for two files that differ only in these things. A file that Python
    cannot read stays as it is.
    """
    try:
        encoding, _ = tokenize.detect_encoding(io.BytesIO(content).readline)
        text = io.TextIOWrapper(io.BytesIO(content), encoding).read()
        code, mark, description = f"\n{text}".partition(_DESCRIPTION)
        return (_without_comments(code) + mark + description).encode()
    except SyntaxError, ValueError, tokenize.TokenError:
        return content


def normalise_files(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Returns ``normalise_code`` of each file."""
    return {name: normalise_code(content) for name, content in files.items()}


def _without_comments(code: str) -> str:
    lines = dict(enumerate(code.split("\n"), start=1))
    for token in tokenize.generate_tokens(io.StringIO(f"{code}\n").readline):
        number, column = token.start
        if token.type in (tokenize.COMMENT, tokenize.NL, tokenize.NEWLINE) and number in lines:
            lines[number] = lines[number][:column].rstrip()
            if not lines[number]:
                del lines[number]
    return "\n".join(lines.values())
