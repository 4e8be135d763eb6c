"""``fluffle statistics``: asks the sites what their data are like, before a run."""

from __future__ import annotations

import os
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fluffle.base.errors import UserError, printable
from fluffle.commands import options
from fluffle.commands.summary import print_json

if TYPE_CHECKING:
    from rich.console import Console

    from fluffle.organiser.statistics.pooling import PooledColumn, PooledStatistics, Spread, Total

_ALL = "all sites"
_WITHHELD = "withheld"
#: With more columns, the screen shows only the differences.
_SHOWN_COLUMNS = 100


@options.credential_options
def statistics(
    file: options.ExperimentFile,
    url: options.BrokerUrl,
    settings: options.Settings = None,
    federation: str = "fluffle",
    wait: Annotated[float, typer.Option(min=0, max=86400)] = 120.0,
    json: options.OneObject = False,
) -> None:
    """Ask the sites of an experiment for statistics of their training examples: counts, classes,
    means, deviations and missing values. The command points out columns that differ, and prints
    the values that the encoding of the task's table lacks.

    A site answers if it is running, has the experiment's task, and has [statistics] in its policy.
    No aggregator needs to run. Connect as the aggregator's user.

    wait: How many seconds a site may be silent. A site that is at work may take longer.
    """
    from rich.console import Console

    from fluffle.config.lookup import load_source
    from fluffle.organiser.statistics.pooled_encoding import is_encoded
    from fluffle.organiser.statistics.pooling import PooledStatistics
    from fluffle.organiser.statistics.requests import ask_for_statistics

    experiment, code = load_source(file, settings or [], os.environ)
    found = ask_for_statistics(experiment, code, url, federation, wait)
    answers, absent = found.figures, found.refusals | found.unanswered
    without = [f"{site}: {why}" for site, why in absent.items()]
    if not answers:
        raise UserError(f"No site has sent statistics. {'; '.join(without)}")
    pooled = PooledStatistics(answers)
    if json:
        print_json(_as_json(pooled, absent))
        return
    console = Console(highlight=False, markup=False, emoji=False)
    _print_counts(console, pooled)
    _print_columns(console, pooled)
    console.print("Sites add a little noise to each number, and withhold small counts.\n")
    if is_encoded(pooled):
        _print_encoding(console, pooled)
    else:
        _print_normalization(console, pooled)
    for line in [*without, *pooled.differences()]:
        console.print(printable(line, 2000), style="yellow", soft_wrap=True)


def _normalization(pooled: PooledStatistics) -> dict[str, list[float]]:
    """Returns the arguments of a Normalization. It does not change columns without a spread."""
    spreads = [column.spread for column in pooled.inputs()]
    return {
        "mean": [float(f"{one.mean:.7g}") if one else 0.0 for one in spreads],
        "variance": [float(f"{one.deviation**2:.4g}") if one else 1.0 for one in spreads],
    }


def _as_json(pooled: PooledStatistics, absent: dict[str, str]) -> dict[str, Any]:
    from fluffle.organiser.statistics.pooled_encoding import arguments_of, is_encoded

    has_model_inputs = bool(pooled.inputs()) and not is_encoded(pooled)
    shown = {"examples", "classes", "columns"}
    columns = [
        {
            "name": column.name,
            "is_target": column.is_target,
            "missing": asdict(column.missing),
            "sites": list(column.spreads),
            **(asdict(spread) if (spread := column.spread) else {}),
        }
        for column in pooled.columns
    ]
    return {
        "sites": {site: one.model_dump(include=shown) for site, one in pooled.answers.items()},
        "without_statistics": absent,
        "pooled": {
            "examples": pooled.examples,
            "classes": {name: asdict(total) for name, total in pooled.classes.items()},
            "columns": columns,
        },
        "normalization": _normalization(pooled) if has_model_inputs else None,
        "encoding": arguments_of(pooled),
        "differences": list(pooled.differences()),
    }


def _print_table(console: Console, rows: list[list[str]]) -> None:
    from fluffle.tabular.table import PrintedTable
    from fluffle.tabular.terminal import as_rich_table

    cells = [[printable(cell, 80) for cell in row] for row in rows[1:]]
    console.print(as_rich_table(PrintedTable.from_rows(rows[0], cells), overflow="fold"))
    console.print()


