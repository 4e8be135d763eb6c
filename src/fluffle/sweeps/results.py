"""Tables of runs' results. A row shows one run, or all runs that differ only in their seed. The
tables can be written to files.

If a run never reached the target accuracy, its columns ``target_…`` are empty. The column
``reached`` is the number of runs that reached the target.
"""

from __future__ import annotations

import json
import logging
import statistics
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fluffle.aggregator.ledger.corruption_checks import read_each_run
from fluffle.aggregator.ledger.facts import totals
from fluffle.aggregator.ledger.facts.history import TRAIN, history
from fluffle.aggregator.ledger.facts.sites import sites
from fluffle.aggregator.ledger.facts.version_sizes import SmallVersions
from fluffle.aggregator.ledger.reader import LEDGER, LedgerReader, NoRun
from fluffle.aggregator.ledger.summary import summarise
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.base.logs import warn
from fluffle.config.differences import differences, not_defaults, without_site_scales
from fluffle.monitor.participation_warnings import small_versions_in
from fluffle.report.setting_names import check_names, names_of
from fluffle.report.tuned_values import seeds_text, tuning_caption
from fluffle.results import paper_tables
from fluffle.results.baselines import ALONE, BASELINES, FEDERATED, Baselines, baselines_of
from fluffle.results.code_variants import CODE_HASH, DATA_HASH, variants_of
from fluffle.results.completion import completions
from fluffle.results.label_heatmap import describe
from fluffle.results.paper_tables import (
    EPSILON,
    FOLDS,
    LEFT_OUT,
    MEASURED_ON,
    NAME,
    STOPPED_AT,
    TRAINED_AS,
)
from fluffle.results.result_scope import (
    BY_CLIENT,
    ScopedResult,
    are_compared_by_client,
    comparison_caveats,
    meaning_of,
    result_of,
)
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.metrics.client_spread import CLIENT, OF_GLOBAL, OF_GLOBAL_BY_CLIENT, OF_OWN
from fluffle.schemas.metrics.criterion import Criterion
from fluffle.schemas.tables.devices import DevicesTable
from fluffle.schemas.tables.task_and_partition import FOLD
from fluffle.sweeps.plan import is_sweep, load_plan
from fluffle.sweeps.planned_run import label_of
from fluffle.tabular.formats import (
    PAPER_FORMATS,
    export_rows,
    export_tables,
)
from fluffle.tabular.rows import Row, columns

if TYPE_CHECKING:
    from fluffle.run_object import Run

_log = logging.getLogger(__name__)

#: Columns from a run's summary, besides its metrics.
_COUNTS = ("versions", "updates_counted", "dropouts", "failures", "bytes_up", "bytes_down")
#: Columns that identify a run. Tables over several seeds have no mean of these columns.
_NAMES = ("run", "status", "seed", FOLD)
#: All further columns that are neither settings nor metrics.
_OTHERS = (
    NAME,
    CODE_HASH,
    DATA_HASH,
    MEASURED_ON,
    "seeds",
    "rejected",
    "time_s",
    STOPPED_AT,
    "reached",
    "target_updates",
    "target_time_s",
    "target_bytes",
)


@dataclass(frozen=True)
class RunResults:
    """What a table shows of one run."""

    folder: Path
    experiment: Experiment
    #: The seed, the status, the metrics and the costs, by column.
    results: Row
    result: ScopedResult
    small_versions: SmallVersions | None = None


def planned_folders(folders: Sequence[Path]) -> list[Path]:
    """Returns the folders of all runs in these folders, also of those that have not begun.

    Each folder can be a run, a sweep, or a folder that contains runs. The runs of a sweep are in
    the order of its plan, and other runs are sorted by name.
    """
    places: list[Path] = []
    for folder in folders:
        if is_sweep(folder):
            places += [folder / cell.folder for cell in load_plan(folder).cells]
        elif runs := [] if (folder / LEDGER).is_file() else sorted(folder.glob(f"*/{LEDGER}")):
            places += [run.parent for run in runs]
        else:
            places.append(folder)
    return places


def run_folders(folders: Sequence[Path]) -> list[Path]:
    """Returns those ``planned_folders`` that have a version, or that the caller has named."""
    named = {*folders}
    return [place for place in planned_folders(folders) if place in named or _has_version(place)]


