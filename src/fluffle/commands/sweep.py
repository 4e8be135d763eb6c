"""``fluffle sweep``: runs every combination of some settings, with several seeds."""

from __future__ import annotations

import logging
import os
import re
import shlex
import tomllib
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fluffle.base.command_lines import shell_command, started_by
from fluffle.base.errors import UserError
from fluffle.base.toml_text import from_toml
from fluffle.commands import options
from fluffle.commands.summary import STOPPED, print_json
from fluffle.config.experiment_file import read_document, value_of
from fluffle.config.lookup import changed_source

if TYPE_CHECKING:
    from fluffle.sweeps.halving import Halving
    from fluffle.sweeps.random_search import Range
    from fluffle.sweeps.sweep import Sweep

_log = logging.getLogger(__name__)

Target = Annotated[
    float | None,
    typer.Option(
        help=(
            "An accuracy in (0, 1]. Tables then show the costs of each run until it reached this "
            "accuracy."
        )
    ),
]
Grids = Annotated[list[str] | None, typer.Option("--grid", metavar="KEY=A,B,…")]
Cases = Annotated[list[str] | None, typer.Option("--case", metavar="'NAME: KEY=VALUE …'")]
Ranges = Annotated[list[str] | None, typer.Option("--range", metavar="KEY=LOW..HIGH")]
Draws = Annotated[int | None, typer.Option(min=1)]


