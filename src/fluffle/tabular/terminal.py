"""Renders a table for a terminal."""

from rich.console import OverflowMethod
from rich.table import Table
from rich.text import Text

from fluffle.tabular.table import PrintedTable


def as_rich_table(
    table: PrintedTable,
    *,
    indent: bool = False,
    head_style: str = "table.header",
    overflow: OverflowMethod = "ellipsis",
) -> Table:
    """Returns what a console of Rich prints as the table, without borders.

    overflow: what happens to a word that is wider than its column.
    """
    rendered = Table(box=None, pad_edge=indent, header_style=head_style)
    # In a plain string, Rich would read [red] as a style and :smile: as an emoji.
    for column in table.columns:
        rendered.add_column(
            Text(column.title), justify="right" if column.is_number else "left", overflow=overflow
        )
    for row in table.rows:
        rendered.add_row(*(Text(str(cell)) for cell in row))
    return rendered
