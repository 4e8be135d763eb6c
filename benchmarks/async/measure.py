"""Compares asynchronous methods: the virtual time, updates and bytes that each needs to reach 80 %
accuracy.

    python benchmarks/async/measure.py --search    # chosen.json: eight settings of each method
    python benchmarks/async/measure.py             # results.csv, the tables and the figure
    python benchmarks/async/measure.py --tables    # the tables alone, from results.csv

If you repeat a stopped command, it continues with the next seed. README.md has the results.
"""

import argparse
import csv
import itertools
import json
import math
import statistics
import sys
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

import fluffle as fl
from fluffle.report import style

sys.path.insert(0, str(Path(__file__).parents[1]))

from methods import (
    COMMON,
    DATA,
    DEFAULT,
    GRID,
    IN_FLIGHT,
    METHODS,
    SEARCHED,
    SPEEDS,
    Cell,
    Settings,
    tried,
)

HERE = Path(__file__).parent
CHOSEN = HERE / "chosen.json"
SEEDS, SEARCH_SEED = (1, 2, 3, 4, 5), 100
TARGET = COMMON["experiment"]["target_accuracy"]
TUNED = [method for method in METHODS if method != DEFAULT]
MEASURES = ("time", "updates", "arrived", "bytes")
Row = dict[str, Any]
#: The marker of a method in the figure if some of its runs did not reach the target.
NOT_ALL: Row = {"markerfacecolor": "white"}
#: Half of a 95 % interval of Student's t, in standard errors, by degrees of freedom.
_T = {1: 12.706, 2: 4.303, 3: 3.182, 4: 2.776}


def run(jobs: list[tuple[Row, Settings]], seeds: tuple[int, ...], out: Path) -> list[Row]:
    """Run these experiments. Returns a row for each run that has ended: its settings, and its costs
    up to the target.
    """
    try:
        sweep = fl.sweep(COMMON, [s for _, s in jobs], seeds=seeds, out=out, slots=1, target=TARGET)
    except fl.SweepStopped as stopped:
        sweep = stopped.sweep
        print(stopped, file=sys.stderr)
    return rows_of(sweep, jobs)


def rows_of(sweep: fl.Sweep, jobs: list[tuple[Row, Settings]]) -> list[Row]:
    """Returns a row for each run that a sweep has completed, in the form of ``run``."""
    of_settings = {_key(settings): of for of, settings in jobs}
    of_folder = {c.folder: of_settings.get(_key(c.settings)) for c in sweep.plan.cells}
    rows = []
    for row in sweep.rows(TARGET):
        if (of := of_folder[Path(row["run"]).name]) is None:  # of an earlier grid
            continue
        met = row["reached"]
        # A run ends when it reaches the target. So its total costs are the costs of the target,
        # including lost work.
        spent = {
            "time": row["target_time_s"],
            "updates": row["target_updates"],
            "arrived": row["updates_counted"] + row["rejected"] if met else None,
            "bytes": row["bytes_up"] + row["bytes_down"] if met else None,
        }
        rows.append({**of, "seed": row["seed"], **spent, "accuracy": row["accuracy"]})
    return rows


def _key(settings: Any) -> str:
    return json.dumps(settings, sort_keys=True)


def settings_of(method: str, cell: Cell, own: Settings) -> Settings:
    """Returns the experiment for a method at one place of the grid."""
    return {**cell.settings, **METHODS[method](cell.in_flight), **own}


def search(cells: list[Cell], methods: list[str], out: Path) -> None:
    """Write chosen.json: the fastest settings of these methods for each kind of data. Other
    entries do not change.
    """
    jobs = [
        ({"method": method, "data": cell.data, "own": own}, settings_of(method, cell, own))
        for cell in cells
        for method in methods
        for own in tried(method)
    ]
    rows = run(jobs, (SEARCH_SEED,), out / "search")
    chosen = json.loads(CHOSEN.read_text()) if CHOSEN.exists() else {}
    for data in [cell.data for cell in cells]:
        of_data = chosen.setdefault(data, {})
        for method in methods:
            mine = [r for r in rows if (r["method"], r["data"]) == (method, data)]
            if not mine:
                raise SystemExit(
                    f"the search has no run of {method} yet: repeat the command to continue"
                )
            best = min(mine, key=lambda r: (r["time"] or math.inf, -r["accuracy"]))
            met = sum(r["time"] is not None for r in mine)
            of_data[method] = {**best["own"], "time": best["time"], "met": f"{met} of {len(mine)}"}
    CHOSEN.write_text(json.dumps(chosen, indent=1) + "\n")


