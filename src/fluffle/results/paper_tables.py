"""Chooses the columns, units and digits of runs' results, for a terminal or a paper.

The head of a column names the unit of its numbers. The spread over the seeds decides how many
digits the numbers have. The best result of a column is bold.
"""

import math
import statistics
from collections.abc import Sequence
from dataclasses import replace

from fluffle.base.durations import seconds_unit
from fluffle.base.sizes import bytes_unit
from fluffle.config.differences import format_value
from fluffle.results.code_variants import CODE_HASH, DATA_HASH, FORMULA
from fluffle.results.result_scope import are_comparable, scoped_label
from fluffle.schemas import UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.criterion import NAMED, SITE_MEAN
from fluffle.schemas.tables.task_and_partition import FOLD
from fluffle.tabular.rows import Row, columns
from fluffle.tabular.table import PrintedCell, PrintedColumn, PrintedTable

#: The column with the names of settings, if the user gave any.
NAME = "case"
#: The column that says what the metrics describe, unless all describe the global model.
MEASURED_ON = "measured_on"
#: The column that a table has if too many clients of a run have no model for a fair comparison.
LEFT_OUT = "clients_left_out"
#: The column with the limit of runs that have another length than their sweep plans.
STOPPED_AT = "stopped_at"
#: The column that tells a run's row from those of its baselines, if any run has baselines.
TRAINED_AS = "trained_as"
#: In a table of means: the number of folds. ``folds`` may be the name of a setting.
FOLDS = "number_of_folds"
#: In runs with differential privacy.
EPSILON = "epsilon"
_OWN = "personal_accuracy"
_HEADS = {
    NAME: "",
    FOLD: "fold",
    FOLDS: "folds",
    "accuracy": "test accuracy",
    "loss": "test loss",
    _OWN: "own models' accuracy",
    "time_s": "time",
    "updates_counted": "updates",
    "bytes_up": "sent by clients",
    "bytes_down": "sent to clients",
    "target_updates": "updates",
    "target_time_s": "time",
    "target_bytes": "sent",
}
#: Results that are no metrics of a model, besides those in ``_HEADS``.
_OF_RUN = ("versions", "dropouts", "failures", "rejected", STOPPED_AT, LEFT_OUT)
#: The results that a table shows if the user chooses no columns. With a target accuracy, the costs
#: of reaching this accuracy replace the time.
_RESULTS = ("accuracy", "time_s")
_COSTS = ("target_time_s", "reached")


def choose_columns(
    rows: Sequence[Row],
    wanted: Sequence[str],
    settings: Sequence[str],
    deciding: Sequence[str] = (),
) -> list[str]:
    """Returns the names of the columns to print: the settings or their names, then the results.

    wanted: the columns that the user has chosen. If one of them is a setting, no other columns are
    printed. Default: the ``deciding`` ones, the accuracy, and the time or the costs of reaching a
    target accuracy.
    Raises: UserError if there is no such column.
    """
    available = [name for name in columns(rows) if not is_spread(name, rows)]
    if unknown := [name for name in wanted if name not in available]:
        raise UserError(
            f"There is no column {unknown[0]}. These results have {', '.join(available)}."
        )
    if not wanted:
        has_accuracy = any(row.get("accuracy") is not None for row in rows)
        metrics = _RESULTS if has_accuracy else ("loss", "time_s")
        costs = [n for n in _COSTS if n in available and (n != "reached" or not _all_reached(rows))]
        wanted = [n for n in (metrics[:1] if costs else metrics) if n in available] + costs
        # A single run of a method such as Ditto has two results.
        if any(row.get(_OWN) not in (None, row.get("accuracy")) for row in rows):
            wanted.insert(1, _OWN)
        wanted = [*dict.fromkeys([*deciding, *wanted])]
        wanted += [EPSILON] if EPSILON in available and EPSILON not in (*wanted, *settings) else []
    identifying = [name for name in (NAME, CODE_HASH, DATA_HASH, TRAINED_AS) if name in available]
    cases = {(row.get(NAME), row.get(FORMULA)) for row in rows}
    if len(cases) > len(dict(cases)):
        identifying.append(FORMULA)
    first = [
        *(identifying if NAME in available else settings),
        *(n for n in ("seed", FOLD) if n in available),
    ]
    if any(name in (*settings, "run", "seed") for name in wanted):
        first = []
    marks = [name for name in (STOPPED_AT, LEFT_OUT, MEASURED_ON) if name in available]
    if any(row.get("status", "finished") != "finished" for row in rows):
        marks.append("status")
    return [*first, *wanted, *(name for name in marks if name not in wanted)]


def is_spread(name: str, rows: Sequence[Row]) -> bool:
    """Returns whether this column has the standard deviations of another column."""
    return name.endswith("_std") and any(name.removesuffix("_std") in row for row in rows)


def table(
    rows: Sequence[Row],
    names: Sequence[str],
    settings: Sequence[str],
    target: float | None = None,
    caption: str = "",
) -> PrintedTable:
    """Returns a table of these columns. Settings and seeds are shown as they were given."""
    unrounded = (*settings, "run", "seed", "seeds", FOLD, FOLDS)
    printed = [
        _setting(rows, name) if name in unrounded else _column(rows, name, target) for name in names
    ]
    return PrintedTable(printed, caption)