def _print_counts(console: Console, pooled: PooledStatistics) -> None:
    answers = pooled.answers
    rows = [["", "site", "examples", "share"]]
    for site, answer in answers.items():
        rows.append(["", site, *_share(answer.examples, pooled.examples)])
    rows.append(["", _ALL, f"{pooled.examples:,}", ""])
    rows[1][0] = "all classes" if pooled.classes else "all rows"
    for name, total in pooled.classes.items():
        part = [["", s, *_share(one.classes.get(name), one.examples)] for s, one in answers.items()]
        part.append(["", _ALL, _total(total), _percent(total, pooled.examples)])
        part[0][0] = name
        rows += part
    _print_table(console, rows)


def _print_columns(console: Console, pooled: PooledStatistics) -> None:
    from fluffle.organiser.statistics.pooled_encoding import pooled_categories

    if len(pooled.columns) > _SHOWN_COLUMNS:
        console.print(f"The data have {len(pooled.columns):,} columns. --json has their numbers.")
    elif pooled.columns:
        rows = [row for column in pooled.columns for row in _rows(column)]
        _print_table(console, [["column", "site", "mean", "deviation", "missing"], *rows])
    counts = [
        [f"{column.name}={name}", *(_count(by_site.get(site)) for site in pooled.answers)]
        for column in pooled.columns
        for name, by_site in pooled_categories(column).items()
    ]
    if 0 < len(counts) <= _SHOWN_COLUMNS:
        _print_table(console, [["category", *pooled.answers], *counts])


def _rows(column: PooledColumn) -> list[list[str]]:
    rows = []
    has_words = any(one.encoded and one.encoded.categories for one in column.by_site.values())
    without = "" if has_words else _WITHHELD
    for site, one in column.by_site.items():
        rows.append(["", site, *_spread(column.spreads.get(site), without), _count(one.missing)])
    is_partial = 0 < len(column.spreads) < len(column.by_site)
    whose = f"{len(column.spreads)} of {len(column.by_site)} sites" if is_partial else _ALL
    rows.append(["", whose, *_spread(column.spread, without), _total(column.missing)])
    rows[0][0] = column.name
    return rows


def _print_normalization(console: Console, pooled: PooledStatistics) -> None:
    inputs = pooled.inputs()
    if not any(column.spread for column in inputs) or len(inputs) > _SHOWN_COLUMNS:
        return
    console.print("For keras.layers.Normalization, in the task or in [task.parameters]:")
    for name, values in _normalization(pooled).items():
        console.print(f"{name} = {values}", soft_wrap=True)
    if unknown := [column.name for column in inputs if column.spread is None]:
        said = f"These values leave the withheld columns as they are: {', '.join(unknown)}"
        console.print(printable(said, 2000))
    if any(pooled.differences()):
        console.print("These values include the differences below. Correct wrong data first.")
    console.print()


def _print_encoding(console: Console, pooled: PooledStatistics) -> None:
    from fluffle.organiser.statistics.pooled_encoding import arguments_of, count_of_inputs

    arguments = arguments_of(pooled)
    if not arguments:
        return
    console.print("For the task's reader. Keep the values that it has for other columns:")
    withheld: dict[str, None] = {}
    for name, values in arguments.items():
        # repr keeps a site's words inside their quotes.
        console.print(f"{name}={values!r},", soft_wrap=True)
        if isinstance(values, dict):
            withheld |= {column: None for column, value in values.items() if value is None}
    if withheld:
        said = f"No site has told about {', '.join(withheld)}. Replace None by your own values."
        console.print(printable(said, 2000))
    else:
        console.print(f"The model then has {count_of_inputs(pooled):,} inputs.")
    if None in arguments.get("categories", {}).values():
        console.print("A site names categories only if its [statistics] has category_names.")
    if arguments.keys() & {"categories", "mark_missing"}:
        console.print("Categories and empty cells that are rare at every site are not listed.")
    if any(pooled.differences()):
        console.print("These values include the differences below. Correct wrong data first.")
    console.print()


def _count(count: int | None) -> str:
    return _WITHHELD if count is None else f"{count:,}"


def _share(count: int | None, examples: int) -> list[str]:
    return [_WITHHELD, ""] if count is None else [f"{count:,}", f"{count / examples:.1%}"]


def _total(total: Total) -> str:
    if not total.is_partial:
        return f"{total.count:,}"
    return f"at least {total.count:,}" if total.count else _WITHHELD


def _percent(total: Total, examples: int) -> str:
    return "" if total.is_partial else f"{total.count / examples:.1%}"


def _spread(spread: Spread | None, without: str) -> list[str]:
    return [f"{spread.mean:.5g}", f"{spread.deviation:.3g}"] if spread else [without, ""]