def table(cells: list[Cell], methods: list[str], seeds: tuple[int, ...], out: Path) -> list[Row]:
    """Write results.csv: these methods at these places, with the settings of chosen.json. Other
    rows do not change.
    """
    rows = run(jobs_of(cells, methods), seeds, out / "table")
    here = {(row["method"], _place(row)) for row in rows}
    return written([*(row for row in stored() if (row["method"], _place(row)) not in here), *rows])


def jobs_of(cells: list[Cell], methods: list[str]) -> list[tuple[Row, Settings]]:
    """Returns the runs of these methods for these places."""
    chosen = json.loads(CHOSEN.read_text())
    jobs = []
    for cell, method in itertools.product(cells, methods):
        found = chosen[cell.data]["FedAvg" if method == DEFAULT else method]
        tables = ("training.",) if method == DEFAULT else ("training.", "aggregation.")
        own = {key: value for key, value in found.items() if key.startswith(tables)}
        jobs.append(({"method": method, **cell._asdict()}, settings_of(method, cell, own)))
    return jobs


def written(rows: list[Row]) -> list[Row]:
    """Write these rows to results.csv."""
    with (HERE / "results.csv").open("w", newline="") as file:
        writer = csv.DictWriter(file, [*rows[0]])
        writer.writeheader()
        writer.writerows(rows)
    return rows


def stored() -> list[Row]:
    """Returns the rows of results.csv."""
    if not (HERE / "results.csv").exists():
        return []
    with (HERE / "results.csv").open(newline="") as file:
        rows: list[Row] = list(csv.DictReader(file))
    for row in rows:
        row["in_flight"] = int(row["in_flight"])
        for name in MEASURES:
            row[name] = float(row[name]) if row[name] else None
    return rows


def interval(values: list[float]) -> tuple[float, float]:
    """Returns the mean, and half of its 95 % confidence interval."""
    if len(values) < 2:
        return statistics.fmean(values), math.nan
    return statistics.fmean(values), _T[len(values) - 1] * statistics.stdev(values) / math.sqrt(
        len(values)
    )


def of(rows: list[Row], method: str, cell: Cell, measure: str) -> list[float | None]:
    """Returns the results of a method at one place, by seed; None if a run did not reach the
    target.
    """
    return [r[measure] for r in rows if (r["method"], *_place(r)) == (method, *cell)]


def _place(row: Row) -> tuple[str, str, int]:
    return row["speed"], row["data"], row["in_flight"]


def shown(values: list[float | None], digits: int, unit: float = 1.0) -> str:
    """Returns the mean and its interval as text. If some runs did not reach the target, returns
    how many did.
    """
    met = [value / unit for value in values if value is not None]
    if not values:
        return "not run"
    if len(met) < len(values):
        return f"{len(met)} of {len(values)} runs"
    mean, half = interval(met)
    return f"{mean:.{digits}f}" + ("" if math.isnan(half) else f" ± {half:.{digits}f}")


def print_tables(rows: list[Row]) -> None:
    """Print a table for each kind of data, with a row for each place and a column for each
    method.
    """
    for data in DATA:
        print(f"\n**{data}**\n")
        heads = ("speeds", "in flight", "method", "virtual s", "counted", "arrived", "MB")
        print(f"| {' | '.join(heads)} |\n" + "| --- " * len(heads) + "|")
        for cell in (cell for cell in GRID if cell.data == data):
            if not of(rows, "FedAvg", cell, "time"):
                print(f"| {cell.speed} | {cell.in_flight} | not run | | | | |")
                continue
            for method in METHODS:
                time, updates, arrived, size = (of(rows, method, cell, name) for name in MEASURES)
                if not time:
                    continue
                print(
                    f"| {cell.speed} | {cell.in_flight} | {method} | {shown(time, 1)} | "
                    f"{shown(updates, 0)} | {shown(arrived, 0)} | {shown(size, 2, 1e6)} |"
                )


