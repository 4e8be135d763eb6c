"""The display of a run: a live block on a terminal, otherwise a line every few seconds."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from rich.cells import cell_len, set_cell_size
from rich.console import Console
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from fluffle.aggregator.ledger.facts.result import earlier_result
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.observers import progress_log
from fluffle.base import logs
from fluffle.base.command_lines import shell_command
from fluffle.base.debugger import before_breakpoints
from fluffle.base.errors import UserError
from fluffle.base.sizes import MB, human_bytes
from fluffle.monitor.decline_warning import decline_in, decline_warning
from fluffle.monitor.machine_table import machine_warnings, print_machines
from fluffle.monitor.notebook_display import NotebookBlock, in_notebook
from fluffle.monitor.participation_warnings import participation_rows, with_names
from fluffle.monitor.result_rows import model_text, result_rows
from fluffle.monitor.stall_diagnosis import rejected_text
from fluffle.monitor.throughput import ThroughputMeter, ends_by_time, expected_end
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.client_spread import CLIENT, GLOBAL, OF_SITES, PERSONAL
from fluffle.schemas.metrics.criterion import criterion_of, metric_text
from fluffle.schemas.settings import ENDLESS, ExperimentTable

if TYPE_CHECKING:
    from fluffle.aggregator.service import AggregatorService

_log = logging.getLogger(__name__)

_LINE_EVERY_S = 10.0
_AT_SITES = "each site's examples; the values are means over the sites"
_LACKING = "the global model, in which the weights of weights.keep are untrained"


def _stderr() -> TextIO:
    """Returns another stream to the same place as stderr. This stream can write every character."""
    encoding = getattr(sys.stderr, "encoding", None)
    return os.fdopen(os.dup(2), "w", encoding=encoding, errors="backslashreplace")


def print_in_two_columns(console: Console, rows: Iterable[tuple[str, str | None]]) -> None:
    """Print names and values, without the names whose value is None.

    Only the terminal breaks long lines, so users can copy commands and paths.
    """
    shown = [(name, value) for name, value in rows if value is not None]
    width = max(cell_len(name) for name, _ in shown) + 2
    for name, value in shown:
        indented = value.replace("\n", "\n" + " " * width)
        line = Text.assemble((set_cell_size(name, width), "dim"), indented)  # not read as markup
        console.print(line, soft_wrap=True)


class Display:
    """Shows a run and its log on stderr, so that stdout contains only the summary."""

    def __init__(self, name: str, quiet: bool = False) -> None:
        self._name = name
        self._quiet = quiet
        self._live: Live | NotebookBlock
        self._is_live = True
        self._until_exit = ExitStack()
        if in_notebook():
            self.console = Console(file=sys.stdout, highlight=False, force_jupyter=False)
            self._live = NotebookBlock()
        else:
            # Use a separate descriptor, because TensorFlow's import closes stderr for a moment.
            own = self._until_exit.enter_context(_stderr())
            self.console = Console(file=own, highlight=False)
            self._live = Live(console=self.console, refresh_per_second=5, transient=True)
            self._is_live = self.console.is_terminal
        self._pace = ThroughputMeter()
        self._last_line = -_LINE_EVERY_S
        self._fetched = ""
        #: The service whose last line of progress is still to come.
        self._unfinished: AggregatorService | None = None

    def __enter__(self) -> Display:
        form = self._until_exit.enter_context(logs.redirect_logs(self.line))
        self._until_exit.enter_context(
            logs.silence_logger(progress_log.log)
        )  # the display shows the progress itself
        if self._is_live and not self._quiet and form == "text":
            self._live.start()
        self._until_exit.enter_context(before_breakpoints(self._stop_progress))
        return self

    def __exit__(self, *exc: object) -> None:
        self.rest()
        self._until_exit.close()

    def rest(self) -> None:
        """Remove the changing display of the run's state, or end the lines of progress with a
        finished run's result. Log lines may still follow.
        """
        if self._live.is_started:
            self._live.stop()
        if self._unfinished is not None and _has_finished(self._unfinished):
            self._log_progress(self._unfinished)

    def _stop_progress(self) -> None:
        """Show no more progress, which would draw over a debugger's prompt."""
        self._quiet = True
        self.rest()

    def line(self, text: str) -> None:
        """Print a line above the changing display. The line may come from others, so markup
        in it has no effect.
        """
        self.console.print(Text(text), soft_wrap=True)

    def show(self, service: AggregatorService) -> None:
        """Show the state of the service's run. Called a few times a second."""
        if (now := service.coordinator) is not None:
            self._pace.see(time.monotonic(), now.version, now.updates)
        if self._live.is_started:
            self._live.update(self._block(service))
        elif now is not None and self._line_is_due():
            self._log_progress(service)

    def _log_progress(self, service: AggregatorService) -> None:
        self._unfinished = None if _has_finished(service) else service
        _log.info("  ".join(f"{key} {value}" for key, value in self.fields(service)))

    def fetching(self, what: str, done: int, total: int | None) -> None:
        """Show the download of a data set, in bytes."""
        if self._live.is_started:
            bar = ProgressBar(total=total, completed=done, width=30, pulse=total is None)
            grid = Table.grid(padding=(0, 2))
            grid.add_row(what, bar, human_bytes(done) if done else "")
            self._live.update(grid)
        elif what != self._fetched:
            self._fetched = what
            _log.info(what)

    def hosts(self, rows: Iterable[tuple[str, str]]) -> None:
        """Show what each host does before the run. Without a terminal, the log has their steps."""
        if self._live.is_started:
            grid = Table.grid(padding=(0, 2))
            for name, status in rows:
                grid.add_row(Text(name, "dim"), Text(status, no_wrap=True, overflow="ellipsis"))
            self._live.update(grid)

    def _line_is_due(self) -> bool:
        due = not self._quiet and time.monotonic() - self._last_line >= _LINE_EVERY_S
        if due:
            self._last_line = time.monotonic()
        return due

    def _block(self, service: AggregatorService) -> Table:
        grid = Table.grid(padding=(0, 2))
        now = service.coordinator
        if now is None or now.phase == "initialising":
            grid.add_row(Text(self._name, "bold"), "preparing the training …")
            return grid
        total = expected_end(service.experiment.experiment, now.version, service.elapsed_s)
        bar = ProgressBar(total=total, completed=now.version, width=30)
        grid.add_row(Text(self._name, "bold"), bar)
        for key, value in self.fields(service):
            grid.add_row(Text(key, "dim"), Text(value))
        return grid

    def fields(self, service: AggregatorService) -> list[tuple[str, str]]:
        """Returns the present state of the service's run, as names and values. Returns nothing
        before the service leads the run. Another thread works on the run, so numbers may be one
        message old.
        """
        now = service.coordinator
        presence = service.presence
        experiment = service.experiment
        if now is None:
            return []
        best_by = experiment.experiment.best_by
        newest = now.evaluations.newest
        measured = metric_rows(newest.metrics, best_by) if newest else []
        if newest and newest.version != now.version:
            measured = [(name, f"{value} at version {newest.version}") for name, value in measured]
        if experiment.keeps_models:
            measured = [(f"global model's {name}", value) for name, value in measured]
        if _has_finished(service):
            measured = _earlier_result_rows(service.folder) or measured
        buffered = now.buffer.size
        end = expected_end(experiment.experiment, now.version, service.elapsed_s)
        rates = self._pace.rates(time.monotonic(), end)
        will_end = now.phase != "done" and end < ENDLESS
        has_quorum = experiment.aggregation.has_quorum and not experiment.has_grace
        of_quorum = f"of {experiment.quorum}" if has_quorum else "updates"
        slots = f"{presence.workers} with {presence.slots} slots" if presence else ""
        return [
            *progress_rows(experiment.experiment, now.version, service.elapsed_s),
            *(measured[:1] or [("evaluation", "–")]),
            ("updates/s", _rate(rates.updates_per_s) if rates else "–"),
            *([("workers", slots)] if presence and presence.workers else []),
            # Sites get no turns.
            *([("in flight", str(len(now.turns.open)))] if experiment.task.clients else []),
            ("buffer", f"{buffered} {of_quorum}"),
            ("time left", _duration(rates.left_s) if rates and will_end else "–"),
        ]