@options.credential_options
def sweep(
    context: typer.Context,
    file: options.ExperimentFile,
    grid: Grids = None,
    cases: Cases = None,
    tune: Annotated[list[str] | None, typer.Option(metavar="'[NAME:] KEY=A,B,… …'")] = None,
    tune_seeds: Annotated[int | None, typer.Option(min=1)] = None,
    tune_for: str = "metric",
    ranges: Ranges = None,
    random: Draws = None,
    halving: Annotated[str | None, typer.Option(metavar="FIRST[:FACTOR]")] = None,
    seeds: Annotated[int, typer.Option(min=1)] = 1,
    jobs: Annotated[int, typer.Option(min=1)] = 1,
    cluster: Annotated[str | None, typer.Option(metavar="ADDRESS")] = None,
    hosts: options.Hosts = None,
    budget: Annotated[str | None, typer.Option(metavar="TIME")] = None,
    out: Path | None = None,
    settings: options.Settings = None,
    clock: str = "virtual",
    slots: Annotated[int, typer.Option(min=0)] = 0,
    target: Target = None,
    data: options.Data = None,
    json: options.OneObject = False,
    accept_changes: options.AcceptChanges = False,
    url: options.BrokerUrl = "",
    federation: str = "fluffle",
) -> None:
    """Run an experiment with many settings and seeds. Finished runs are not repeated.

    grid: The values of a key. If you repeat --grid, the sweep runs every combination.
    cases: One combination of settings, with a name for tables and figures. Repeat the option for
        each combination, or give a FILE.toml with a section for each one, such as [FedProx].
        With --grid, each of them runs with every combination of the grid.
    tune: Values to try for each setting, or only for the --case with this NAME. The best
        combination on validation examples is then repeated with --seeds. Repeat the option, or
        give a FILE.toml with lists, and with a section for each NAME.
    tune_seeds: The number of seeds for each combination of --tune. Default: 1.
    tune_for: metric: the best result at the end, by experiment.best_by. time: the shortest time to
        the accuracy of --target.
    ranges: A range for --random: KEY=LOW..HIGH or KEY=LOW..HIGH:log.
    random: Choose this many settings at random from --range and --grid, instead of running all.
    halving: First, run all settings for about FIRST versions. FIRST may also be a virtual time,
    such as 60s. Then choose the best third by validation accuracy, run it three times as long,
    and so on. FACTOR replaces the number 3.
    seeds: The number of seeds for each setting. The first seed is the experiment's own.
    jobs: The number of processes that work on runs. 1: only this process. With --hosts: the number
        for each of their GPUs.
    cluster: Let each worker of this Dask scheduler do one run at a time. Use Dask only in a network
        that you trust.
    hosts: Do the runs on the machines in this file, which has one SSH destination on each line.
        Fluffle installs itself there, and copies the project.
    budget: A duration: 90s, 30m or 2h. After this time, no new run starts. Runs that have started
        continue to their end.
    out: The sweep's folder. If this folder already contains the sweep, the sweep continues.
    clock: virtual or real. Under the real clock, parallel runs slow each other down. Sites
        always have the real clock.
    url: For an experiment with sites: their broker, with the aggregator's user.
    slots: With --jobs 1: the number of clients that train at the same time. 0: as many as the cores
        allow.
    json: Print a JSON object as the last line on stdout.
    """
    from fluffle.base.logs import redirect_logs, to_stderr
    from fluffle.commands.run import command_words
    from fluffle.sweeps.sweep import SweepStopped, progress_of
    from fluffle.sweeps.sweep import sweep as run_sweep

    context.with_resource(redirect_logs(to_stderr))
    context.with_resource(started_by(command_words(context, without="out"), is_sweep=True))
    document, code = changed_source(file, settings or [], os.environ)
    chosen = grid_of(document, grid, cases, ranges, random)
    table = document.get("participation")
    if not (isinstance(table, dict) and table.get("residents")):
        url = url if options.broker_for(context, url, "virtual") == url else ""
    if url and clock != "real" and str(context.get_parameter_source("clock")).endswith("LINE"):
        raise UserError("Sites have the real clock. Remove --clock, or --broker.")
    try:
        done = run_sweep(
            document,
            chosen,
            tune=tune_of(tune, chosen) if tune else None,
            tune_seeds=tune_seeds,
            tune_for=tune_for,
            random=random,
            halving=None if halving is None else halving_of(halving),
            budget=budget,
            seeds=seeds,
            jobs=jobs,
            cluster=cluster,
            hosts=hosts,
            out=out,
            clock=clock,
            slots=slots,
            code=code,
            data=data,
            target=target,
            accept_changes=accept_changes,
            broker=url or None,
            federation=federation,
        )
    except SweepStopped as stopped:
        again = shell_command(*command_words(context, without="out"), "--out", stopped.sweep.folder)
        _log.warning("Stopped after %s. To continue: %s", progress_of(stopped.sweep), again)
        raise typer.Exit(STOPPED) from None
    if budget and done.left:  # without a budget, other processes work on the rest
        _log.warning(
            "The budget of %s is spent and %d runs are left. To continue, repeat the command "
            "with --out %s",
            budget,
            done.left,
            shlex.quote(str(done.folder)),
        )
    if json:
        numbers = {"runs": len(done), "done": len(done.runs), "left": done.left}
        tables = {"table": done.table_rows(target), "rows": done.rows(target)}
        outcome = {"failed": done.failed, **({"chosen": done.chosen} if tune else {})}
        print_json({"folder": str(done.folder), **numbers, **outcome, **tables})
    else:
        _print(done, target)
    if done.failed:
        why = next(iter(done.failed.items()))
        count = "" if tune else f"{len(done.failed)} of {len(done)} runs failed. "
        raise UserError(f"{count}{why[0]}: {why[1]}")


def grid_of(
    document: dict[str, Any], grid: Grids, cases: Cases, ranges: Ranges, random: Draws
) -> dict[str, Any]:
    """Returns these options as the grid of ``fl.sweep``."""
    from fluffle.sweeps.plan import by_full_name

    tried: list[tuple[str, Sequence[Any] | Range]] = [*map(grid_values, grid or [])]
    tried += map(range_of, ranges or [])
    if ranges and random is None:
        raise UserError(
            "With --range, also say how many random settings to try, for example --random 20"
        )
    if cases and random is not None:
        raise UserError(
            "--case already lists all settings. Remove --range and --random, or replace them by "
            "--grid."
        )
    lists = by_full_name(tried, document)
    named = cases_of(cases or [])
    if both := named.keys() & lists.keys():
        raise UserError(f"--case: {both.pop()} is a key of --grid. Choose another name.")
    return {**named, **lists}


