"""The table by machine, for the terminal, the live page and the report.

The share of training counts only recorded updates. A turn that fails on all workers is a failure
only of the last of them. If a stored run lacks its workers' times, the hours go
from a worker's first turn to its last update.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Console
from rich.text import Text

from fluffle.tabular.table import PrintedColumn, PrintedTable
from fluffle.tabular.terminal import as_rich_table

#: The most machines that a terminal shows in the table.
_ROWS = 8
#: The only worker of a run without further machines. A Flower app has the second name.
_LOCAL = ("worker-0", "virtual")


def machine_table(machines: Sequence[Mapping[str, Any]], most: int) -> PrintedTable | None:
    """Returns a table of the first of a summary's ``machines``; None if it would tell nothing."""
    if len(machines) <= 1 and all(one["machine"] in _LOCAL for one in machines):
        return None
    shown = machines[:most]
    numbers = {
        "held": [_duration(one["hours"]) for one in shown],
        **{key: [_percent(one[key]) for one in shown] for key in ("training", "transfers")},
        "updates": [f"{one['updates']:,}" for one in shown],
        "faults": [f"{one['failures']:,}" for one in shown],
    }
    columns = [
        *(PrintedColumn(key, [one[key] or "–" for one in shown]) for key in ("machine", "device")),
        *(PrintedColumn(head, cells, is_number=True) for head, cells in numbers.items()),
    ]
    total = _duration(sum(one["hours"] for one in machines))
    caption = f"Held for {total} in total. Shares are of the time held."
    if len(machines) > most:
        caption += f" These are the {most} least useful of {len(machines):,} machines."
    if any(one["own_failures"] for one in machines):
        caption += " A fault is no failure of the run if another worker can train the turn."
    return PrintedTable(columns, caption)


def machine_warnings(summary: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Returns rows that name all machines with failures of their own, by error, and slow links."""
    by_error: dict[str, list[str]] = {}
    for one in summary.get("machines", ()):
        if times := one["own_failures"]:
            by_error.setdefault(one["error"], []).append(f"{one['machine']} failed {times:,} ×")
    lines = [f"{', '.join(names)}: {error}" for error, names in by_error.items()]
    rows = [("" if at else "machines", line) for at, line in enumerate(lines)]
    return [*rows, ("slow link", summary["slow_link"])] if summary.get("slow_link") else rows


def print_machines(console: Console, summary: Mapping[str, Any]) -> None:
    """Print the table of a summary's machines, if it has one."""
    if table := machine_table(summary.get("machines", ()), _ROWS):
        console.print("", as_rich_table(table, overflow="fold"), Text(table.caption, "dim"))


def _duration(hours: float) -> str:
    return f"{hours:,.2f} h" if hours >= 0.1 else f"{3600 * hours:.0f} s"


def _percent(share: float | None) -> str:
    return "–" if share is None else f"{100 * share:.0f} %"
