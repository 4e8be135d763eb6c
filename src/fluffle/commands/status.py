"""``fluffle status``: shows a run's status and sites, from its folder, its broker, or both."""

from __future__ import annotations

import os
import shutil
import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fluffle.base.errors import UserError, printable
from fluffle.base.sizes import human_bytes
from fluffle.commands import options
from fluffle.commands.summary import print_json

if TYPE_CHECKING:
    from rich.console import Console

    from fluffle.schemas.wire.run_status import RunStatus

#: RabbitMQ's error code -> the reason why something cannot be shown.
_WHY_UNSEEN = {
    "ACCESS_REFUSED": "not visible for this user: use the aggregator's user",
    "NOT_FOUND": "missing, because no aggregator has led this federation yet",
}


@options.credential_options
def status(
    folder: Annotated[Path | None, typer.Argument()] = None,
    url: Annotated[str, typer.Option("--broker", envvar="FLUFFLE_BROKER")] = "",
    federation: str = "fluffle",
    json: options.OneLine = False,
) -> None:
    """Show a run's status: its version, its aggregator, waiting messages, and each site.

    The command only reads from the broker: it creates, takes and sends nothing.

    folder: A run folder, on the aggregator's machine.
    url: Read the status from this broker, from any machine.
    """
    from rich.console import Console

    url = options.broker_of(url)
    if folder is None and not url:
        raise UserError("Give a run folder, a broker (--broker amqp://…), or both.")
    found: dict[str, Any] = {}
    if folder is not None:
        found["run"] = folder_status(folder)
    if url:
        found["broker"] = broker_status(url, federation)
    if json:
        print_json(found)
        return
    console = Console(highlight=False)
    if "run" in found:
        _print_run(console, found["run"])
    if "broker" in found:
        _print_broker(console, found["broker"])


def folder_status(folder: Path) -> dict[str, Any]:
    """Returns the run's status from its ledger."""
    from fluffle.aggregator.ledger.experiment_and_environment import training_devices
    from fluffle.aggregator.ledger.facts.failed_clients import failed_clients
    from fluffle.aggregator.ledger.facts.history import TRAIN, history
    from fluffle.aggregator.ledger.facts.quality_decline import decline_of
    from fluffle.aggregator.ledger.facts.version_sizes import small_versions
    from fluffle.aggregator.ledger.run_life import Recorded, life_in
    from fluffle.aggregator.ledger.view import machine_facts, open_ledger, read_run_facts
    from fluffle.monitor.decline_warning import decline_warning
    from fluffle.monitor.evaluation_warnings import evaluation_warnings
    from fluffle.monitor.stall_diagnosis import why_no_progress, why_no_room, why_rejected

    with open_ledger(folder) as ledger:
        failed = failed_clients(ledger, only_unsolved=True)
        now = read_run_facts(ledger)
        life = life_in(folder, Recorded.of(ledger))
        best = ledger.best()
        decline = decline_of(ledger)
        unmeasured = evaluation_warnings(ledger)
        small = small_versions(ledger)
        machines = machine_facts(ledger)
        metrics = now.of_model
        if now.experiment.task.is_absent and not metrics:  # the clients measure nothing else
            newest = history(ledger, after=now.version - 1)
            metrics = {k: v for row in newest for k, v in row.items() if k.startswith(TRAIN)}
        privacy = None
        if now.experiment.may_have_epsilon:  # the accounting needs many further modules
            from fluffle.aggregator.ledger.facts.epsilon import privacy_of

            privacy = privacy_of(ledger)
    status, live = life.status, life.live
    heard = {one.name: one.heard_at for one in live.present} if live else {}
    free = shutil.disk_usage(folder).free
    return {
        "run_id": now.run_id,
        "status": status,
        "lapse": life.lapse,
        "detail": now.detail,
        "versions": max(0, now.version),
        "waits": (
            "" if status == "finished" else why_no_room(free, max(_sizes_in(folder / "weights")))
        )
        or why_no_progress(life)
        or why_rejected(now.counted, now.rejected),
        **_present_in(live),
        "result_version": now.result_version,
        "evaluated_version": now.evaluated_version,
        "evaluation_warnings": unmeasured,
        "of_versions": now.experiment.experiment.versions,
        "made_at": now.made_at,
        "updates_counted": now.counted,
        "updates_rejected": now.rejected,
        "small_versions": asdict(small) if small else None,
        "failures": now.failures,
        "failed_clients": [asdict(client) for client in failed],
        "dropouts": now.dropouts,
        "metrics": metrics,
        "privacy": privacy,
        "trained_on": training_devices(folder),
        "machines": machines["machines"],
        "slow_link": machines["slow_link"] or (live.slow_link if live else ""),
        "best_version": best[0] if best else None,
        "warning": decline_warning(decline, folder),
        "folder_bytes": sum(_sizes_in(folder)),
        "free_bytes": free,
        "sites": [
            asdict(site) | {"seen_at": max(site.seen_at or 0.0, heard.get(site.name, 0.0)) or None}
            for site in now.sites
        ],
    }