def _has_finished(service: AggregatorService) -> bool:
    return service.coordinator is not None and service.coordinator.phase == "done"


def _earlier_result_rows(folder: Path) -> list[tuple[str, str]]:
    """Names the result if it is not the last version, whose figure would be taken for its own."""
    with suppress(UserError), open_ledger(folder) as ledger:  # the summary reports such an error
        if result := earlier_result(ledger):
            return [("result", f"version {result[0]}")]
    return []


def progress_rows(table: ExperimentTable, version: int, elapsed_s: float) -> list[tuple[str, str]]:
    """Returns how far a run is, by the limit that will end it."""
    if table.max_minutes and ends_by_time(table, version, elapsed_s):
        passed = f"{_duration(elapsed_s)} of {_duration(60 * table.max_minutes)}"
        return [("version", str(version)), ("run's time", passed)]
    return [("version", version_text(version, table.versions))]


def version_text(version: int, of_versions: int) -> str:
    """Returns how many versions a run has, and how many it will have."""
    return f"{version} of {'an endless run' if of_versions == ENDLESS else of_versions}"


def print_summary(
    console: Console,
    summary: dict[str, Any],
    folder: Path,
    is_saved: bool = True,
    names: Mapping[str, str] | None = None,
) -> None:
    """Print the result of a run. is_saved: if False, a model's file is from an earlier end.
    names: as for ``with_names``.
    """
    rejected = rejected_text(summary["updates_rejected"])
    lost = f"{rejected}, {summary['dropouts']} dropouts, {summary['failures']} failures"
    peak = summary.get("peak_rss_mb")  # only the process that worked on the run has measured it
    kept = summary.get("kept_updates")
    model = model_text(summary, folder, is_saved)
    rows = [
        ("status", status_text(summary)),
        ("versions", str(summary["versions"])),
        ("updates", f"{summary['updates_counted']} counted, {lost}"),
        *participation_rows(with_names(summary, names or {})),
        *result_rows(summary, folder),
        *(metric_rows(summary["metrics"], summary.get("best_by")) or [("evaluation", "–")]),
        ("measured on", _LACKING if _lacks_own_models(summary) else None),
        ("measured on", _at_sites(summary) if summary.get("measured_on") == OF_SITES else None),
        ("warning", decline_warning(decline_in(summary), folder)),
        ("by client", _by_client(summary["by_client"]) if summary.get("by_client") else None),
        ("time", _time_and_rate(summary)),
        ("virtual time", _duration(summary["virtual_s"]) if summary["virtual_s"] else None),
        ("training", f"{_percent(summary['train_fraction'])} of the slots' time"),
        *machine_warnings(summary),
        ("trained on", ", ".join(summary.get("trained_on", ())) or None),
        ("memory", f"{human_bytes(MB * peak)} at its peak" if peak else None),
        *privacy_rows(summary.get("privacy")),
        ("kept updates", f"{kept} updates, {human_bytes(summary['kept_bytes'])}" if kept else None),
        ("run folder", str(folder)),
        ("model", None if summary.get("weights_sha256", "") is None else model),
        ("report", shell_command("report", folder)),
    ]
    print_in_two_columns(console, rows)
    print_machines(console, summary)


