"""``fl.sweep``: runs all combinations of settings with several seeds, and compares the results."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fluffle.aggregator.run_context import RunContext
from fluffle.base import logs
from fluffle.base.clocks import since_boot
from fluffle.base.durations import seconds_of
from fluffle.base.errors import OneLine
from fluffle.base.output_files import check_output_file
from fluffle.config.python_arguments import Source
from fluffle.config.task_defaults import Folders
from fluffle.plugins.user_code import forget_changed
from fluffle.report.tuned_values import Choice
from fluffle.results.code_variants import variants_of
from fluffle.results.completion import completions, only_finished
from fluffle.results.missing_libraries import warn_of_missing
from fluffle.results.paper_tables import MEASURED_ON, NAME, STOPPED_AT, TRAINED_AS
from fluffle.results.run_folders import new_folder
from fluffle.results.run_inputs import inputs_of
from fluffle.run_object import Run
from fluffle.runner.placement import CLOCKS
from fluffle.schemas import UserError
from fluffle.schemas.experiment import log as experiment_log
from fluffle.schemas.tables.task_and_partition import FOLD
from fluffle.sweeps import results
from fluffle.sweeps.backends import Backend, InlineBackend, RemoteBackend
from fluffle.sweeps.final_runs import final_runs
from fluffle.sweeps.halving import Halving
from fluffle.sweeps.plan import (
    Grid,
    Planner,
    SweepPlan,
    is_sweep,
    load_plan,
    make_plan,
    save_plan,
    stored_plan,
)
from fluffle.sweeps.planned_run import PlannedRun
from fluffle.sweeps.random_search import Range, resolve_grid
from fluffle.sweeps.run_execution import LocalRuns, check_ended, measure_finished, sites_of
from fluffle.sweeps.run_statuses import DONE, has_ended, reason_of, status_of
from fluffle.sweeps.scheduler import reset_failed_runs, run_pending
from fluffle.sweeps.tuning import TUNING, Tune, Tuning
from fluffle.tabular.dataframe import as_dataframe
from fluffle.tabular.formats import (
    FORMAT_BY_SUFFIX,
    SUFFIXES,
)
from fluffle.worker.tasks.registry import data_at

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure

    from fluffle.hosts.hosts_file import HostsFile

_log = logging.getLogger(__name__)

#: Tables in a sweep's folder: a row for each run, and a row for each setting over its seeds.
RUNS = "runs.csv"
TABLE = "table.csv"


class SweepStopped(OneLine, KeyboardInterrupt):
    """The ``KeyboardInterrupt`` that ``fl.sweep`` raises after Ctrl-C.

    To continue the sweep, repeat the call with its folder as ``out``.

    Attributes:
        sweep: The unfinished ``Sweep``.
    """

    def __init__(self, sweep: Sweep) -> None:
        super().__init__(
            f"Stopped after {progress_of(sweep)}. To continue, repeat the call with "
            f"out={str(sweep.folder)!r}."
        )
        self.sweep = sweep


class Sweep:
    """The runs of a sweep, finished or not.

    ``fl.sweep`` returns this object, and ``fl.Sweep(folder)`` opens an earlier sweep. Each property
    reads the folder again.

    Args:
        folder: The sweep's folder.
        data: The new path of the task's data, if they were moved after the sweep.

    Raises:
        UserError: If the folder contains no sweep.
    """

    def __init__(self, folder: str | Path, *, data: str | Path | None = None) -> None:
        """Open the sweep in a folder."""
        self.folder = Path(folder)
        self._data = data
        self.plan: SweepPlan = load_plan(self.folder)
        #: The targets of the tables whose warnings the user has seen.
        self._warned_at: set[float | None] = set()
        self._last_note = ""

    @property
    def runs(self) -> list[Run]:
        """The runs that have ended, in the order of the plan."""
        return list(self)

    @property
    def final_models(self) -> list[Run]:
        """The finished runs of ``task.final_model``, one for each set of validators."""
        return [
            Run(self.folder / cell.folder, code=cell.resolved.code, data=self._data)
            for cell in self._final_runs()
            if status_of(self.folder / cell.folder) == "finished"
        ]

    def _final_runs(self) -> tuple[PlannedRun, ...]:
        with suppress(UserError):  # the sweep has warned of it
            return final_runs(self.folder, self.plan)
        return ()

    @property
    def failed(self) -> dict[str, str]:
        """The failed runs: the name of each run's folder, with the reason.

        A tuning run that fails is only in ``tuning.failed``, unless all values of a row have
        failed. That row is then listed here.
        """
        places = (self.folder / cell.folder for cell in (*self.plan.cells, *self._final_runs()))
        runs = {place.name: reason_of(place) for place in places if status_of(place) == "failed"}
        why = f"No tuned values gave a result. See the runs in {self.folder / TUNING}."
        return runs | {one.label or TUNING: why for one in self._choices if one.values is None}

    @property
    def unfinished(self) -> dict[str, str]:
        """The runs that count in no mean: the name of each run's folder, with its status."""
        found = completions(self._folders)
        return {folder.name: one.status for folder, one in found.items() if not one.is_finished}

    @property
    def _folders(self) -> list[Path]:
        return [self.folder / cell.folder for cell in self.plan.cells]

    @property
    def tuning(self) -> Sweep | None:
        """The sweep of the tuning runs, with tables of its own. None without ``tune``."""
        place = self.folder / TUNING
        return Sweep(place, data=self._data) if is_sweep(place) else None

    @property
    def chosen(self) -> dict[str, dict[str, Any]]:
        """The values that the tuning has chosen, by the name of each row and by key."""
        return {
            choice.label: {choice.short(key): value for key, value in choice.values.items()}
            for choice in self._choices
            if choice.values is not None
        }

    @property
    def _choices(self) -> Sequence[Choice]:
        return self.plan.tuned.choices if self.plan.tuned else ()

    def __iter__(self) -> Iterator[Run]:
        for cell in self.plan.cells:
            place = self.folder / cell.folder
            if status_of(place) in DONE:
                yield Run(place, code=cell.resolved.code, data=self._data)

    def __len__(self) -> int:
        """Returns the number of all runs in the plan, finished or not, without tuning runs."""
        return self.plan.tuned.repeats if self.plan.tuned else len(self.plan.cells)

    @property
    def left(self) -> int:
        """The number of runs that the sweep must still do, also for a halving or a tuning."""
        _, here, ahead = self.plan.stage(self.folder)
        if (tuning := self.tuning) is not None:
            ahead = tuning.left + len(self) - len(here)
        return ahead + sum(
            not has_ended(self.folder, cell) for cell in (*here, *self._final_runs())
        )

    def rows(self, target: float | None = None) -> list[dict[str, Any]]:
        """List the results of each run that has ended.

        Args:
            target: An accuracy such as 0.9. The results then include the costs of reaching it.

        Returns:
            A dict for each run, with its settings, seed, metrics and costs. With halving, the entry
            ``stopped_at`` is the limit at which the run was stopped, or None.
        """
        return self._rows([run.folder for run in self], target)

    def _finished_rows(self, target: float | None) -> tuple[list[dict[str, Any]], str]:
        """Returns the rows of the finished runs, and a sentence about the others. It is logged."""
        finished, note = only_finished(self._folders)
        if note and note != self._last_note:
            logs.warn(_log, "%s", note)
        self._last_note = note
        return self._rows(finished, target), note

    def _means(self, rows: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        rows = results.with_baselines(rows, self.folder)
        return results.over_seeds(rows, results.settings_in(rows))

    def _rows(self, folders: Sequence[Path], target: float | None) -> list[dict[str, Any]]:
        runs = results.results_of(folders, target)
        settings = self._settings({"seed", *(name for run in runs for name in run.results)})
        experiments = {run.folder: run.experiment for run in runs}
        variants = variants_of(experiments, warn=not self._warned_at)
        if not self._warned_at:
            results.warn_of_small_versions(runs)
        if target not in self._warned_at:
            results.warn_of_measures(runs, target)
        self._warned_at.add(target)
        rows = []
        for run in runs:
            name = run.folder.name
            row = {"run": name, **settings[name], **variants[run.folder], **run.results}
            if self.plan.halving:
                row.setdefault(STOPPED_AT, None)
            rows.append(row)
        return rows

    def table_rows(self, target: float | None = None) -> list[dict[str, Any]]:
        """Summarise the finished runs of each setting over their seeds.

        Args:
            target: An accuracy such as 0.9. The results then include the costs of reaching it.

        Returns:
            A dict of means and standard deviations for each setting, and for each baseline.
        """
        return self._means(self._finished_rows(target)[0])

    def table(self, target: float | None = None) -> pd.DataFrame:
        """Summarise the finished runs of each setting over their seeds, in a data frame.

        Args:
            target: An accuracy such as 0.9. The results then include the costs of reaching it. The
                column ``reached`` counts the runs that have reached it.

        Returns:
            The rows of ``table_rows``, with columns such as ``accuracy`` and ``accuracy_std``.

        Raises:
            UserError: If pandas is not installed.
        """
        return as_dataframe([_accuracy_first(row) for row in self.table_rows(target)])

    def plot(self, metric: str | None = None, by: str = "time") -> Figure:
        """Plot a metric for each setting, as the mean over the seeds with their spread.

        Args:
            metric, by: As for ``Run.plot``.

        Returns:
            A Matplotlib figure.
        """
        from fluffle.report.entry_points import plot

        return plot(self._folders, metric, by)

    def report(
        self, out: str | Path | None = None, *, target: float | None = None,
        price: float | None = None,
    ) -> Path:  # fmt: skip
        """Write a report that compares all runs, as an HTML page with figures.

        Args:
            out: The folder to write. Default: ``report`` in the sweep's folder.
            target, price: As for ``Run.report``.

        Returns:
            The path of the page.

        Raises:
            UserError: If no run has ended yet.
        """
        from fluffle.report.entry_points import report

        if not self.runs:
            raise UserError(f"{self.folder} has nothing to report yet: no run has ended")
        return report(self._folders, Path(out) if out else self.folder / "report", target, price)

    def save_table(
        self, path: str | Path, columns: Sequence[str] = (), *, target: float | None = None,
        caption: str | None = None,
    ) -> Path:  # fmt: skip
        """Write a table with each setting's mean and standard deviation over its seeds.

        Args:
            path: The file, whose suffix chooses the format. ``.tex`` and ``.md`` are for papers.
                ``.csv``, ``.json`` and ``.parquet`` are for programs, so their numbers are not
                rounded.
            columns: The results to show beside the settings, such as ``["accuracy", "time_s"]``.
            target: An accuracy such as 0.9. The results then include the costs of reaching it.
            caption: The caption in ``.tex`` and ``.md``. By default, it names the seeds, the
                settings, and what a tuning has chosen.

        Returns:
            The path of the file.

        Raises:
            UserError: If the suffix is none of these, or no run has finished yet.
        """
        path = Path(path)
        kind = FORMAT_BY_SUFFIX.get(path.suffix)
        if kind is None:
            raise UserError(f"{path}: the name must end in {', '.join(SUFFIXES.values())}")
        rows, note = self._finished_rows(target)
        if not rows:
            raise UserError(f"{self.folder} has no results yet: no run has finished")
        inputs = inputs_of(results.run_folders([self.folder]), path)
        check_output_file(path, [path.suffix], "The path", inputs)
        results.warn_of_unlike(rows)
        if caption is None:
            first = Run(self.folder / rows[0]["run"])
            caption = f"{results.caption_of(rows, first, parent=self.folder)} {note}".rstrip()
        table = self._means(rows)
        deciding = results.deciding_columns(rows, self.plan.experiments)
        results.write_rows(
            table, kind, path, wanted=columns, target=target, caption=caption, deciding=deciding
        )
        return path

    def write_tables(self, target: float | None = None) -> None:
        """Write ``runs.csv`` and ``table.csv`` to the sweep's folder.

        Args:
            target: An accuracy such as 0.9. The results then include the costs of reaching it.
        """
        results.write_rows(self.rows(target), "csv", self.folder / RUNS)
        finished, _ = only_finished(self._folders)  # the sweep has just said which runs are left
        results.write_rows(self._means(self._rows(finished, target)), "csv", self.folder / TABLE)

    def _settings(self, taken: Collection[str]) -> dict[str, dict[str, Any]]:
        """Returns each run's settings by its folder. Keys are shortened, as in ``quorum`` for
        ``aggregation.quorum``. A key keeps its full name if the short name is in ``taken`` or
        belongs to two keys.
        """
        short = {key: key.rpartition(".")[2] for key in self.plan.keys if key != FOLD}
        names = [*short.values(), *taken]
        if self.plan.has_names:
            names.append(NAME)
        alone = {k: s if names.count(s) == 1 else k for k, s in short.items()}
        return {
            cell.folder: {
                **({NAME: cell.label} if self.plan.has_names else {}),
                **{alone.get(key, key): value for key, value in cell.compared.items()},
            }
            for cell in self.plan.cells
        }

    def __repr__(self) -> str:
        return f"<fluffle.Sweep {self.folder}: {len(self.runs)} of {len(self)} runs>"


def sweep(
    source: Source,
    grid: Grid | Mapping[str, Sequence[Any] | Range] = (),
    *,
    tune: Tune | None = None,
    tune_seeds: int | Sequence[int] | None = None,
    tune_for: str = "metric",
    random: int | None = None,
    halving: Halving | None = None,
    seeds: int | Sequence[int] = 1,
    jobs: int = 1,
    cluster: Any = None,
    hosts: str | Path | None = None,
    budget: str | float | None = None,
    out: str | Path | None = None,
    clock: str = "virtual",
    slots: int = 0,
    code: str | Path | None = None,
    data: str | Path | None = None,
    target: float | None = None,
    progress: bool = True,
    accept_changes: bool = False,
    broker: str | None = None,
    federation: str = "fluffle",
    **overrides: Any,
) -> Sweep:
    """Run an experiment with several settings, each with every seed and fold.

    Finished runs are not repeated. If a run fails, the others continue, and ``Sweep.failed`` lists
    it.

    Args:
        source: The experiment, as for ``fl.run``.
        grid: The settings to compare, in one of three forms. A dict of values by key, such as
            ``{"quorum": [1, 3, 10], "concurrency": [10, 50]}``, means all combinations. A dict of
            settings by name, such as ``{"FedAvg": {}, "FedProx": {"proximal_mu": 0.1}}``, means
            exactly these settings, and tables and figures show their names. If you need no names,
            pass a list of settings. With lists beside the names, such as ``"alpha": [0.1, 1.0]``,
            each name runs with every combination of them. Default: only the experiment's settings.
        tune: Values to try for each of these settings, such as ``{"learning_rate": [0.05, 0.1]}``.
            A dict under a name, such as ``{"FedProx": {"proximal_mu": [0.01, 0.1]}}``, applies only
            to the settings of this name. The sweep chooses the best combination on validation
            examples, and repeats only this one with ``seeds``. See ``Sweep.chosen``.
        tune_seeds: The number of seeds for each combination of ``tune``, starting 1000 above the
            experiment's own, or a list of seeds. Default: 1.
        tune_for: "metric" for the best result at the end, by ``experiment.best_by``, or "time" for
            the shortest time to the accuracy ``target``.
        random: The number of settings to draw at random from the grid. An ``fl.Range`` may then
            take the place of a list of values.
        halving: An ``fl.Halving``, which runs all settings briefly and continues only the best. By
            default, all settings run to the end.
        seeds: The number of seeds, starting with the experiment's own, or a list of seeds.
        jobs: The number of processes that do runs at the same time. They share the GPUs. With 1,
            all runs take place in this process. With ``hosts``, the number for each of their GPUs.
        cluster: A Dask cluster, as an address or a ``Client``. Each of its workers does one run at
            a time.
        hosts: A file with one SSH destination on each line. Each GPU of these machines does whole
            runs (docs/hosts.md).
        budget: The time after which no further run starts, in seconds or as a text such as "90m".
            Runs that have started continue to their end. ``Sweep.left`` counts the remaining runs.
            To do them, repeat the call with the same ``out``.
        out: The sweep's folder. If it already contains the sweep, the sweep continues, and a larger
            grid adds runs. Default: a new folder in ``runs/``.
        clock: "virtual" or "real". Under the virtual clock, a run's results do not depend on other
            runs at the same time. Sites always have the real clock.
        slots: The number of training threads if ``jobs`` is 1. With 0, Fluffle chooses it.
        code, data: As for ``fl.run``.
        target: An accuracy such as 0.9. The tables in the folder then show the cost of reaching it.
        progress: Whether to show the sweep's progress.
        accept_changes: Whether to continue the sweep in ``out`` although its code or its data have
            changed. Tables and figures then keep the earlier and the later runs apart.
        broker: For an experiment with sites, the URL of their broker, with the aggregator's user
            name. The runs then take place at the sites, one after the other.
        federation: The prefix of the names of the queues and exchanges on that broker.
        **overrides: Keys of the experiment that apply to all runs, as for ``fl.run``.

    Returns:
        The ``Sweep``, with its runs and tables.

    Raises:
        UserError: If an argument or a setting of the grid is not valid. This is checked before the
            first run.
        SweepStopped: After Ctrl-C.

    Example:
        >>> import fluffle as fl
        >>> sweep = fl.sweep({}, {"quorum": [2, 4]}, task="digits-lr", versions=2)
        >>> [row["quorum"] for row in sweep.table_rows()]
        [2, 4]
    """
    from fluffle.sweeps.display import SweepDisplay

    warn_of_missing()
    if broker is not None:
        of_simulations = {
            "--jobs": jobs > 1,
            "--cluster": cluster is not None,
            "--hosts": hosts is not None,
            "--slots": slots,
            "--halving": halving,
            "--tune": tune is not None,
            "--data": data,
        }
        if given := [name for name, is_given in of_simulations.items() if is_given]:
            raise UserError(f"{given[0]} is only for simulations. Remove it, or --broker.")
        clock = "real"
    if clock not in CLOCKS:
        raise UserError(f"clock={clock!r}: choose {' or '.join(CLOCKS)}")
    if jobs < 1:
        raise UserError(f"jobs={jobs}: the number must be at least 1")
    if cluster is not None and (jobs > 1 or slots):
        raise UserError(
            "With --cluster, each of the cluster's workers does one run at a time. Remove --jobs "
            "and --slots."
        )
    if cluster is not None and clock != "virtual":
        raise UserError("--cluster works only for simulations. Remove --clock real.")
    rented = None if hosts is None else _hosts_in(hosts, clock, cluster, slots)
    is_away = jobs > 1 or cluster is not None or rented is not None
    results.check_target(target)
    _check_tuning(tune, tune_seeds, tune_for, target, random, halving)
    seconds = None if budget is None else seconds_of(budget)
    forget_changed()
    with logs.deduplicate_logs(experiment_log):
        settings = resolve_grid(source, grid, random, overrides)
        code = None if code is None else Path(code)
        folders = Folders(data, out) if broker is None else None
        if tune is None:
            tuning = None
            plan = make_plan(source, settings, seeds, overrides, clock, code, halving, folders)
        else:
            planner = Planner(source, overrides, clock, code, folders)
            own_seeds = 1 if tune_seeds is None else tune_seeds
            aim = target if tune_for == "time" else None
            tuning = Tuning(planner, settings, tune, seeds, own_seeds, aim)
            plan = tuning.possible
    if is_away and plan.is_here:
        raise UserError(
            "This Python process defines a class that the experiment uses, and the sweep's other "
            "processes cannot load it. Move the class to a file, such as my_task.py, and pass "
            "'my_task.py:MyTask' instead of the class. Or use jobs=1, without a cluster or hosts."
        )
    at_sites = sites_of(plan, broker, federation)
    name = plan.cells[0].resolved.experiment.experiment.name
    folder = Path(out) if out else new_folder(f"sweep-{name}")
    moved = data and Path(data).resolve()
    until = math.inf if seconds is None else since_boot() + seconds

    def begin(runs: SweepPlan, place: Path) -> SweepPlan:
        runs = save_plan(runs, place, accept_changes)
        reset_failed_runs(place, runs)
        has_data = runs.is_here or (cluster is None and at_sites is None)
        if has_data and not accept_changes:
            check_ended(_finished(place, runs), slots)
        return runs

    at_end = ExitStack()
    on_hosts: Backend | None = None

    def backend_for(runs: SweepPlan, place: Path) -> Backend:
        nonlocal on_hosts
        if rented is not None:
            from fluffle.sweeps.on_hosts import HostsBackend

            cells = [*plan.cells, *runs.cells]
            on_hosts = on_hosts or HostsBackend(rented, folder, cells, jobs, accept_changes, at_end)
            return on_hosts
        if is_away:
            return RemoteBackend(place, runs, jobs, cluster)
        return InlineBackend(at_sites or LocalRuns(slots))

    def work(runs: SweepPlan, place: Path, measure: Callable[[Path], object] | None = None) -> None:
        with SweepDisplay(place, runs, shown=progress) as display:
            backend = backend_for(runs, place)
            if run_pending(place, runs, backend, display, until, accept_changes, measure):
                raise KeyboardInterrupt

    def tuned(tuning: Tuning) -> SweepPlan | None:
        """Returns the plan of the repeats; None if the budget ends before the tuning does."""
        if stored_plan(tuning.undecided, folder) is None:  # else its choice stays until the next
            save_plan(tuning.undecided, folder)
        trials = begin(tuning.trials, folder / TUNING)
        work(load_plan(folder / TUNING), folder / TUNING, tuning.measure)
        if not all(has_ended(folder / TUNING, cell) for cell in trials.cells):
            return None
        return tuning.repeats(folder / TUNING, trials.cells)

    def compare(runs: SweepPlan) -> None:
        begin(runs, folder)
        ended = Sweep(folder, data=moved)
        if not ended.plan.cells:  # all tuning runs have failed
            return
        work(ended.plan, folder)
        measure_finished([*_finished(folder, ended.plan)], slots)
        if cells := _final_runs_or_warn(ended):
            final = replace(ended.plan, cells=cells, halving=None)
            reset_failed_runs(folder, final)
            work(final, folder)

    stopped = False
    with (
        data_at(None if data is None else Path(data)),
        logs.default_logging() if progress else nullcontext(),
        at_end,
    ):
        try:
            if compared := plan if tuning is None else tuned(tuning):
                compare(compared)
        except KeyboardInterrupt:
            if not is_sweep(folder):  # there is nothing to continue
                raise
            stopped = True
    this_sweep = Sweep(folder, data=moved)
    for one in (this_sweep.tuning, this_sweep):
        if one is not None:
            one.write_tables(target)
    if stopped:
        raise SweepStopped(this_sweep)
    return this_sweep


def progress_of(begun: Sweep) -> str:
    """Returns how far a sweep is, such as "3 of 12 runs"."""
    if (tuning := begun.tuning) is not None and tuning.left:
        return f"{len(tuning) - tuning.left} of {len(tuning)} tuning runs"
    return f"{len(begun.runs)} of {len(begun)} runs"


def _hosts_in(file: str | Path, clock: str, cluster: Any, slots: int) -> HostsFile:
    """Raises: UserError if the sweep cannot take place on the hosts in this file."""
    from fluffle.hosts.hosts_file import HostsFile
    from fluffle.hosts.ssh import check_installed

    if cluster is not None:
        raise UserError("--hosts needs no Dask cluster. Remove --cluster or --hosts.")
    if clock != "virtual":
        raise UserError("A sweep on hosts has the virtual clock. Remove --clock real.")
    if slots:
        raise UserError("A run on a host has one slot. Use --jobs instead of --slots.")
    check_installed()
    return HostsFile(file)


def _check_tuning(
    tune: Tune | None,
    tune_seeds: int | Sequence[int] | None,
    tune_for: str,
    target: float | None,
    random: int | None,
    halving: Halving | None,
) -> None:
    if tune_for not in ("metric", "time"):
        raise UserError(f"tune_for={tune_for!r}: choose metric or time")
    if tune is None:
        if tune_seeds is not None or tune_for != "metric":
            option = "--tune-for" if tune_seeds is None else "--tune-seeds"
            raise UserError(f"{option} has no effect without values to tune. Add --tune.")
    elif random is not None or halving is not None:
        option = "--random" if halving is None else "--halving"
        raise UserError(f"--tune runs all its combinations to their end. Remove it, or {option}.")
    elif tune_for == "time" and target is None:
        raise UserError("--tune-for time needs an accuracy to reach. Add one, as in --target 0.9.")


def _final_runs_or_warn(ended: Sweep) -> tuple[PlannedRun, ...]:
    try:
        return final_runs(ended.folder, ended.plan)
    except UserError as error:  # the folds still get their tables
        logs.warn(_log, "No final model is trained. %s", error)
        return ()


def _finished(folder: Path, plan: SweepPlan) -> Iterator[RunContext]:
    for cell in plan.cells:
        if status_of(folder / cell.folder) in DONE:
            given = cell.resolved
            yield RunContext(
                given.experiment, folder / cell.folder, code=given.code, clock=plan.clock
            )


def _accuracy_first(row: Mapping[str, Any]) -> dict[str, Any]:
    """Put the accuracy first, and the time until the target accuracy last. If a table is wide,
    pandas prints only its first and last columns.
    """
    leading = (NAME, TRAINED_AS, "accuracy", "accuracy_std", MEASURED_ON)
    first = [name for name in leading if name in row and NAME in row]
    last = [name for name in ("reached", "target_time_s", "target_time_s_std") if name in row]
    between = [name for name in row if name not in (*first, *last)]
    return {name: row[name] for name in (*first, *between, *last)}