def rows_of(folders: Sequence[Path], target: float | None = None) -> list[Row]:
    """Returns a row for each run: the settings that differ between runs, the seed, and the results.
    For a sweep with named settings, each row also has the name of its settings, ``case``.

    ``accuracy`` and ``loss`` are from test examples. ``time_s`` is virtual or real time. The
    columns ``target_…`` are the costs up to the first evaluation that reaches the accuracy
    ``target``; None if no evaluation reaches it. If the run has validation examples, ``target``
    applies to the accuracy on them. The run's own target works in the same way. Unless all metrics
    describe the global model, ``measured_on`` says what they describe.
    """
    places = run_folders(folders)
    names = names_of(places)
    runs = results_of(places, target)
    warn_of_small_versions(runs)
    warn_of_measures(runs, target)
    experiments = [run.experiment for run in runs]
    named = {key for experiment in experiments for key in not_defaults(experiment)}
    named -= {"experiment.seed", FOLD}
    differ = {key: values for key, values in differences(experiments).items() if key in named}
    variants = variants_of({run.folder: run.experiment for run in runs})
    taken = {name for run in runs for name in run.results}
    rows = []
    for index, run in enumerate(runs):
        row: Row = {"run": str(run.folder)}
        if names:
            row[NAME] = names.get(run.folder)
        row |= {_short(key, differ, taken): values[index] for key, values in differ.items()}
        rows.append(row | variants[run.folder] | run.results)
    return rows


def with_baselines(rows: Sequence[Row], parent: Path = Path()) -> list[Row]:
    """Returns the rows of runs, each followed by those of its baselines.

    parent: the folder in which the paths of the column ``run`` begin.
    """
    of_runs = [_of_baselines(parent / row["run"]) for row in rows]
    if not any(of_runs):
        return list(rows)
    table = []
    for row, of_run in zip(rows, of_runs, strict=True):
        settings = {name: row[name] for name in takewhile("seed".__ne__, row)}
        shared = {name: row[name] for name in (*_NAMES, STOPPED_AT, MEASURED_ON) if name in row}
        table.append(settings | {TRAINED_AS: FEDERATED} | row)
        is_by_client = row.get(MEASURED_ON) in BY_CLIENT
        for kind, results in _baseline_rows(of_run, is_by_client).items() if of_run else ():
            names = {TRAINED_AS: kind, "seed": row["seed"]}
            table.append(settings | names | shared | results)
    return table


def results_of(places: Sequence[Path], target: float | None) -> list[RunResults]:
    """Returns the results of each run, as for ``rows_of``."""
    check_target(target)
    by_client = are_compared_by_client(places)
    found = completions(places)  # first, because a run may finish while it is read
    runs = read_each_run(places, lambda folder: _read(folder, target, by_client))
    has_stopped = any(one.stopped_at for one in found.values())
    for run in runs:
        run.results["status"] = found[run.folder].status
        if has_stopped:
            run.results[STOPPED_AT] = found[run.folder].stopped_at
    if len(runs) > 1 and any(run.result.complete_from is None for run in runs):
        for run in runs:
            run.results[LEFT_OUT] = run.result.missing_clients
    if any(run.result.measured_on != OF_GLOBAL for run in runs):
        for run in runs:
            run.results[MEASURED_ON] = run.result.measured_on
    return runs


def check_target(target: float | None) -> None:
    """Raises: UserError if the target is not in (0, 1], for example because it is a percentage."""
    if target is not None and not 0 < target <= 1:
        raise UserError(f"target {target}: an accuracy must be above 0 and at most 1")


def over_seeds(rows: Sequence[Row], settings: Sequence[str]) -> list[Row]:
    """Returns a row for each setting. The row has the number of seeds, then two columns for each
    result, such as ``accuracy`` and ``accuracy_std``: the mean and the sample standard deviation.
    Runs without this result are left out.

    rows: those of finished runs (``completion.only_finished``).
    """
    groups: dict[str, list[Row]] = {}
    alike = (*settings, STOPPED_AT, MEASURED_ON)
    for row in rows:
        key = json.dumps([row.get(name) for name in alike], sort_keys=True)
        groups.setdefault(key, []).append(row)
    others = (*_NAMES, *alike, "reached")
    numbers = [name for name in columns(rows) if name not in others]
    table = []
    for group in groups.values():
        means: Row = {name: group[0].get(name) for name in settings}
        means["seeds"] = len(group)
        if FOLD in group[0]:
            means["seeds"] = len({row["seed"] for row in group})
            means[FOLDS] = len({row.get(FOLD) for row in group})
        for name in numbers:
            values = [row[name] for row in group if isinstance(row.get(name), int | float)]
            means[name] = statistics.fmean(values) if values else None
            means[f"{name}_std"] = statistics.stdev(values) if len(values) > 1 else None
        if "reached" in group[0]:
            reached = [row["reached"] for row in group]
            means["reached"] = None if None in reached else sum(reached)
        means |= {name: group[0][name] for name in (STOPPED_AT, MEASURED_ON) if name in group[0]}
        table.append(means)
    return table