def draw(rows: list[Row]) -> None:
    """Write results.svg and results.pdf: the virtual time to the target, with a panel for each
    kind of data and number of clients in training. Each kind of speed has its own marker, so the
    figure is also readable in grey.
    """
    with matplotlib.rc_context(style.RC):
        figure = Figure(figsize=(style.WIDTH, 4.4), layout="constrained")
        panels = figure.subplots(len(DATA), len(IN_FLIGHT), sharex=True, sharey=True)
        for axes, place in zip(panels.flat, itertools.product(DATA, IN_FLIGHT), strict=True):
            for index, speed in enumerate(SPEEDS):
                _draw_speed(axes, rows, speed, place, index)
            axes.set_yticks(range(len(METHODS)), [*METHODS])
            axes.grid(axis="y", visible=False)
            axes.set(xscale="log", title=f"{place[0]}, {place[1]} clients in flight")
            axes.xaxis.set_major_formatter(style.PLAIN)
        panels[0][0].invert_yaxis()
        target = f"{TARGET * 100:g} % test accuracy"
        figure.supxlabel(f"virtual time until {target} (s)", size=style.RC["axes.labelsize"])
        labels = [*(f"speeds: {speed}" for speed in SPEEDS), "not reached by all runs"]
        samples = [Line2D([], [], **_look(index)) for index in range(len(SPEEDS))]
        samples.append(Line2D([], [], **_look(0) | NOT_ALL))
        style.legend_above(figure, labels, samples)
        style.save(figure, HERE, "results")


def _draw_speed(
    axes: Axes, rows: list[Row], speed: str, place: tuple[str, int], index: int
) -> None:
    """Draw the mean and interval of each method. If a run did not reach the target, draw an empty
    marker at the right edge.
    """
    for number, method in enumerate(METHODS):
        values = of(rows, method, Cell(speed, *place), "time")
        met = [value for value in values if value is not None]
        height = number + (index - 1) * 0.26
        if met and len(met) == len(values):
            mean, half = interval(met)
            axes.errorbar(mean, height, xerr=half, elinewidth=0.8, capsize=1.5, **_look(index))
        elif values:
            edge = axes.get_yaxis_transform()
            axes.plot(0.97, height, transform=edge, **_look(index) | NOT_ALL)


def _look(index: int) -> Row:
    """Returns the style of the markers for a kind of speed."""
    look = {"color": style.colour(index), "marker": style.MARKERS[index]}
    return {**look, "markersize": 3.5, "linestyle": "none"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--search", action="store_true")
    parser.add_argument("--tables", action="store_true", help="run nothing")
    parser.add_argument("--seeds", type=int, default=len(SEEDS))
    parser.add_argument("--out", type=Path, default=Path("runs/async"))
    parser.add_argument("--speed", action="append", choices=[*SPEEDS], help="default: all")
    parser.add_argument("--data", action="append", choices=[*DATA], help="default: all")
    parser.add_argument("--in-flight", action="append", type=int, choices=IN_FLIGHT)
    parser.add_argument("--method", action="append", choices=[*METHODS], help="default: all")
    options = parser.parse_args()
    data = options.data or [*DATA]
    if options.search:
        if DEFAULT in (options.method or ()):
            parser.error(f"{DEFAULT!r} has no search: name another --method")
        searched = [cell for cell in SEARCHED if cell.data in data]
        search(searched, options.method or TUNED, options.out)
        return
    cells = [
        cell
        for cell in GRID
        if cell.data in data
        and cell.speed in (options.speed or SPEEDS)
        and cell.in_flight in (options.in_flight or IN_FLIGHT)
    ]
    methods = options.method or [*METHODS]
    seeds = SEEDS[: options.seeds]
    rows = stored() if options.tables else table(cells, methods, seeds, options.out)
    print_tables(rows)
    draw(rows)


if __name__ == "__main__":
    main()