def _setting(rows: Sequence[Row], name: str) -> PrintedColumn:
    values = [row.get(name) for row in rows]
    is_number = all(isinstance(v, int | float) and not isinstance(v, bool) for v in values)
    # A name is never shortened, because two names may differ only at their ends.
    texts = [str(value) if name == NAME and value else format_value(value) for value in values]
    return PrintedColumn(_head(name), texts, is_number)


def _head(name: str) -> str:
    return _HEADS.get(name, name.replace("_", " "))


def _column(rows: Sequence[Row], name: str, target: float | None) -> PrintedColumn:
    values = [row.get(name) for row in rows]
    head = _head(name)
    if name == "reached":
        return PrintedColumn(head, [*map(_reached, rows)], is_number=True)
    if any(isinstance(value, str | bool | list | dict) for value in values):
        return PrintedColumn(head, ["–" if value is None else str(value) for value in values])
    if name not in (*_HEADS, *_OF_RUN) and not name.endswith(EPSILON):
        head = scoped_label(head, name, (row.get(MEASURED_ON, "") for row in rows))
    spreads = [_spread(row, name) for row in rows]
    divisor, unit = _unit(
        name, max((abs(value) for value in values if value is not None), default=0)
    )
    most = _decimals(
        [v / divisor for v in values if v is not None], [s / divisor for s in spreads if s]
    )
    cells = []
    for value, spread in zip(values, spreads, strict=True):
        # If a cell has a larger spread than the other cells, it gets fewer digits.
        places = min(most, _decimals([], [spread / divisor])) if spread else most
        if value and any(spreads) and not spread:  # a constant gets at most four digits
            places = min(most, max(0, 3 - math.floor(math.log10(abs(value / divisor)))))
        mean, deviation = (
            "" if v is None else _number(v / divisor, places) for v in (value, spread)
        )
        cells.append(PrintedCell("–") if value is None else PrintedCell(mean, deviation))
    unit = f"({unit})" if unit else ""
    if name.startswith("target_") and target is not None:
        unit = f"to {target * 100:.4g} % {unit}".strip()
    for index in _best(rows, name, cells):
        cells[index] = replace(cells[index], is_best=True)
    return PrintedColumn(head, cells, is_number=True, unit=unit)


def _spread(row: Row, name: str) -> float | None:
    """Returns the standard deviation; None if the result is the same in its first four digits."""
    spread: float | None = row.get(f"{name}_std")
    return spread if spread and spread > abs(row.get(name) or 0) * 1e-4 else None


def _reached(row: Row) -> str:
    if row.get("reached") is None:  # a baseline, or a run without a curve
        return "–"
    if "seeds" in row:
        return f"{row['reached']} of {_count(row)}"
    return "yes" if row["reached"] else "no"


def _unit(name: str, most: float) -> tuple[float, str]:
    """Returns the number by which a column's values are divided, and their new unit."""
    if "accuracy" in name:
        return 0.01, "%"
    if name in ("time_s", "target_time_s"):
        return seconds_unit(most)
    if "bytes" in name:
        return bytes_unit(most)
    return 1, ""


def _decimals(values: Sequence[float], spreads: Sequence[float]) -> int:
    """Returns how many decimals a column needs for two significant digits of the median spread.
    Without spreads, the largest value gets three digits. -1 means: round to tens.
    """
    if spreads:
        return 1 - math.floor(math.log10(float(f"{statistics.median_low(spreads):.1e}")))
    if all(float(value).is_integer() for value in values):  # or there are no values
        return 0
    return max(0, 2 - math.floor(math.log10(max(map(abs, values)))))


def _number(value: float, places: int) -> str:
    return f"{round(value, places):,.{max(0, places)}f}"


def _best(rows: Sequence[Row], name: str, cells: Sequence[PrintedCell]) -> frozenset[int]:
    """Returns the rows that show the best value. Equal texts are equally good. For the costs of a
    target accuracy, only settings that reached the target with every seed are compared. Settings
    that a halving has stopped do not compete.
    """
    is_deviation = name.endswith(("_std", "_spread"))
    metric = name.removeprefix(VALIDATION).removeprefix(SITE_MEAN)
    rises = NAMED.get(metric, "accuracy" in name and not is_deviation)
    has_best = metric in NAMED or "accuracy" in name or "loss" in name or name.startswith("target_")
    if not has_best or len(rows) < 2 or "seed" in rows[0]:  # seeds do not compete
        return frozenset()
    if LEFT_OUT in rows[0] or not are_comparable(row.get(MEASURED_ON, "") for row in rows):
        return frozenset()
    is_cost = name.startswith("target_")
    if is_cost and any(row.get("reached", 0) is None for row in rows):
        return frozenset()
    known = {
        index: row[name]
        for index, row in enumerate(rows)
        if row.get(name) is not None and not (is_cost and not _all_reached([row]))
        if not row.get(STOPPED_AT)
    }
    if not known:
        return frozenset()
    best = (max if rises else min)(known, key=lambda index: known[index])
    equal = frozenset(index for index in known if cells[index].value == cells[best].value)
    return equal if len(equal) < len(rows) else frozenset()


def _count(row: Row) -> int:
    """Returns the number of runs in a row."""
    return int(row.get("seeds", 1) * row.get(FOLDS, 1))


def _all_reached(rows: Sequence[Row]) -> bool:
    return all(row["reached"] == _count(row) for row in rows if "reached" in row)