def _time_and_rate(summary: Mapping[str, Any]) -> str:
    """The rate leaves out the start, which may be most of a short run."""
    whole, rate = _duration(summary["wall_s"]), summary["updates_per_s"]
    if not rate:
        return whole
    training_s = summary["updates_counted"] / rate
    if training_s > 0.9 * summary["wall_s"]:
        return f"{whole}, {_rate(rate)} updates/s"
    return f"{whole}, of which {_duration(training_s)} with {_rate(rate)} updates/s"


def _lacks_own_models(summary: Mapping[str, Any]) -> bool:
    """Returns whether clients keep weights, but none has measured its own model."""
    return bool(summary.get("keeps_weights") and summary["metrics"] and not summary["personal"])


def status_text(found: Mapping[str, Any]) -> str:
    """Returns the status of a run, and the reason for its end if there is one."""
    word = str(found.get("lapse") or found["status"])
    return f"{word} ({found['detail']})" if found["detail"] else word


def _by_client(found: dict[str, float]) -> str:
    """Returns how clients differ, from ``evaluation.by_client`` or a custom evaluator."""
    if {"accuracy_worst", "accuracy_p10", "accuracy_std"} <= found.keys():
        worst = _percent(found["accuracy_worst"])
        tenth = _percent(found["accuracy_p10"])
        return (
            f"worst client {worst}, worst tenth {tenth}, standard deviation "
            f"{found['accuracy_std'] * 100:.1f} points"
        )
    if {"loss_worst", "loss_std"} <= found.keys():
        return f"worst loss {found['loss_worst']:.4g}, standard deviation {found['loss_std']:.2g}"
    return ", ".join(f"{name} {value:.4g}" for name, value in found.items())


