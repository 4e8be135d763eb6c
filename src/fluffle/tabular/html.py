"""Renders a table in HTML, with the classes of the report's style sheet."""

from markupsafe import Markup, escape

from fluffle.tabular.table import PrintedCell, PrintedTable


def as_html(table: PrintedTable, **attributes: str) -> Markup:
    """Returns the table in HTML, with its caption below it. The first column names the rows, and
    its head is left out.

    attributes: those of the element ``table``, such as its id.
    """
    pairs = "".join(f' {name}="{escape(value)}"' for name, value in attributes.items())
    heads = "".join(f'<th scope="col">{escape(head)}</th>' for head in table.heads[1:])
    lines = [
        '<div class="wide">',
        f"<table{pairs}>",
        f"<thead><tr><td></td>{heads}</tr></thead>",
        "",
        "<tbody>",
        *(_row(*row) for row in table.rows),
        "</tbody>",
        "</table>",
        "</div>",
    ]
    if table.caption:
        lines.append(f'<p class="note">{escape(table.caption)}</p>')
    return Markup("\n".join(lines))


def _row(name: PrintedCell, *cells: PrintedCell) -> str:
    values = "".join(f"<td>{_cell(cell)}</td>" for cell in cells)
    return f'<tr><th scope="row">{_cell(name)}</th>{values}</tr>'


def _cell(cell: PrintedCell) -> str:
    remark = f" <small>{escape(cell.remark)}</small>" if cell.remark else ""
    return f"<b>{escape(cell)}</b>{remark}" if cell.is_best else f"{escape(cell)}{remark}"
