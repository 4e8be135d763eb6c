"""A sweep's plan: its settings and seeds, and the folder of each run.

``sweep.json`` in the sweep's folder stores the plan for all processes that work on the sweep and
for later readers.
"""

import itertools
import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from fluffle.aggregator.ledger.disk import make_folder
from fluffle.aggregator.ledger.provenance import ACCEPT, code_change
from fluffle.aggregator.ledger.resume_settings import difference_of
from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.base.durable_files import replace_file
from fluffle.base.safe_names import short_hash
from fluffle.config.experiment_file import full_name, strategy_in
from fluffle.config.python_arguments import (
    ExperimentSource,
    Source,
    document_of,
    plain_value,
    resolve,
)
from fluffle.config.task_defaults import Folders
from fluffle.plugins.user_code import is_custom
from fluffle.report.tuned_values import TunedValues
from fluffle.results.completion import PLAN
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.earlier import BEGUN, is_legacy_record
from fluffle.schemas.tables.task_and_partition import FOLD, VALIDATION
from fluffle.sweeps.earlier import earlier_defaults
from fluffle.sweeps.halving import Halving, HalvingProgress, HalvingStage, by_setting
from fluffle.sweeps.planned_run import PlannedRun, Settings, label_of
from fluffle.sweeps.run_statuses import has_failed
from fluffle.sweeps.shared_keys import with_shared_keys
from fluffle.sweeps.validation_scores import check_one_metric

#: The longest folder name, in characters, before a hash replaces the rest.
_LONGEST = 120
#: The largest number of runs in a sweep.
MAX_RUNS = 100_000
#: The longest name of settings, in characters, so that legends and tables have room for it.
_LONGEST_NAME = 60
#: As ``_LONGEST``, for a name with the values of other keys. Tuned values may follow it.
_LONGEST_NAMED = 90

#: The settings to compare. Either lists of values by key (all combinations are compared), or a list
#: of settings, or settings by name. Lists beside names apply to each name.
Grid = Mapping[str, Sequence[Any] | Mapping[str, Any]] | Sequence[Mapping[str, Any]]


class Case(NamedTuple):
    """The settings of one row of a sweep's table."""

    #: Empty if the user gave none.
    name: str
    settings: Settings
    #: The name as the user gave it, without the values of lists beside it.
    method: str = ""


@dataclass(frozen=True)
class SweepPlan:
    """The runs of a sweep, ordered by seed: after the first seed, every setting has a result."""

    cells: tuple[PlannedRun, ...]
    clock: str
    keys: tuple[str, ...]
    #: How to choose the runs that continue to the end. None: all runs continue.
    halving: Halving | None = None
    #: Makes a run from settings, a seed and a name. None if the plan was read from a folder.
    make: Callable[[Settings, int, str], PlannedRun] | None = None
    #: Whether a release before 0.3.0 began the sweep.
    is_earlier: bool = False
    #: What the tuning has chosen for ``cells``. None: the sweep does not tune.
    tuned: TunedValues | None = None
    #: With a tuning: the runs of earlier choices. No table shows them, but a later choice may.
    set_aside: tuple[PlannedRun, ...] = ()

    @property
    def has_names(self) -> bool:
        """Whether the user has named any settings."""
        return any(cell.name for cell in self.cells)

    @property
    def experiments(self) -> list[Experiment]:
        """The experiment of each run."""
        return [cell.resolved.experiment for cell in self.cells]

    def ladder(self, folder: Path) -> HalvingProgress | None:
        """Returns the progress of the halving in this sweep's folder; None without a halving."""
        return None if self.halving is None else HalvingProgress(folder, self.cells, self.halving)

    def stage(self, folder: Path) -> HalvingStage:
        """Returns how far the sweep in this folder is."""
        ladder = self.ladder(folder)
        return ladder.stage() if ladder else HalvingStage(0, list(self.cells), 0)

    @property
    def is_here(self) -> bool:
        """Whether a run needs a class that only this process has, such as one from a notebook."""
        return any(cell.resolved.is_here for cell in self.cells)


