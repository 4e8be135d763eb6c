"""Renders a table in Markdown, so that users' text is printed as it was written."""

import re

from fluffle.tabular.table import PrintedCell, PrintedTable, capitalise

#: Backslashes before these characters are printed by some dialects of Markdown.
_ENTITIES = str.maketrans({"<": "&lt;", ">": "&gt;", "~": "&#126;", "$": "&#36;", "\n": " "})


def as_markdown(table: PrintedTable) -> str:
    """Returns the table in Markdown, with its caption above it."""
    rows = [
        [_escape(capitalise(head)) for head in table.heads],
        ["---:" if column.is_number else "---" for column in table.columns],
        *([_cell(cell) for cell in row] for row in table.rows),
    ]
    caption = f"{_paragraph(table.caption)}\n\n" if table.caption else ""
    return caption + "".join(f"| {' | '.join(row)} |\n" for row in rows)


def _paragraph(text: str) -> str:
    """Returns the text escaped, so that it also starts no list and is no horizontal rule."""
    escaped = re.sub(r"^([-+](\s|$)|-[- ]{2,}$)", r"\\\1", _escape(text))
    return re.sub(r"^(\d+)([.)](\s|$))", r"\1\\\2", escaped)


def _cell(cell: PrintedCell) -> str:
    text = _escape(str(cell))
    return f"**{text}**" if cell.is_best else text


def _escape(text: str) -> str:
    """Returns the text for a cell or the caption of a table in Markdown."""
    # An underscore between two letters or digits starts no emphasis.
    escaped = re.sub(r"[\\`*\[\]|]|^#|(?<![^\W_])_|_(?![^\W_])", r"\\\g<0>", text)
    escaped = re.sub(r"&(?=#?\w+;)", "&amp;", escaped)
    return escaped.translate(_ENTITIES)