def warn_of_unlike(rows: Sequence[Row]) -> None:
    """Warn if some settings lack seeds or folds."""
    names = settings_in(rows)
    means = over_seeds(rows, names)
    if len({row.get(FOLDS) for row in means}) > 1:
        warn(_log, "The settings have different numbers of folds")
    if len({row["seeds"] for row in means}) > 1:
        labels = (row.get(NAME) or label_of({name: row[name] for name in names}) for row in means)
        counts = (f"{label}: {row['seeds']}" for label, row in zip(labels, means, strict=True))
        warn(_log, "The settings have different numbers of seeds (%s)", "; ".join(counts))


def warn_of_small_versions(runs: Sequence[RunResults]) -> None:
    """Warn of runs whose versions were far below the quorum that a table names."""
    if small := [run for run in runs if run.small_versions]:
        others = ", ".join(run.folder.name for run in small[1:])
        also = f" These runs were also far below their quorum: {others}" if others else ""
        warn(_log, "%s: %s%s", small[0].folder.name, small[0].small_versions, also)


def warn_of_measures(runs: Sequence[RunResults], target: float | None) -> None:
    """Warn of what limits the comparison of these runs."""
    for doubt in comparison_caveats({run.folder: run.result for run in runs}, target is not None):
        warn(_log, "%s", doubt)


def with_names(rows: Sequence[Row], names: Sequence[str]) -> list[Row]:
    """Returns the rows with the names of their settings, in the order in which settings appear.

    Raises: UserError if there are more or fewer settings than names.
    """
    settings = [name for name in settings_in(rows) if name != NAME]
    labels = [label_of({name: row.get(name) for name in settings}) for row in rows]
    check_names(names, [*dict.fromkeys(labels)])
    named = dict(zip(dict.fromkeys(labels), names, strict=True))
    return [
        {"run": row["run"], NAME: named[label]}
        | {column: value for column, value in row.items() if column not in ("run", NAME)}
        for row, label in zip(rows, labels, strict=True)
    ]


def settings_in(rows: Sequence[Row]) -> list[str]:
    """Returns the names of the columns with settings. They are between the run's name and the seed.
    In a table with one row for each setting, they are to the left of ``seeds``.
    """
    settings: list[str] = []
    for names in map(list, rows):
        if "seed" in names:
            settings += names[1 : names.index("seed")]
        elif "seeds" in names:
            settings += names[: names.index("seeds")]
    return list(dict.fromkeys(settings))


def deciding_columns(rows: Sequence[Row], experiments: Iterable[Experiment]) -> list[str]:
    """Returns the columns of the metrics that ``experiment.best_by`` names."""
    deciding = []
    for best_by in dict.fromkeys(one.experiment.best_by for one in experiments):
        names = Criterion.of(best_by).names if best_by else ()
        counts = {name: sum(row.get(name) is not None for row in rows) for name in names}
        if any(counts.values()):  # the AUC of all sites may lack in a small fold
            deciding.append(max(counts, key=counts.__getitem__))
    return deciding


def write_rows(
    rows: Sequence[Row],
    kind: str,
    path: Path | None,
    *,
    wanted: Sequence[str] = (),
    target: float | None = None,
    caption: str = "",
    deciding: Sequence[str] = (),
) -> str | None:
    """Write the rows to a file. Without a path, return the rows as text.

    wanted: the columns to show in addition to the settings. Default: all columns; in LaTeX
        and Markdown, only the ``deciding`` ones, the accuracy and the time.
    target, caption: for LaTeX and Markdown.
    """
    if kind in PAPER_FORMATS or wanted:
        settings = settings_in(rows)
        names = paper_tables.choose_columns(rows, wanted, settings, deciding)
        if kind in PAPER_FORMATS:
            table = paper_tables.table(rows, names, settings, target, caption)
            return export_tables([table], kind, path)
        with_spreads = [column for name in names for column in (name, f"{name}_std")]
        rows = [{name: row[name] for name in with_spreads if name in row} for row in rows]
    return export_rows(rows, kind, path)