def _present_in(live: RunStatus | None) -> dict[str, Any]:
    """Returns what only a leader at work can tell."""
    from fluffle.monitor.stall_diagnosis import connected_text, lost_workers_text

    return {
        "connected": connected_text(live),
        "lost_workers": lost_workers_text(live),
        "missing_evaluator": live.missing_evaluator if live else "",
        "transfers": live.transfers if live else {},
        "health": {site: one.model_dump() for site, one in live.health.items()} if live else {},
    }


def _sizes_in(folder: Path) -> list[int]:
    """Returns the sizes of all files in the folder. Files may disappear meanwhile."""
    found = [0]
    for place, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):
                found.append(os.stat(os.path.join(place, name)).st_size)
    return found


def broker_status(url: str, federation: str) -> dict[str, Any]:
    """Returns the status from the broker, for a user who can only read."""
    from fluffle.aggregator.ledger.run_life import life_of
    from fluffle.broker.admin.federation_state import inspect_federation, read_last_status
    from fluffle.monitor.stall_diagnosis import why_no_progress

    view = inspect_federation(url, federation)
    live = read_last_status(url, federation)
    newest = view.newest
    # A user who can only read may not look at the leader's lock, but sees who takes the updates.
    is_there = view.takes_updates if view.led is None else view.led
    if live and not live.ended and is_there is not False:
        live = _by_own_clock(live, url, federation)
    life = live and life_of(live.ended or "running", live.at, is_there, live)
    present = life.live if life else None
    keys = ("run_id", "epoch", "version", "attempt", "final")
    return {
        "where": view.where,
        "federation": federation,
        "led": view.led,
        "updates_waiting": view.updates,
        "rejected_kept": view.rejected,
        "newest": {key: newest.headers.get(key) for key in keys} if newest else None,
        "unseen": view.unseen,
        "live": live
        and life
        and {
            "run_id": live.run_id,
            "status": life.status,
            "lapse": life.lapse,
            "host": live.host,
            "version": live.version,
            "of_versions": live.of_versions,
            "at": live.at,
            "trained_on": sorted({worker.trained_on for worker in live.present} - {""}),
            "slow_link": live.slow_link,
            "waits": why_no_progress(life),
            "failed_evaluations": live.failed_evaluations,
            **_present_in(present),
        },
    }


def _by_own_clock(live: RunStatus, url: str, federation: str) -> RunStatus:
    """Returns the snapshot with a time by this machine's clock. If its own time is not the present,
    only a further snapshot tells a leader with another clock from a silent one.
    """
    from fluffle.aggregator.ledger.run_life import SILENT_S
    from fluffle.broker.admin.federation_state import read_last_status

    began = time.time()
    if abs(began - live.at) < SILENT_S / 2:
        return live
    while time.time() - began <= SILENT_S:
        time.sleep(1.0)
        if (newer := read_last_status(url, federation)) and newer.at != live.at:
            return newer.model_copy(update={"at": time.time()})
    return live.model_copy(update={"at": min(live.at, began)})


def _print_run(console: Console, run: dict[str, Any]) -> None:
    from rich.text import Text

    from fluffle.aggregator.ledger.facts.sites import Site
    from fluffle.monitor.machine_table import machine_warnings, print_machines
    from fluffle.monitor.participation_warnings import failed_client_rows, small_version_rows
    from fluffle.monitor.result_rows import version_rows
    from fluffle.monitor.site_table import site_alerts
    from fluffle.monitor.stall_diagnosis import rejected_text
    from fluffle.monitor.terminal_display import (
        print_in_two_columns,
        privacy_rows,
        status_text,
        version_text,
    )
    from fluffle.schemas.metrics.criterion import metric_text
    from fluffle.tabular.table import PrintedTable
    from fluffle.tabular.terminal import as_rich_table

    rejected = rejected_text(run["updates_rejected"])
    version = version_text(run["versions"], run["of_versions"])
    result = version_rows(run["versions"], run["result_version"], run["evaluated_version"])
    lines = [
        ("run", f"{run['run_id']}: {status_text(run)}"),
        ("waits", run["waits"] or None),
        ("connected", run["connected"] or None),
        ("workers", run["lost_workers"] or None),
        *[("evaluation", text) for text in run["evaluation_warnings"]],
        ("evaluator", run["missing_evaluator"] or None),
        ("version", f"{version}, made {_ago(run['made_at'])}"),
        ("updates", f"{run['updates_counted']} counted, {rejected}"),
        *small_version_rows(run),
        *run["transfers"].items(),
        *machine_warnings(run),
        ("lost", f"{run['failures']} failures, {run['dropouts']} dropouts"),
        *failed_client_rows(run["failed_clients"]),
        ("trained on", ", ".join(run["trained_on"]) or None),
        ("disk", f"{human_bytes(run['folder_bytes'])}, {human_bytes(run['free_bytes'])} free"),
        *(result if run["status"] == "finished" else []),
        *[(name, metric_text(name, value)) for name, value in run["metrics"].items()],
        ("best", None if run["best_version"] is None else f"version {run['best_version']}"),
        *privacy_rows(run["privacy"]),
        ("warning", run["warning"]),
    ]
    print_in_two_columns(console, lines)
    print_machines(console, run)
    if run["sites"]:
        heads = ("site", "last seen", "trained from", "counted", "failed", "rejected")
        rows = []
        for site in run["sites"]:
            version = "–" if site["version"] is None else f"version {site['version']}"
            numbers = (str(site[key]) for key in ("counted", "failed", "rejected"))
            rows.append([Site(**site).label, _ago(site["seen_at"]), version, *numbers])
        console.print(as_rich_table(PrintedTable.from_rows(heads, rows), indent=True))
        _print_health(console, run["health"])
        _print_site_metrics(console, run["sites"])
        for site in run["sites"]:
            for alert in site_alerts(Site(**site)):
                console.print(Text(alert, "yellow"))