class Planner:
    """Plans runs of one experiment. The arguments are those of ``resolve``, and the clock."""

    def __init__(
        self,
        source: Source,
        overrides: Mapping[str, Any],
        clock: str,
        code: Path | None,
        folders: Folders | None = None,
    ) -> None:
        self.document, _ = document_of(source)
        self._resolve = partial(resolve, source, code=code, folders=folders)
        self._overrides = overrides
        self._clock = clock

    def seeds(self, given: int | Sequence[int], name: str = "seeds", gap: int = 0) -> list[int]:
        """Returns the given list, or so many seeds from the experiment's own seed plus ``gap``."""
        first = self._resolve(self._overrides).experiment.experiment.seed + gap
        if isinstance(given, int):
            _check_count(given)
            given = [seed % 2**32 for seed in range(first, first + given)]
        numbers: list[int] = plain_value(list(given))
        if not numbers or len(set(numbers)) < len(numbers):
            raise UserError(
                f"{name}: give the number of seeds (at least 1), or a list of different seeds"
            )
        return numbers

    def run(self, settings: Settings, seed: int, name: str, validates: bool = False) -> PlannedRun:
        """Plan one run. validates: whether it needs validation examples, even without a key."""
        given = {**self._overrides, **settings, "experiment.seed": seed}
        resolved = self._resolve(given)
        task = resolved.experiment.task
        if validates and task.clients and task.validation is None:
            resolved = self._resolve({**given, "task.validation": VALIDATION})
        return PlannedRun(_folder_of(settings, seed, name), settings, seed, resolved, name)

    def plan(
        self, cases: Sequence[Case], seeds: Sequence[int], validates: bool = False
    ) -> SweepPlan:
        """Plan a run for each case, seed and fold. Raises: UserError if any run is not valid."""
        if any("experiment.seed" in case.settings for case in cases):
            raise UserError(
                "The grid must not contain experiment.seed, because a sweep combines the results "
                "of all seeds. Remove this key from the grid, and set the number of seeds with "
                "--seeds 3 (in Python: seeds=3 or seeds=[1, 2, 3])."
            )
        _check_count(len(cases) * len(seeds))
        make = partial(self.run, validates=validates)
        cells = [make(case.settings, seed, case.name) for seed in seeds for case in cases]
        _check_count(sum(len(_folds(cell)) or 1 for cell in cells))
        cells = [
            one
            for cell in cells
            for one in [make(own, cell.seed, cell.name) for own in _folds(cell)] or [cell]
        ]
        if len({_identity(cell.settings, cell.seed) for cell in cells}) < len(cells):
            raise UserError("The grid contains the same settings twice.")
        keys = tuple(dict.fromkeys(key for case in cases for key in case.settings))
        return SweepPlan(tuple(cells), self._clock, keys, make=make)


def make_plan(
    source: Source,
    grid: Grid,
    seeds: int | Sequence[int],
    overrides: Mapping[str, Any],
    clock: str,
    code: Path | None,
    halving: Halving | None = None,
    folders: Folders | None = None,
) -> SweepPlan:
    """Plan a sweep.

    grid: values of which every combination runs, a list of settings, or settings by name.
    seeds: a list of seeds, or how many to use, starting with the experiment's own seed.
    halving: how to choose the settings that continue. Halving compares settings on validation
        examples, so the plan sets aside some training examples for the comparison.
    Raises: UserError if any run of the sweep is not valid, before the first run starts.
    """
    planner = Planner(source, overrides, clock, code, folders)
    cases = cases_in(grid, planner.document)
    plan = planner.plan(cases, planner.seeds(seeds), validates=halving is not None)
    if halving is not None:
        halving.check(plan.cells, clock)
    return replace(plan, halving=halving)


def cases_in(grid: Grid, document: Mapping[str, Any]) -> list[Case]:
    """Returns the settings that the grid compares, by their full keys."""
    found = [
        (name, by_full_name([*own, *shared.items()], document), shared)
        for name, own, shared in _combinations(grid, document)
    ]
    check_class_names(value for _, settings, _ in found for value in settings.values())
    cases = []
    for name, settings, shared in found:
        full = f"{name}, {label_of(plain_value(shared))}" if name and shared else name
        cases.append(Case(full, plain_value(settings), name))
    return cases


def check_class_names(values: Iterable[object]) -> None:
    """Raises: UserError if two classes have one name, because all runs would get the last one."""
    known: dict[str, type] = {}
    for value in values:
        if isinstance(value, type) and known.setdefault(value.__name__, value) is not value:
            raise UserError(
                f"The grid has two classes with the name {value.__name__}, and runs know a class "
                "only by its name. Give each its own, as in second.__name__ = 'Second'."
            )


def _check_count(count: int) -> None:
    if count > MAX_RUNS:
        raise UserError(f"This grid has {count:,} runs. A sweep can have at most {MAX_RUNS:,}.")