def grid_values(text: str) -> tuple[str, list[Any]]:
    """Read a key and its values from ``KEY=A,B``. Values are TOML or plain words."""
    key, equals, values = text.partition("=")
    if not (equals and key.strip() and values.strip()):
        raise UserError(f"--grid {text}: write KEY=A,B, such as aggregation.quorum=1,3,10")
    try:
        return key.strip(), from_toml(f"values = [{values}]", key)["values"]
    except tomllib.TOMLDecodeError:
        return key.strip(), [value_of(word.strip(), key) for word in values.split(",")]


def cases_of(texts: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Read named settings from ``NAME: KEY=VALUE KEY=VALUE``, or from a TOML file with a table for
    each name.
    """
    found: dict[str, dict[str, Any]] = {}
    for text in texts:
        if text.endswith(".toml") and "=" not in text:
            given = read_document(Path(text))
            if wrong := [name for name, table in given.items() if not isinstance(table, dict)]:
                raise UserError(
                    f"{text}: above the key {wrong[0]}, write a line with a name for the settings, "
                    "such as [FedProx]"
                )
        else:
            name, colon, settings = text.partition(":")
            if not colon or _SETTING.sub("", settings).strip():  # such as a quote without its end
                raise _no_case(text)
            words = _SETTING.findall(settings)
            given = {name.strip(): dict(_setting(text, word) for word in words)}
        if twice := found.keys() & given.keys():
            raise UserError(f"--case: the name {twice.pop()} occurs twice")
        found |= given
    return found


#: A word without spaces, except in quotes and brackets.
_SETTING = re.compile(r"""(?:"[^"]*"|'[^']*'|\[[^]]*\]|\{[^}]*\}|[^\s"'\[{])+""")


def _setting(case: str, word: str) -> tuple[str, Any]:
    key, equals, value = word.partition("=")
    found = value_of(value, key)
    if not (key and equals and value) or (found == value and value[0] in "[{"):
        raise _no_case(case)
    return key, found


def _no_case(text: str) -> UserError:
    return UserError(
        f"--case {text}: write 'NAME: KEY=VALUE KEY=VALUE', such as 'FedProx: strategy=fedavg "
        "proximal_mu=0.1'"
    )


def tune_of(texts: Sequence[str], names: Collection[str]) -> dict[str, Any]:
    """Read the values to tune from ``KEY=A,B KEY=A,B``, with or without ``NAME:`` in front, or from
    a TOML file. names: those of the sweep's settings.
    """
    found: dict[str, Any] = {}
    for text in texts:
        if text.endswith(".toml") and "=" not in text:
            _add_values(found, read_document(Path(text)))
            continue
        name, colon, words = text.partition(":")
        # A value may have a colon too, as in strategy=mine.py:Mine.
        if not (colon and (name.strip() in names or "=" not in name)):
            name, words = "", text
        lists = _SETTING.findall(words)
        are_lists = all(re.fullmatch(r"[^=]+=.*[^,]", one) for one in lists)
        if not (lists and are_lists) or _SETTING.sub("", words).strip():
            raise UserError(
                f"--tune {text}: write KEY=A,B or 'NAME: KEY=A,B KEY=A,B', such as 'FedProx: "
                "proximal_mu=0.01,0.1'"
            )
        for key, values in map(grid_values, lists):
            _add_values(found, {name.strip(): {key: values}} if name else {key: values})
    return found


def _add_values(found: dict[str, Any], more: dict[str, Any]) -> None:
    for key, values in more.items():
        if isinstance(values, dict) and isinstance(found.get(key), dict):
            _add_values(found[key], values)
        elif found.setdefault(key, values) is not values:
            raise UserError(f"--tune has {key} twice. List all its values in one place.")


def range_of(text: str) -> tuple[str, Range]:
    """Read a range from ``KEY=LOW..HIGH`` or ``KEY=LOW..HIGH:log``."""
    from fluffle.sweeps.random_search import Range

    found = re.fullmatch(r"([^=]+)=(.+?)\.\.(.+?)(:log)?", text)
    try:
        key, low, high, log = found.groups() if found else ("", "", "", None)
        return key.strip(), Range(_number(low), _number(high), log is not None)
    except ValueError:
        raise UserError(
            f"--range {text}: write KEY=LOW..HIGH, such as training.learning_rate=0.001..0.1:log"
        ) from None


def halving_of(text: str) -> Halving:
    """Read ``FIRST`` (versions, or a time with a unit) or ``FIRST:FACTOR``."""
    from fluffle.base.durations import seconds_of
    from fluffle.sweeps.halving import Halving

    first, colon, factor = text.partition(":")
    try:
        times = int(factor) if colon else Halving.factor
        if first.strip()[-1:].isalpha():
            return Halving(seconds_of(first), times, "seconds")
        return Halving(int(first), times)
    except ValueError:
        raise UserError(
            f"--halving {text}: write FIRST or FIRST:FACTOR, such as 10, 10:2 or 60s:3"
        ) from None


def _number(word: str) -> float:
    try:
        return int(word)
    except ValueError:
        return float(word)


def _print(done: Sweep, target: float | None) -> None:
    from rich.console import Console

    from fluffle.aggregator.ledger.facts.machines import machines_of_sweep
    from fluffle.monitor.machine_table import machine_warnings, print_machines
    from fluffle.results import paper_tables
    from fluffle.sweeps.results import deciding_columns, settings_in
    from fluffle.sweeps.tuning import TUNING
    from fluffle.tabular.terminal import as_rich_table

    console = Console(highlight=False)
    if not console.is_terminal:
        console.width = 160  # for a file or a pipe
    rows = done.table_rows(target)
    names = _columns(rows, deciding_columns(done.rows(target), done.plan.experiments))
    table = paper_tables.table(rows, names, settings_in(rows), target)
    console.print(as_rich_table(table, head_style="dim"))
    folder = done.folder
    if (tuned := done.plan.tuned) is not None:
        for choice in tuned.choices:
            console.print(f"tuned   {choice}", soft_wrap=True, markup=False, emoji=False)
        console.print(f"tuning  {folder / TUNING / 'table.csv'}", soft_wrap=True)
    console.print(f"tables  {folder / 'table.csv'}, {folder / 'runs.csv'}", soft_wrap=True)
    for run in done.final_models:
        console.print(f"model   {run.folder}", soft_wrap=True)
    wanted = () if target is None else ("--target", str(target))
    paper = ("--over-seeds", "--format", "latex", "--caption")
    if not any(one.residents for one in done.plan.experiments):  # it hides no small counts
        command = shell_command("results", folder, *paper, *wanted)
        console.print(f"paper   {command}", soft_wrap=True)
    if any(one.residents or one.validators for one in done.plan.experiments):
        broker = " --broker …" if done.plan.experiments[0].residents else ""
        console.print(f"sites   {shell_command('study', 'table', folder)}{broker}", soft_wrap=True)
    console.print(f"report  {shell_command('report', folder, *wanted)}", soft_wrap=True)
    hosts = {"machines": [one.row() for one in machines_of_sweep(folder)]}
    print_machines(console, hosts)
    for _, line in machine_warnings(hosts):
        console.print(line, soft_wrap=True, markup=False, emoji=False)


def _columns(rows: Sequence[dict[str, Any]], deciding: Sequence[str] = ()) -> list[str]:
    """Returns the columns that fit on a terminal: settings or their names, seeds, metrics, time,
    the costs of reaching the target, and failures if there are any.
    """
    from fluffle.results.paper_tables import EPSILON, FOLDS, LEFT_OUT, MEASURED_ON, NAME, TRAINED_AS
    from fluffle.tabular.rows import columns

    names = columns(rows)
    first = names[: names.index("seeds") + 1] if "seeds" in names else []
    if NAME in first:
        first = [name for name in first if name in (NAME, TRAINED_AS, "seeds")]
    wanted = (
        "accuracy",
        "loss",
        EPSILON,
        "updates_counted",
        "time_s",
        "target_updates",
        "target_time_s",
    )
    lost = [name for name in ("failures",) if any(row.get(name) for row in rows)]
    marks = ("reached", "stopped_at", LEFT_OUT, MEASURED_ON)
    results = dict.fromkeys((FOLDS, *deciding, *wanted, *marks))
    return [*first, *(n for n in results if n in names and n not in first), *lost]