def _print_health(console: Console, of_sites: dict[str, dict[str, Any]]) -> None:
    from fluffle.tabular.table import PrintedTable
    from fluffle.tabular.terminal import as_rich_table

    def number(value: int | None) -> str:
        return "–" if value is None else f"{value:,}"

    rows = [
        [
            printable(site, 80),
            number(one["rows"]),
            _ago(one["changed_at"]),
            "unreadable" if one["is_unreadable"] else number(one["bad_rows"]),
            number(one["unknown_categories"]),
            "earlier run" if one["keeps_earlier_model"] else number(one["version_in_use"]),
        ]
        for site, one in of_sites.items()
    ]
    if rows:
        heads = ("site", "trains on", "changed", "bad rows", "unknown categories", "uses version")
        console.print("", as_rich_table(PrintedTable.from_rows(heads, rows), indent=True))


def _print_site_metrics(console: Console, sites: list[dict[str, Any]]) -> None:
    from fluffle.aggregator.ledger.facts.sites import Site
    from fluffle.monitor.site_table import site_table
    from fluffle.tabular.terminal import as_rich_table

    if table := site_table([Site(**site) for site in sites]):
        console.print("", as_rich_table(table, indent=True))


def _print_broker(console: Console, broker: dict[str, Any]) -> None:
    from fluffle.monitor.terminal_display import print_in_two_columns, version_text

    newest = broker["newest"]
    hidden = any(one.startswith("the newest model") for one in broker["unseen"])
    model = "not visible" if hidden else "none"
    if newest:
        last = ", the last" if newest["final"] else ""
        model = f"version {newest['version']} of run {newest['run_id']}{last}"
    leads = {True: "an aggregator leads", False: "no aggregator leads", None: "not visible"}
    live = broker["live"]
    state: list[tuple[str, str | None]] = []
    if live:
        state.append(("run", f"{live['run_id']}: {live['lapse'] or live['status']}"))
        state += [("waits", live["waits"])] if live["waits"] else []
        state.append(("connected", live["connected"] or None))
        state.append(("workers", live["lost_workers"] or None))
        state.append(("evaluation", live["failed_evaluations"] or None))
        state.append(("evaluator", live["missing_evaluator"] or None))
        where = version_text(live["version"], live["of_versions"])
        state.append(("version", f"{where}, reported {_ago(live['at'])} by host {live['host']}"))
        state += live["transfers"].items()
        state.append(("slow link", live["slow_link"] or None))
        if live["trained_on"]:
            state.append(("trains on", ", ".join(live["trained_on"])))
    unseen = list(broker["unseen"])
    for code, why in _WHY_UNSEEN.items():
        if names := [one.partition(" (")[0] for one in unseen if f"({code}" in one]:
            unseen = [one for one in unseen if f"({code}" not in one]
            unseen.append(f"{', '.join(names)}: {why}")
    lines = [
        ("broker", f"{broker['where']}, federation {broker['federation']}"),
        *state,
        ("lead", leads[broker["led"]]),
        ("newest model", model),
        ("waiting", _count(broker["updates_waiting"], "updates")),
        ("rejected", _count(broker["rejected_kept"], "copies kept")),
        *[("not visible", one) for one in unseen],
    ]
    print_in_two_columns(console, lines)
    _print_health(console, live["health"] if live else {})


def _count(number: int | None, what: str) -> str:
    return "not visible" if number is None else f"{number} {what}"


def _ago(at: float | None) -> str:
    if at is None:
        return "–"
    seconds = max(0, round(time.time() - at))
    for unit, length in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= length:
            return f"{seconds // length} {unit} ago"
    return f"{seconds} s ago"