def _folds(cell: PlannedRun) -> list[Settings]:
    """Returns the settings of each fold; nothing if there are no folds, or the user chose one."""
    task = cell.resolved.experiment.task
    count = task.folds if task.folds and task.fold is None else 0
    return [{**cell.settings, FOLD: fold} for fold in range(count)]


def save_plan(plan: SweepPlan, folder: Path, accept_changes: bool = False) -> SweepPlan:
    """Store the plan in the sweep's folder. Returns the plan with the folders of known runs.

    The runs of this experiment's earlier plan are kept, even if their settings have new names.
    Raises: UserError if the folder belongs to another experiment or is not a sweep's folder, or
    if the code has changed and the user does not accept changes.
    """
    known: tuple[PlannedRun, ...] = ()
    if stored := stored_plan(plan, folder):
        known = stored.cells + stored.set_aside
        cells, known = with_shared_keys(plan.cells, known)
        plan = replace(plan, cells=cells, is_earlier=stored.is_earlier)
    plan = _as_begun(_with_known(plan, known, folder), known, folder)
    make_folder(folder)
    runs = {cell.folder: cell for cell in plan.cells}
    for cell in known:
        if cell.folder not in runs:
            runs[cell.folder] = _rebuild_run(cell, plan, folder)
        given = runs[cell.folder].resolved
        if what := difference_of(cell.resolved.experiment, given.experiment):
            raise _other_sweep_error(folder, f"{what} differs")
        place = folder / cell.folder
        if accept_changes or has_failed(place):  # a failed run may start from the beginning
            continue
        if change := code_change(place, read_run_meta(place), given.experiment, given.code):
            raise UserError(
                f"{change}, or choose another folder. To continue with the change, add {ACCEPT}. "
                "Tables then have a row for each version of the code."
            )
    if plan.halving is not None:
        _check_seeds([*runs.values()], folder)
        check_one_metric([*runs.values()])
    halving = {} if plan.halving is None else {"halving": asdict(plan.halving)}
    entries = {"runs": [_entry(cell) for cell in runs.values()]}
    tuning = {}
    if plan.tuned is not None:  # a table must not show the values that a larger grid has beaten
        shown = len(plan.cells)
        entries = {"runs": entries["runs"][:shown], "set_aside": entries["runs"][shown:]}
        tuning = {"tuning": asdict(plan.tuned)}
    begun = {} if plan.is_earlier else BEGUN
    document = {"clock": plan.clock, "keys": plan.keys, **begun, **halving, **tuning, **entries}
    replace_file(folder / PLAN, json.dumps(document, indent=1) + "\n", durable=False)
    return plan


def stored_plan(plan: SweepPlan, folder: Path) -> SweepPlan | None:
    """Returns the earlier plan that this one would continue; None if the folder is new or empty.

    Raises: UserError if the folder contains another kind of sweep, or something else.
    """
    if not (folder / PLAN).exists():
        if folder.is_dir() and any(folder.iterdir()):
            raise UserError(
                f"{folder} is not empty and does not contain a sweep. Choose a new or empty folder."
            )
        return None
    stored = load_plan(folder)
    if stored.clock != plan.clock:
        raise UserError(
            f"{folder} contains a sweep under the {stored.clock} clock. Choose another folder."
        )
    if (stored.tuned is None) != (plan.tuned is None):
        before, now = ("with", "without") if stored.tuned else ("without", "with")
        raise UserError(
            f"{folder} contains a sweep {before} tuning, but this is a sweep {now} tuning. Choose "
            "another folder."
        )
    if stored.halving != plan.halving:
        raise UserError(
            f"{folder} contains a sweep {_described(stored.halving)}, but this is a "
            f"sweep {_described(plan.halving)}. Choose another folder."
        )
    return stored


def load_plan(folder: Path) -> SweepPlan:
    """Read the plan in a sweep's folder. Raises: UserError if the folder contains no plan."""
    try:
        stored = json.loads((folder / PLAN).read_text(encoding="utf-8"))
        if not {"clock", "keys", "runs"} <= stored.keys():
            raise ValueError("the file must have the keys 'clock', 'keys' and 'runs'")
    except OSError:
        raise UserError(f"{folder} does not contain a sweep: it has no {PLAN}") from None
    except (ValueError, AttributeError) as error:
        raise UserError(f"{folder / PLAN} is not the plan of a sweep: {error}") from None
    return SweepPlan(
        tuple(map(_stored_run, stored["runs"])),
        stored["clock"],
        tuple(stored["keys"]),
        Halving(**stored["halving"]) if "halving" in stored else None,
        is_earlier=is_legacy_record(stored),
        tuned=TunedValues.stored(stored["tuning"]) if "tuning" in stored else None,
        set_aside=tuple(map(_stored_run, stored.get("set_aside", ()))),
    )


