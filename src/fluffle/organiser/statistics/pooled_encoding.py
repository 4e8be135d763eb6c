"""Finds the values that the task's encoding lacks, from the statistics of all sites."""

from collections import Counter
from typing import Any, get_args

from fluffle.organiser.statistics.pooling import PooledColumn, PooledStatistics
from fluffle.schemas import UserError
from fluffle.schemas.metadata.table_encoding import Argument, LearntValues
from fluffle.worker.data.spellings import categories_of, category_indices


def pooled_categories(column: PooledColumn) -> dict[str, dict[str, int | None]]:
    """Returns each category's number of examples by site. A withheld number is None."""
    by_site = {site: one.encoded.categories for site, one in column.by_site.items() if one.encoded}
    counts: Counter[str] = Counter()
    for own in by_site.values():
        counts.update(own)
    # The task's own list may have two spellings on purpose.
    is_listed = "categories" not in _to_learn(column)
    categories = tuple(counts) if is_listed else categories_of(counts)
    found: dict[str, dict[str, int | None]] = {name: dict.fromkeys(by_site) for name in categories}
    for site, own in by_site.items():
        for count, place in zip(own.values(), category_indices(own, categories), strict=True):
            if place is not None:
                found[categories[place]][site] = count
    return found


def arguments_of(pooled: PooledStatistics) -> dict[str, Any]:
    """Returns the readers' arguments, with a value for each column in which the task lacks one. A
    value that all sites have withheld is None.
    """
    arguments: dict[str, Any] = {}
    for argument in get_args(Argument):
        columns = [column for column in pooled.inputs() if argument in _to_learn(column)]
        if columns and argument == "mark_missing":
            arguments[argument] = [column.name for column in columns if _may_have_gaps(column)]
        elif columns:
            arguments[argument] = {column.name: _value(argument, column) for column in columns}
    return arguments


def learnt_values(pooled: PooledStatistics) -> LearntValues:
    """Returns the same by column. Raises: UserError if all sites have withheld a value."""
    found: LearntValues = {}
    for column in pooled.inputs():
        for argument in filter(_to_learn(column).__contains__, get_args(Argument)):
            is_mark = argument == "mark_missing"
            value = _may_have_gaps(column) if is_mark else _value(argument, column)
            if value is None:
                raise UserError(
                    f"task.encoding: no site has enough rows to tell {argument}= for the column "
                    f"{column.name!r}. Write the value into the task, or wait for more rows."
                )
            found.setdefault(column.name, {})[argument] = value
    return found


def count_of_inputs(pooled: PooledStatistics) -> int:
    """Returns how many inputs the model has with the values of ``arguments_of``."""
    arguments = arguments_of(pooled)
    categories = sum(len(names or ()) for names in arguments.get("categories", {}).values())
    given = sum(
        max((one.encoded.given_inputs for one in column.by_site.values() if one.encoded), default=1)
        for column in pooled.inputs()
    )
    return given + categories + len(arguments.get("mark_missing", ()))


def is_encoded(pooled: PooledStatistics) -> bool:
    """Returns whether the columns are those of a table before its encoding."""
    return any(one.encoded for column in pooled.columns for one in column.by_site.values())


def _may_have_gaps(column: PooledColumn) -> bool:
    """A mark that is never 1 does no harm, but a missing one hides a column that a site lacks."""
    return bool(column.missing.count or column.withheld_at)


def _to_learn(column: PooledColumn) -> set[str]:
    return {name for one in column.by_site.values() if one.encoded for name in one.encoded.to_learn}


def _value(argument: str, column: PooledColumn) -> Any:
    if argument == "categories":
        return [*pooled_categories(column)] or None
    if (spread := column.spread) is None:
        return None
    mean = float(f"{spread.mean:.7g}")
    return mean if argument == "fill" else (mean, float(f"{spread.deviation:.4g}") or 1.0)
