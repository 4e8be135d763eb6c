"""A series is a group of runs that differ only in their seed and fold. In a figure, a series is
one line with a band. In a table, it is one column.

If no experiment has two or more seeds, each run is a series of its own. So is an unfinished run.
"""

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from fluffle.aggregator.ledger.resume_settings import MAY_CHANGE
from fluffle.config.differences import (
    differences,
    format_value,
    not_defaults,
    truncate,
    without_site_scales,
)
from fluffle.report.run_data import RunData, UpdateArrays
from fluffle.report.setting_names import check_names
from fluffle.schemas.tables.task_and_partition import FOLD

#: The longest label, in characters.
_LONGEST = 120
#: Settings that labels leave out.
_UNNAMED = ("experiment.seed", FOLD, *MAY_CHANGE)
#: For these settings, labels show only the value, without the key.
_BARE = ("aggregation.strategy", "task.name", "participation.mode", "partition.kind")


@dataclass(frozen=True)
class Series:
    """Runs of one experiment that differ only in their seed, which a report shows as one curve."""

    label: str
    runs: tuple[RunData, ...]

    @property
    def first(self) -> RunData:
        """The run that represents the series in figures that show only one run."""
        return self.runs[0]

    @property
    def seeds(self) -> tuple[int, ...]:
        """The seeds of the runs, in their order."""
        return tuple(dict.fromkeys(run.experiment.experiment.seed for run in self.runs))


def series_of(runs: Sequence[RunData]) -> list[Series]:
    """Divides these runs into series, in the order of their first runs."""
    finished = [run for run in runs if run.completion.is_finished]
    others = [run for run in runs if not run.completion.is_finished]
    series = [*_over_seeds(finished), *_each_alone(others)]
    if len(runs) == 1:
        return series
    places = {id(run): place for place, run in enumerate(runs)}
    return [
        replace(one, label=f"{one.label} ({remark})")
        if (remark := one.first.completion.remark)
        else one
        for one in sorted(series, key=lambda one: places[id(one.first)])
    ]


def finished_series(runs: Sequence[RunData]) -> list[Series]:
    """Returns the series that may be tested against each other."""
    return [one for one in series_of(runs) if one.first.completion.is_finished]


def _each_alone(runs: Sequence[RunData]) -> list[Series]:
    return _with_labels([[run] for run in runs], [run.label for run in runs])


def _over_seeds(runs: Sequence[RunData]) -> list[Series]:
    """Runs that differ only in their seed are one series."""
    groups: dict[str, list[RunData]] = {}
    for run in runs:
        groups.setdefault(_series_key(run), []).append(run)
    seeds = [{*map(_repeat, group)} for group in groups.values()]
    alike = all(len(s) == len(group) for s, group in zip(seeds, groups.values(), strict=True))
    if len(groups) == len(runs) or not alike:  # the same run twice does not count as two seeds
        return _each_alone(runs)
    return _with_labels([*groups.values()], _labels([group[0] for group in groups.values()]))


def rename_runs(runs: Sequence[RunData], names: Sequence[str]) -> list[RunData]:
    """Returns the runs with these names, one name for each series.

    Raises: UserError if names and series differ in number.
    """
    series = series_of(runs)
    check_names(names, [one.label for one in series])
    named = {id(run): name for one, name in zip(series, names, strict=True) for run in one.runs}
    return [replace(run, name=named[id(run)]) for run in runs]


def _with_labels(groups: Sequence[Sequence[RunData]], labels: Sequence[str]) -> list[Series]:
    """Returns the groups as series, each with the name that the user gave, or else its label."""
    names = Counter(group[0].name for group in groups)
    return [
        Series(
            label if not (name := group[0].name)
            else name if names[name] == 1
            else f"{name} ({label})",
            tuple(group),
        )
        for group, label in zip(groups, labels, strict=True)
    ]  # fmt: skip


def are_groups(series: Sequence[Series]) -> bool:
    """Returns whether any of the series has several seeds."""
    return any(len(one.runs) > 1 for one in series)


def merge_seeds(series: Series) -> RunData:
    """Returns one run with the updates and losses of all seeds, for figures that count updates."""
    if len(series.runs) == 1:
        return replace(series.first, label=series.label)
    parts = [run.updates for run in series.runs]
    fields = UpdateArrays.__dataclass_fields__
    updates = UpdateArrays(**{n: np.concatenate([getattr(p, n) for p in parts]) for n in fields})

    return replace(
        series.first,
        label=series.label,
        updates=updates,
        dropouts=sum(run.dropouts for run in series.runs),
        failed_evaluations=sum(run.failed_evaluations for run in series.runs),
        rejected=sum((run.rejected for run in series.runs), Counter()),
        failures=sum((run.failures for run in series.runs), Counter()),
    )


def differing_settings(runs: Sequence[RunData]) -> dict[str, list[str]]:
    """Returns the settings in which these runs differ, as text. Settings that follow from others
    are left out, and so are default values of keys that only one strategy has.
    """
    experiments = [without_site_scales(run.experiment) for run in runs]
    chosen = {"experiment.seed"}.union(*map(not_defaults, experiments))
    return {
        name: [format_value(value) for value in values]
        for name, values in differences(experiments).items()
        if name in chosen
    }


def repeats_of(series: Sequence[Series]) -> str:
    """Returns the word for what differs within the series."""
    if not any(one.first.experiment.task.folds for one in series):
        return "seeds"
    return "seeds and folds" if any(len(one.seeds) > 1 for one in series) else "folds"


def _repeat(run: RunData) -> tuple[int, int]:
    return run.experiment.experiment.seed, run.experiment.task.fold_number


def _series_key(run: RunData) -> str:
    document = without_site_scales(run.experiment).model_dump(mode="json")
    document["task"].pop("fold", None)
    for key in ("seed", "name"):
        del document["experiment"][key]
    # Settings that may change when a run resumes do not affect its results.
    document.pop("cost", None)
    return json.dumps([document, run.virtual, run.variant, run.measured_on], sort_keys=True)


def _labels(firsts: Sequence[RunData]) -> list[str]:
    """Returns short labels for experiments: the settings that differ and are not defaults."""
    found = {name: v for name, v in differing_settings(firsts).items() if name not in _UNNAMED}
    order = {name: place for place, name in enumerate(_BARE)}
    names = sorted(found, key=lambda name: order.get(name, len(order)))
    short = Counter(name.rpartition(".")[2] for name in names)
    labels = []
    for index, run in enumerate(firsts):
        own = not_defaults(run.experiment)
        words = []
        for name in names:
            if name in own or name == "aggregation.strategy":
                key = name.rpartition(".")[2]
                key = name if short[key] > 1 else key
                words.append(f"{'' if name in _BARE else f'{key} '}{found[name][index]}")
        if run.variant and run.variant not in words:
            words.append(run.variant)
        labels.append(", ".join(words) or run.experiment.experiment.name)
    if len(set(labels)) < len(labels):  # the runs differ only in a default, or in their length
        labels = [f"{label} ({run.label})" for label, run in zip(labels, firsts, strict=True)]
    cut = [truncate(label, _LONGEST) for label in labels]
    return labels if len(set(cut)) < len(labels) else cut