def _stored_run(entry: Mapping[str, Any]) -> PlannedRun:
    experiment = Experiment.stored(json.dumps(entry["experiment"]))
    resolved = ExperimentSource(experiment, Path(entry["code"]))
    name = entry.get("name", "")
    return PlannedRun(entry["folder"], entry["settings"], entry["seed"], resolved, name)


def is_sweep(folder: Path) -> bool:
    """Returns whether the folder contains a sweep's plan."""
    return (folder / PLAN).is_file()


def by_full_name[T](grid: Iterable[tuple[str, T]], document: Mapping[str, Any]) -> dict[str, T]:
    """Returns the values by full key, TABLE.KEY. Raises: UserError if a key occurs twice."""
    grid = list(grid)
    strategy = strategy_in(document)
    for key, value in grid:
        if key.removeprefix("aggregation.") == "strategy" and is_custom(str(value)):
            strategy = str(value)
    found: dict[str, T] = {}
    for key, values in grid:
        # The grid may also set a whole table, such as [[update]], which has no key of its own.
        name = key if key in Experiment.model_fields else full_name(key, strategy, document)
        if name in found:
            raise UserError(
                f"The grid contains {name} twice. List all values of this key in one place."
            )
        found[name] = values
    return found


def _by_key(settings: Mapping[str, Any]) -> Iterable[tuple[str, Any]]:
    """Yields the settings by key. In a dict for a whole table, each key is its own setting."""
    for key, value in settings.items():
        if key in Experiment.model_fields and isinstance(value, Mapping):
            yield from ((f"{key}.{inner}", one) for inner, one in value.items())
        else:
            yield key, value


def _is_key(name: str, document: Mapping[str, Any]) -> bool:
    """Returns whether this is a table or a key of the experiment."""
    if name.partition(".")[0] in Experiment.model_fields:
        return True
    try:
        return "." not in name and bool(full_name(name, strategy_in(document), document))
    except UserError:
        return False


def _with_known(plan: SweepPlan, known: Sequence[PlannedRun], folder: Path) -> SweepPlan:
    """Returns the plan, with the folders that its runs had in an earlier plan, and with the names
    from there if the new plan has none. known: the runs of the earlier plan.

    Raises: UserError if a name now stands for other settings than in the earlier plan.
    """
    earlier = {_identity(cell.settings, cell.seed): cell for cell in known}
    by_folder = {cell.folder.casefold(): cell for cell in known}
    cells = []
    for cell in plan.cells:
        identity = _identity(cell.settings, cell.seed)
        if (same := earlier.get(identity)) is not None:
            cells.append(replace(cell, folder=same.folder, name=cell.name or same.name))
            continue
        # FedAvg and FedAvg* have the same folder, and on some disks also fedavg.
        place = cell.folder
        other = by_folder.get(place.casefold())
        if other is not None and not (cell.name and cell.name == other.name):
            start, _, seed = place.rpartition(",")
            place = f"{start}-{short_hash(_identity(cell.settings, 0))},{seed}"
        cells.append(replace(cell, folder=place))
        by_folder[place.casefold()] = cells[-1]
    if len({cell.folder for cell in cells}) < len(cells):
        raise _other_sweep_error(
            folder, "the sweep in this folder uses one of these names for other settings"
        )
    return replace(plan, cells=tuple(cells))


def _as_begun(plan: SweepPlan, known: Sequence[PlannedRun], folder: Path) -> SweepPlan:
    """Returns the plan with the defaults that its known runs began with."""
    planned = {cell.folder: cell for cell in plan.cells}
    pairs = [(cell, planned.get(cell.folder) or _rebuild_run(cell, plan, folder)) for cell in known]
    adjust = earlier_defaults(pairs, plan.is_earlier)
    make = plan.make
    if make is None or adjust is None:
        return plan
    cells = tuple(map(adjust, plan.cells))
    return replace(plan, cells=cells, make=lambda *arguments: adjust(make(*arguments)))


def _identity(settings: Settings, seed: int) -> str:
    """Returns a text that is the same for two runs with the same settings and the same seed."""
    return json.dumps([settings, seed], sort_keys=True)