def caption_of(
    rows: Sequence[Row], run: Run, over_seeds: bool = True, parent: Path = Path()
) -> str:
    """Returns a caption: the seeds, the settings that all runs share, what ended the runs, and
    what a tuning has chosen.

    run: any of the runs. over_seeds: whether the table has means over the seeds.
    parent: as in ``with_baselines``.
    """
    experiment = run.experiment
    is_virtual = run.clock == "virtual"
    differ = {name.rpartition(".")[2] for name in settings_in(rows)}
    seeds = sorted({row["seed"] for row in rows})
    said = seeds_text(seeds)
    facts = {
        "name": experiment.task.name,
        "clients": f"{experiment.everybody:,} clients",
        "partition": describe(experiment.partition),
        **({} if "preset" in differ else _troubles(experiment)),
    }
    until = experiment.experiment
    if any(row["versions"] >= until.versions for row in rows):
        facts["versions"] = f"{until.versions:,} versions"
    if until.max_minutes and any(row["time_s"] >= until.max_minutes * 60 for row in rows):
        unit = "min of virtual time" if is_virtual else "min"
        facts["max_minutes"] = f"{until.max_minutes:g} {unit}"
    if until.target_accuracy:
        facts["target_accuracy"] = f"stopped at {until.target_accuracy * 100:.4g} % accuracy"
    if until.best_by and until.target_value is not None and "best_by" not in differ:
        metric = Criterion.of(until.best_by).name
        facts["target_value"] = f"stopped at {metric} {until.target_value:g}"
    if experiment.residents:
        simulated = f"{experiment.task.clients:,} clients, " if experiment.task.clients else ""
        facts["clients"] = simulated + _who_trained([parent / row["run"] for row in rows])
    if differ & {"kind", "alpha"} or not experiment.task.clients:
        del facts["partition"]
    shared = ", ".join(text for key, text in facts.items() if key not in differ)
    what = f"seed {said}" if len(seeds) == 1 else f"{len(seeds)} seeds ({said})"
    if len({len(own) for own in _seeds_by_setting(rows)} | {len(seeds)}) > 1:
        what = f"up to {what}"
    folds = {row[FOLD] for row in rows if FOLD in row}
    if folds:
        total = "" if len(folds) == experiment.task.folds else f" of {experiment.task.folds}"
        what = f"{len(folds)}{total} folds with {what}"
    is_mean = over_seeds and max(len(seeds), len(folds)) > 1
    text = f"{'Mean and standard deviation over' if is_mean else 'Results of'} {what} for {shared}."
    marked = with_baselines(rows, parent) if MEASURED_ON in rows[0] else []
    if meaning := meaning_of(row[MEASURED_ON] for row in marked):
        text += f" {meaning}"
    if any("reached" in row for row in rows):
        text += " A target accuracy counts as reached at the first evaluation that shows it."
        if is_mean and not all(row["reached"] for row in rows):
            text += " The costs of the target accuracy are means over the runs that reached it."
    if is_virtual and "virtual" not in text:
        text += " Times are virtual."
    return f"{text} {tuning_caption(parent / row['run'] for row in rows)}".rstrip()


def _seeds_by_setting(rows: Sequence[Row]) -> Iterable[set[int]]:
    names = settings_in(rows)
    seeds: dict[str, set[int]] = {}
    for row in rows:
        seeds.setdefault(json.dumps([row.get(name) for name in names]), set()).add(row["seed"])
    return seeds.values()


def _who_trained(folders: Sequence[Path]) -> str:
    counts = set()
    listed = set()
    for folder in folders:
        with open_ledger(folder) as ledger:
            counts.add(sum(site.counted > 0 for site in sites(ledger)))
            listed |= {*ledger.experiment.residents, *ledger.experiment.validators}
    span = " to ".join(map(str, sorted({min(counts), max(counts)})))
    return f"trained by {span} of {len(listed)} sites"


def _troubles(experiment: Experiment) -> dict[str, str]:
    """Returns a text for each key that makes the simulated devices unreliable."""
    devices = (experiment.devices or DevicesTable()).with_preset
    texts = {}
    if devices.delay_s:
        texts["delay_s"] = f"delays of about {devices.delay_s:g} s"
    if devices.client_delays_s:
        means = [mean for mean, _ in devices.client_delays_s[: experiment.task.clients or None]]
        span = " to ".join(f"{one:g}" for one in sorted({min(means), max(means)}))
        texts["client_delays_s"] = f"delays of about {span} s"
    if devices.availability not in (None, "always"):
        texts["availability"] = "clients that are sometimes absent"
    if devices.dropout:
        texts["dropout"] = f"{devices.dropout * 100:.3g} % of the trainings lost"
    if devices.stragglers:
        texts["stragglers"] = f"{devices.stragglers * 100:.3g} % of the trainings cut short"
    if devices.byzantine:
        texts["byzantine"] = f"{devices.byzantine * 100:.3g} % of the clients hostile"
    return texts


