"""Tunes each of a sweep's settings on validation examples, and plans the repeats of the best.

The tuning runs are a sweep of their own, in the folder ``tuning``. Their seeds are not those of the
repeats, because the winner of a grid has also had luck with its seed. The choice follows only from
the ended runs, so every process, and a sweep that continues, makes the same one.

Values for one name replace those of the same key for all names. A combination loses if it diverges
or fails with any seed. A tuning for time compares the mean times of the combinations that reach the
target with the most seeds. If these are equal, ``best_by`` decides. Of equally good combinations,
the first in the grid wins.
"""

import itertools
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from fluffle.config.python_arguments import plain_value
from fluffle.report.tuned_values import Choice, TunedValues
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.tables.task_and_partition import FOLD
from fluffle.sweeps.plan import (
    Case,
    Grid,
    Planner,
    SweepPlan,
    by_full_name,
    cases_in,
    check_class_names,
    listed_values,
    repeat_folder,
)
from fluffle.sweeps.planned_run import PlannedRun, Settings, label_of
from fluffle.sweeps.validation_scores import (
    check_one_metric,
    check_validates,
    criterion_in,
    score,
    seconds_to,
)

#: The folder of the tuning runs, in the sweep's folder.
TUNING = "tuning"
#: So far above the experiment's seed, those of the tuning begin. Either kind can then grow later.
_SEED_GAP = 1000

#: The values to try: lists by key for all settings, and such dicts by the name of settings.
Tune = Mapping[str, Sequence[Any] | Mapping[str, Sequence[Any]]]


@dataclass(frozen=True)
class _Search:
    """One row of the table, and the values to try for it."""

    case: Case
    grid: dict[str, list[Any]]

    @property
    def combinations(self) -> list[Settings]:
        """In the order of the grid. Without a grid, there is one, which is empty."""
        products = itertools.product(*self.grid.values())
        return [dict(zip(self.grid, values, strict=True)) for values in products]

    def trial(self, values: Settings) -> Case:
        """Returns the row with these values, which a name then includes."""
        name = self.case.name
        name = f"{name}, {label_of(values)}" if name and values else name
        return Case(name, self.case.settings | values)


class _Result(NamedTuple):
    """How good a combination is over its seeds. Of two results, the larger one is better."""

    #: The number of runs that reached the target, and the negative mean of their times.
    reached: int
    speed: float
    score: float