def _combinations(
    grid: Grid, document: Mapping[str, Any]
) -> list[tuple[str, Iterable[tuple[str, Any]], Settings]]:
    """Returns the settings to compare, each as a name such as "FedProx" ("" if the grid has no
    names), the settings of this name, and a combination of the grid's lists.

    Raises: UserError if a name cannot be shown, or if a key has no list of values.
    """
    if not isinstance(grid, Mapping):
        return [("", one.items(), {}) for one in grid] or [("", (), {})]
    tables = {str(n): settings for n, settings in grid.items() if isinstance(settings, Mapping)}
    keys = {str(key) for settings in tables.values() for key in settings}
    # {"quorum": {3: …, 10: …}} means the values 3 and 10.
    if all(_is_key(n, document) for n in tables) and not any(_is_key(k, document) for k in keys):
        tables = {}
    for name in tables:
        if not (name.strip() and name.isprintable() and len(name) <= _LONGEST_NAME):
            raise UserError(
                f"{name[:_LONGEST_NAME]!r} is not a valid name for settings. Use 1 to "
                f"{_LONGEST_NAME} characters without line breaks."
            )
    lists = {key: _values_of(key, one) for key, one in grid.items() if str(key) not in tables}
    return [
        (name, dict(_by_key(settings)).items(), dict(zip(lists, values, strict=True)))
        for values in itertools.product(*lists.values())
        for name, settings in (tables or {"": {}}).items()
    ]


def listed_values(given: Mapping[str, Any]) -> dict[str, list[Any]]:
    """Returns a list of values for each key, also for those in a dict for a whole table."""
    return {key: _values_of(key, values) for key, values in _by_key(given)}


def _values_of(key: str, values: Any) -> list[Any]:
    if isinstance(values, str | bytes) or not isinstance(values, Iterable):
        raise UserError(f"{key}: give a list of values, such as [{values!r}]")
    if not (found := list(values)):  # once, because an iterator has its values only once
        raise UserError(f"{key}: the list of values is empty")
    return found


def repeat_folder(cell: PlannedRun, tuned: Settings) -> str:
    """Returns the folder of a run with tuned values. It names them, because a larger grid may
    choose others.
    """
    if not (cell.name and tuned):
        return cell.folder
    return f"{cell.folder.partition(',')[0]},{_folder_of(tuned, cell.seed, '')}"


def _folder_of(settings: Settings, seed: int, name: str) -> str:
    if name:
        short = re.sub(r"[^\w.+]+", "-", name).strip(".-")
        if len(short) > _LONGEST_NAMED:
            short = f"{short[:_LONGEST_NAMED]}-{short_hash(name)}"
        fold = f",fold={settings[FOLD]}" if FOLD in settings else ""
        return f"{short or 'run'}{fold},seed={seed}"
    words = [f"{key.rpartition('.')[2]}={value}" for key, value in settings.items()]
    name = re.sub(r"[^A-Za-z0-9=._,+-]+", "-", ",".join(words)).lstrip(".-")
    if len(name) > _LONGEST:  # other names may begin in the same way
        name = f"{name[:_LONGEST]}-{short_hash(','.join(words))}"
    return f"{name or 'base'},seed={seed}"


def _entry(cell: PlannedRun) -> dict[str, Any]:
    return {
        "folder": cell.folder,
        **({"name": cell.name} if cell.name else {}),
        "settings": cell.settings,
        "seed": cell.seed,
        "code": str(cell.resolved.code.resolve()),
        "experiment": cell.resolved.experiment.model_dump(mode="json"),
    }


def _rebuild_run(cell: PlannedRun, plan: SweepPlan, folder: Path) -> PlannedRun:
    """Returns a run of an earlier plan, made from the present experiment."""
    assert plan.make is not None
    try:
        made = plan.make(cell.settings, cell.seed, cell.name)
    except UserError as error:
        raise _other_sweep_error(folder, f"with {label_of(cell.settings)}: {error}") from None
    return replace(made, folder=cell.folder)


def _other_sweep_error(folder: Path, why: str) -> UserError:
    return UserError(
        f"{folder} contains a sweep of another experiment ({why}). Choose another folder."
    )


def _check_seeds(runs: Sequence[PlannedRun], folder: Path) -> None:
    settings = by_setting(runs).values()
    if len({frozenset(cell.seed for cell in cells) for cells in settings}) > 1:
        raise UserError(
            f"Halving compares settings over the same seeds, but the settings in {folder} have "
            "different seeds. Give all settings the same seeds."
        )


def _described(halving: Halving | None) -> str:
    if halving is None:
        return "without halving"
    return f"with halving (first limit {halving.said(halving.first)}, factor {halving.factor})"
