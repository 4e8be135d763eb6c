"""``fluffle baselines``: shows whether federating was worth it."""

from pathlib import Path
from typing import Annotated

import typer

from fluffle.commands import options


def baselines(
    folders: list[Path],
    clients: Annotated[int, typer.Option(min=1)] = 10,
    turns: Annotated[int | None, typer.Option(min=1)] = None,
    initial: Path | None = None,
    data: options.Data = None,
) -> None:
    """Train two baselines for finished runs: all data in one place, and each client alone. Reports
    and tables of these runs then show them.

    folders: Folders of runs or sweeps, or a folder that contains runs.
    clients: How many clients train alone. If a run has more, they are chosen at random.
    turns: The number of turns of each baseline. Default: an amount of work like that of the run.
    initial: The weights with which the runs began, if they had --initial.
    data: The place of the task's data, if they were moved after the run.
    """
    from rich.console import Console

    from fluffle import api
    from fluffle.monitor.terminal_display import metric_rows, print_in_two_columns
    from fluffle.results.baselines import FEDERATED
    from fluffle.results.paper_tables import TRAINED_AS

    rows = api.baselines(*folders, clients=clients, turns=turns, initial=initial, data=data)
    lines = []
    for row in rows:
        folder = row.pop("run")
        kind = row.pop(TRAINED_AS)
        lines += [("run", folder)] if kind == FEDERATED else []
        lines.append(
            (kind, "; ".join(" ".join(pair) for pair in metric_rows(row)) or "not measured")
        )
    print_in_two_columns(Console(highlight=False), lines)