def _at_sites(summary: Mapping[str, Any]) -> str:
    return _AT_SITES + (", but auc is that of all examples" if "auc" in summary["metrics"] else "")


def metric_rows(metrics: Mapping[str, float], best_by: str | None = None) -> list[tuple[str, str]]:
    """Returns the metrics of an evaluation in the order in which they are shown: first those on
    test examples, then those on validation examples.

    In both groups, the metric that decides comes first (best_by: as in the experiment). The task's
    other metrics follow. The clients' own models come last.
    """
    parts: dict[str, dict[str, float]] = {"test": {}, "validation": {}}
    own = _own_models(metrics)
    for name, value in metrics.items():
        if own and name.startswith((PERSONAL, GLOBAL)):
            continue
        if name.startswith(VALIDATION):
            parts["validation"][name.removeprefix(VALIDATION)] = value
        elif not name.startswith(CLIENT):
            parts["test"][name] = value
    return [row for part, found in parts.items() for row in _readable(part, found, best_by)] + own


def _own_models(metrics: Mapping[str, float]) -> list[tuple[str, str]]:
    """Returns rows about the clients' own models, if these were measured."""
    name = "accuracy" if f"{PERSONAL}accuracy" in metrics else "loss"
    if f"{PERSONAL}{name}_worst" not in metrics:
        return []
    shown = _percent if name == "accuracy" else "{:.4g}".format
    if name not in metrics or not any(key.startswith(GLOBAL) for key in metrics):
        mean = shown(metrics[PERSONAL + name])
        worst = shown(metrics[f"{PERSONAL}{name}_worst"])
        return [("own models", f"test {name} {mean} on average, {worst} for the worst client")]
    when = " right after their training" if metrics[name] == metrics[PERSONAL + name] else ""
    rows = [("measured on", f"the clients' own models{when}, on average")]
    if GLOBAL + name in metrics:
        alone = shown(metrics[GLOBAL + name])
        rows.append(("global model", f"test {name} {alone} without the weights that clients keep"))
    return rows


def _readable(part: str, metrics: dict[str, float], best_by: str | None) -> list[tuple[str, str]]:
    deciding = criterion_of(best_by, metrics).names
    first = [name for name in (*deciding, "accuracy", "loss") if name in metrics]
    names = list(dict.fromkeys([*first, *metrics]))
    if "accuracy" in names and "loss" in names and "loss" not in deciding:
        names.remove("loss")
    return [(f"{part} {n.replace('_', ' ')}", metric_text(n, metrics[n])) for n in names]


def privacy_rows(found: dict[str, Any] | None) -> list[tuple[str, str]]:
    """Returns epsilon as text, with the conditions under which it is valid."""
    if found is None or found["epsilon"] is None:
        return []
    loss = f"epsilon {found['epsilon']:.3g}, delta {found['delta']:g}: {found['adjacency']}"
    more = [f"caveat: {caveat}" for caveat in found["caveats"]]
    if noise := found.get("noise_multiplier"):
        more.insert(0, f"noise multiplier {noise:.3g}")
    if by_site := found.get("epsilon_by_site"):
        more.insert(0, ", ".join(f"{site} {epsilon:.3g}" for site, epsilon in by_site.items()))
    return [("privacy", loss), *(("", line) for line in more)]


def _percent(value: float | None) -> str:
    return "–" if value is None else f"{value:.2%}"


def _rate(per_s: float) -> str:
    return f"{per_s:.1f}" if per_s >= 1 else f"{per_s:.2g}"


def _duration(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    if minutes >= 120:
        return f"{minutes // 60} h {minutes % 60:02d} min"
    return f"{minutes} min {rest:02d} s" if minutes else f"{rest} s"