class Tuning:
    """The runs that tune a sweep's settings, and the choice that follows from them."""

    def __init__(
        self,
        planner: Planner,
        grid: Grid,
        tune: Tune,
        seeds: int | Sequence[int],
        tune_seeds: int | Sequence[int],
        target: float | None,
    ) -> None:
        """target: the accuracy whose time decides; None if the result at the end decides.

        Raises: UserError if any tuning run or any possible repeat is not valid.
        """
        self._planner = planner
        self._target = target
        self._searches = _searches(cases_in(grid, planner.document), tune, planner.document)
        self._seeds = planner.seeds(seeds)
        own_seeds = planner.seeds(tune_seeds, "tune_seeds", _SEED_GAP)
        if shared := sorted({*own_seeds} & {*self._seeds}):
            raise UserError(
                f"The tuning and the repeats would share the seed {shared[0]}, which favours the "
                "chosen values. Give different ones, as in seeds=[1, 2, 3] and tune_seeds=[4]."
            )
        trials = [(one, one.trial(values)) for one in self._searches for values in one.combinations]
        possible = planner.plan([case for _, case in trials], self._seeds[:1])
        #: A run for each setting that the sweep may repeat.
        self.possible = possible
        if any(FOLD in cell.settings for cell in possible.cells) and FOLD not in possible.keys:
            raise UserError(
                "Tuning cannot choose over all folds, because the validation examples of one fold "
                "are test examples of another. Set task.fold, or compare the values with --grid."
            )
        tuned = [case for search, case in trials if search.grid]
        #: The tuning runs.
        self.trials = planner.plan(tuned, own_seeds, validates=True)
        self._check_trials()
        record = TunedValues(own_seeds, len(self._searches) * len(self._seeds))
        #: The sweep's plan before the choice, which has no runs.
        self.undecided = replace(possible, cells=(), tuned=record)

    def _check_trials(self) -> None:
        from fluffle.simulation.virtual_run import takes_time

        check_one_metric(self.trials.cells, TUNING)
        for experiment in self.trials.experiments:
            check_validates(experiment, TUNING)
            if self._target and self.trials.clock == "virtual" and not takes_time(experiment):
                raise UserError(
                    "Tuning for time is not possible, because training takes no virtual time in "
                    "this experiment. Describe the speed of devices in [devices], or remove "
                    "--tune-for time."
                )

    def measure(self, run: Path) -> tuple[float, float | None] | None:
        """Returns a tuning run's score and its time to the target; None if it has not finished.

        Raises: UserError if the run has not measured them on validation examples.
        """
        found = score(run, TUNING)
        if found is None:
            return None
        return found, None if self._target is None else seconds_to(run, self._target)

    def repeats(self, folder: Path, trials: Sequence[PlannedRun]) -> SweepPlan:
        """Returns the plan that repeats the best values of each row with the sweep's seeds.

        folder, trials: the folder of the tuning, and its runs, which have all ended.
        """
        places: dict[str, list[Path]] = {}
        for cell in trials:
            key = json.dumps(cell.settings, sort_keys=True)
            places.setdefault(key, []).append(folder / cell.folder)
        choices = []
        rows: list[tuple[Case, Settings]] = []
        for search in self._searches:
            values: Settings | None = {}
            if search.grid:
                choices.append(self._choose(search, places))
                values = choices[-1].values
            if values is not None:
                rows.append((search.case, values))
        cells = []
        for seed, (case, values) in itertools.product(self._seeds, rows):
            cell = self._planner.run(case.settings | values, seed, case.name)
            cells.append(replace(cell, folder=repeat_folder(cell, values)))
        assert self.undecided.tuned is not None
        tuned = replace(self.undecided.tuned, repeats=len(cells), choices=choices)
        return replace(self.undecided, cells=tuple(cells), tuned=tuned)

    def _choose(self, search: _Search, places: Mapping[str, Sequence[Path]]) -> Choice:
        case = search.case
        combinations = search.combinations
        runs = [places[json.dumps(case.settings | one, sort_keys=True)] for one in combinations]
        results = {index: result for index, own in enumerate(runs) if (result := self._result(own))}
        choice = Choice(
            case.name or label_of(case.settings),
            case.settings,
            search.grid,
            values=None,
            failed=len(combinations) - len(results),
        )
        if not results:
            return choice
        best = max(results, key=results.__getitem__)  # of equal results, the first
        if self._target is None:
            name, rises = criterion_in(runs[best][0])
            aim = f"the {'highest' if rises else 'lowest'} {name} at the end"
        else:
            aim = f"the shortest time to {self._target * 100:.4g} % accuracy"
        missed = self._target is not None and not results[best].reached
        return replace(choice, values=combinations[best], aim=aim, missed_target=missed)

    def _result(self, runs: Sequence[Path]) -> _Result | None:
        """Returns None if any seed has failed, because such values may also fail in a repeat."""
        measured = [one for one in map(self.measure, runs) if one is not None]
        if len(measured) < len(runs):
            return None
        times = [seconds for _, seconds in measured if seconds is not None]
        speed = -fmean(times) if times else -math.inf
        return _Result(len(times), speed, fmean(found for found, _ in measured))


def _searches(cases: Sequence[Case], tune: Tune, document: Mapping[str, Any]) -> list[_Search]:
    """Returns each row with its grid. A method's own values of a key replace those for all."""
    if not (isinstance(tune, Mapping) and tune):
        raise UserError(
            "tune names no values to try. Give a list for each key, such as "
            "tune={'learning_rate': [0.01, 0.1]}."
        )
    methods = [*dict.fromkeys(case.method for case in cases if case.method)]
    for_all = {}
    own: dict[str, dict[str, list[Any]]] = {}
    for name, given in tune.items():
        if name in methods:
            if not (isinstance(given, Mapping) and given):
                raise UserError(
                    f"tune has no keys for {name}. Give a list for each key, such as "
                    f"{{{name!r}: {{'learning_rate': [0.01, 0.1]}}}}."
                )
            own[name] = listed_values(given)
        elif isinstance(given, Mapping) and name not in Experiment.model_fields:
            remedy = f"Choose {', '.join(methods)}" if methods else "Name the settings with --case"
            raise UserError(f"The sweep has no settings with the name {name} to tune. {remedy}.")
        else:
            for_all[name] = given
    shared = listed_values(for_all)
    lists = [values for grid in (shared, *own.values()) for values in grid.values()]
    check_class_names(itertools.chain(*lists))
    searches = []
    for case in cases:
        grid = _by_full_name(shared, case, document)
        grid |= _by_full_name(own.get(case.method, {}), case, document)
        for key, values in grid.items():
            if key in case.settings:
                raise UserError(
                    f"{key} is tuned, but {case.name or 'the grid'} also sets it. Remove it in "
                    "one of the two places, or tune it only for other named settings."
                )
            if any(value in values[:index] for index, value in enumerate(values)):
                raise UserError(f"tune has a value of {key} twice. List each value once.")
        searches.append(_Search(case, grid))
    return searches


def _by_full_name(
    grid: Mapping[str, list[Any]], case: Case, document: Mapping[str, Any]
) -> dict[str, list[Any]]:
    if strategy := case.settings.get("aggregation.strategy"):  # it may have keys of its own
        document = {**document, "aggregation": {"strategy": strategy}}
    return dict(plain_value(by_full_name(grid.items(), document)))