def _read(folder: Path, target: float | None, by_client: bool) -> RunResults:
    with open_ledger(folder) as ledger:
        meta = ledger.meta
        if "experiment" not in meta or ledger.latest_version() < 0:
            raise UserError(f"{folder} has no results yet: the run has not made its first model")
        summary = summarise(ledger)
        measured = result_of(ledger, by_client)
        spent = {} if target is None else _at(ledger, measured, target)
        experiment = without_site_scales(ledger.experiment)
        last = history(ledger, summary["result_version"] - 1)[0]
    fold = {FOLD: experiment.task.fold or 0} if experiment.task.folds else {}
    result: Row = {"seed": experiment.experiment.seed, **fold, "status": summary["status"]}
    of_clients = {name: v for name, v in measured.final.items() if name.startswith(CLIENT)}
    result |= _beside_own_columns({n: v for n, v in measured.final.items() if n not in of_clients})
    result |= of_clients
    result |= {name: summary[name] for name in _COUNTS}
    result["rejected"] = sum(summary["updates_rejected"].values())
    result["time_s"] = summary["wall_s"]
    result |= {n: value for n, value in last.items() if n.startswith(TRAIN) and n not in result}
    if summary["privacy"]:  # a task's own metric keeps its name
        result[EPSILON if EPSILON not in result else f"privacy_{EPSILON}"] = summary["epsilon"]
    small = small_versions_in(summary)
    return RunResults(folder, experiment, result | spent, measured.at_its_ends(), small)


def _of_baselines(folder: Path) -> Baselines | None:
    if not (folder / BASELINES).exists():  # a large sweep need not open its ledgers again
        return None
    with open_ledger(folder) as ledger:
        return baselines_of(ledger)


def _baseline_rows(baselines: Baselines, by_client: bool) -> dict[str, Row]:
    """Returns the results of each kind of baseline, by the measure of its run if it has that."""
    results = {kind: _beside_own_columns(one) for kind, one in baselines.metrics().items()}
    if not by_client:
        return results
    results = {kind: one | {MEASURED_ON: OF_GLOBAL} for kind, one in results.items()}
    for kind, means in baselines.means_by_client().items():
        results[kind] = {**means, MEASURED_ON: OF_OWN if kind == ALONE else OF_GLOBAL_BY_CLIENT}
    return results


def _beside_own_columns(metrics: Row) -> Row:
    """Returns the metrics. A name that a table needs for something else gets the prefix
    ``metric_``, as in a run's history.
    """
    taken = {*_NAMES, *_COUNTS, *_OTHERS}
    taken |= {f"{name}_std" for name in (*taken, *metrics)}
    renamed = {}
    for name, value in metrics.items():
        column = name
        while column in taken or (column != name and column in metrics):
            column = f"metric_{column}"
        renamed[column] = value
    return renamed


def _at(ledger: LedgerReader, result: ScopedResult, target: float) -> Row:
    version = result.reached(target)
    if version is None:
        nothing = dict.fromkeys(("target_updates", "target_time_s", "target_bytes"))
        return {"reached": False if result.shows_targets else None, **nothing}
    until_then = totals.counted_by_version(ledger)[: version + 1]
    _, made_s, updates, sizes = zip(*until_then, strict=True)
    spent = {"target_updates": sum(updates), "target_time_s": made_s[-1]}
    return {"reached": True, **spent, "target_bytes": sum(sizes)}


def _has_version(folder: Path) -> bool:
    try:
        with open_ledger(folder) as ledger:
            return ledger.latest_version() >= 0
    except NoRun:
        return False
    except UserError:
        return True  # it has a damaged run, which the next reader reports


def _short(name: str, names: Mapping[str, Any], taken: Collection[str]) -> str:
    """Returns a setting's key, with its table only if another key or column has the same name."""
    key = name.rpartition(".")[2]
    alone = sum(other.rpartition(".")[2] == key for other in names) == 1
    return key if alone and key not in (*taken, *_NAMES, *_OTHERS, "name", "kind") else name
