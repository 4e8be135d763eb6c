"""Renders rows as a JSON file, and a table as the JSON object that a site's page shows."""

import json
from collections.abc import Sequence

from fluffle.tabular.rows import Row
from fluffle.tabular.table import PrintedTable


def as_json(rows: Sequence[Row]) -> str:
    """Returns the rows as the text of a JSON file. Each row keeps its own columns."""
    return json.dumps(list(rows), indent=1) + "\n"


def as_json_object(table: PrintedTable) -> dict[str, object]:
    """Returns the table for a script in a browser. The first row has the heads."""
    rows = [table.heads, *([str(cell) for cell in row] for row in table.rows)]
    return {"title": table.caption, "rows": rows, "notes": list(table.notes)}
