"""``fluffle show``: shows the contents of a run folder in a few lines."""

from pathlib import Path

from fluffle.commands import options
from fluffle.commands.summary import print_json


def show(folder: Path, json: options.OneLine = False) -> None:
    """Show a run's status, its settings that are not defaults, and its software versions."""
    from rich.console import Console

    from fluffle.aggregator.ledger.experiment_and_environment import read_environments
    from fluffle.aggregator.ledger.run_life import Recorded, life_in
    from fluffle.aggregator.ledger.view import open_ledger
    from fluffle.config.differences import format_value, not_defaults
    from fluffle.monitor.machine_table import machine_warnings, print_machines
    from fluffle.monitor.result_rows import result_rows
    from fluffle.monitor.stall_diagnosis import rejected_text, why_nobody_leads
    from fluffle.monitor.terminal_display import metric_rows, print_in_two_columns, status_text
    from fluffle.run_object import Run
    from fluffle.schemas.metrics.client_spread import OF_SITES

    run = Run(folder)
    summary = run.summary
    environments = read_environments(folder)
    settings = not_defaults(run.experiment)
    if json:
        about = {"summary": summary, "clock": run.clock, "settings": settings}
        print_json(about | {"environments": environments})
        return
    with open_ledger(run.folder) as ledger:
        without_leader = why_nobody_leads(life_in(run.folder, Recorded.of(ledger)))
    rejected = rejected_text(summary["updates_rejected"])
    lost = f"{rejected}, {summary['failures']:,} failures"
    virtual_s = summary["virtual_s"]
    time = f"{summary['wall_s']:,.1f} s" if virtual_s is None else f"{virtual_s:,.1f} s (virtual)"
    rows = [
        ("run", summary["run_id"]),
        ("status", status_text(summary)),
        *([("waits", without_leader)] if without_leader else []),
        ("clock", run.clock),
        ("versions", f"{summary['versions']:,}"),
        ("updates", f"{summary['updates_counted']:,} counted, {lost}"),
        *result_rows(summary, run.folder),
        *metric_rows(summary["metrics"], run.experiment.experiment.best_by),
        *([("measured on", OF_SITES)] if summary.get("measured_on") == OF_SITES else []),
        ("time", time),
        *machine_warnings(summary),
        *[(name, format_value(value)) for name, value in settings.items()],
    ]
    for found in environments:
        packages = ", ".join(f"{k} {v}" for k, v in found.get("packages", {}).items())
        rows.append((f"since {found.get('since')}", f"Python {found.get('python')}, {packages}"))
    console = Console(highlight=False)
    print_in_two_columns(console, rows)
    print_machines(console, summary)
