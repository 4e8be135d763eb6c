"""What the tables of a report contain for each series of runs.

For several seeds, a cell contains the mean and the standard deviation of the sample.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np

from fluffle.aggregator.ledger.facts.totals import Traffic
from fluffle.base.durations import seconds_unit
from fluffle.base.sizes import bytes_unit
from fluffle.report.costs import (
    Costs,
    common_currency,
    cost_at_version,
    cost_of,
    target_of,
    total_hours,
    version_at_target,
)
from fluffle.report.curves import ACCURACIES, label_among, marked_labels, metric_label
from fluffle.report.run_data import RunData
from fluffle.report.series import (
    Series,
    are_groups,
    differing_settings,
    finished_series,
    repeats_of,
    series_of,
)
from fluffle.report.significance_tests import last_measured, main_metric, paired_difference
from fluffle.report.style import digits
from fluffle.results.baselines import ALONE, POOLED
from fluffle.results.result_scope import are_comparable
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.client_spread import GLOBAL, OF_GLOBAL, OF_OWN
from fluffle.schemas.metrics.criterion import metric_text
from fluffle.tabular.table import PrintedCell, PrintedColumn, PrintedTable

#: With more series than this, tables have a row for each series instead of a column.
MAX_SERIES_COLUMNS = 5

Value = Callable[[RunData], float | None]
#: Formats a mean and a standard deviation, which is None for a single value.
Form = Callable[[float, float | None], str]


def series_table(
    labels: Sequence[str], rows: Mapping[str, Sequence[PrintedCell | str]]
) -> PrintedTable | None:
    """Returns a table of rows that have a cell for each series; None if there are no rows."""
    if not rows:
        return None
    if len(labels) > MAX_SERIES_COLUMNS:
        columns = [PrintedColumn(name, cells) for name, cells in rows.items()]
        return PrintedTable([PrintedColumn("", labels), *columns])
    return PrintedTable.from_rows(["", *labels], ([name, *cells] for name, cells in rows.items()))


def facts(runs: list[RunData]) -> dict[str, list[str]]:
    """Returns the runs' settings and results as rows: a name, then a cell for each series."""
    series = series_of(runs)
    is_marked = any(run.measured_on != OF_GLOBAL for run in runs)
    rows: dict[str, Callable[[Series], str]] = {
        "strategy": _strategy,
        "task": _same(
            lambda run: f"{run.experiment.task.name}, {run.experiment.everybody:,} clients"
        ),
        **({"seeds": _seeds} if are_groups(series) else {}),
        "folds": _folds,
        "status": _statuses,
        **({"measured on": _same(lambda run: run.measured_on)} if is_marked else {}),
        "figures at the end": _result_versions,
        "test accuracy at the end": _last("accuracy", _percents),
        _best_of(runs): _mean(_best, _percents),
        **_chosen(runs),
        **_others(runs),
        **_of_baselines(runs),
        "global model on all test examples": _last(f"{GLOBAL}accuracy", _percents),
        "accuracy of the worst client": _last("client_accuracy_worst", _percents),
        "spread of clients' accuracy": _last("client_accuracy_std", _points),
        "own models, mean accuracy": _personal("accuracy_mean", _percents),
        "own models, worst accuracy": _personal("accuracy_worst", _percents),
        "own models, spread of accuracy": _personal("accuracy_std", _points),
        "versions": _mean(lambda run: len(run.versions.made_s) - 1, _counts),
        "updates counted": _mean(lambda run: float(run.versions.updates[-1]), _counts),
        "time": _times,
        "sent": _mean(lambda run: _sent(run.traffic), _sizes),
        "sent but not counted": _in_vain,
        "dropouts": _mean(lambda run: run.dropouts, _counts),
        "rejected": _mean(lambda run: sum(run.rejected.values()), _counts),
        "failures": _mean(lambda run: sum(run.failures.values()), _counts),
        "privacy": _same(_privacy),
        "privacy caveats": _same(_caveats),
        "worker-hours": _mean(total_hours, _digits),
        "cost": _costs,
    }
    table = {name: [cell(one) for one in series] for name, cell in rows.items()}
    return {name: cells for name, cells in table.items() if set(cells) != {"–"}}


def settings(runs: list[RunData]) -> dict[str, list[str]]:
    """Returns the settings and the seeds that differ between the series; nothing for one run."""
    if len(runs) < 2:
        return {}
    series = series_of(runs)
    rows = differing_settings([one.first for one in series])
    rows.pop("experiment.seed", None)
    if len({tuple(one.seeds) for one in series}) > 1:
        rows["seed"] = [_seeds(one) for one in series]
    return rows


def to_target(runs: list[RunData]) -> dict[str, list[PrintedCell]]:
    """Returns rows with the costs of each series until the target, and their ratios to those of
    the first series. Without a target, there are no rows.
    """
    target = target_of(runs)
    if target is None:
        return {}
    series = series_of(runs)
    costs = [[_at_target(run, target) for run in one.runs] for one in series]
    has_cost = any(s is not None and s.cost is not None for group in costs for s in group)
    currency = common_currency(runs)
    measures: list[tuple[str, Callable[[Costs], float | None], Form]] = [
        ("updates", lambda s: s.updates, _counts),
        ("time", lambda s: s.time_s, _durations),
        ("sent", lambda s: s.bytes, _sizes),
        ("worker-hours", lambda s: s.worker_hours, _digits),
    ]
    if has_cost:
        measures.append(("cost", lambda s: s.cost, _digits))
    rows = {}
    for name, value, form in measures:
        # Times of different clocks, and prices in different currencies, cannot be compared.
        alike = len({run.virtual for run in runs}) == 1 or name in ("updates", "sent")
        alike = alike and (name != "cost" or currency is not None)
        first = None
        cells = []
        for index, (one, group) in enumerate(zip(series, costs, strict=True)):
            got = [s for s in group if s is not None]
            if not got:
                cells.append(PrintedCell(_never(one)))
                continue
            found = [v for s in got if (v := value(s)) is not None]
            text = _spread(found, form)
            if name == "cost" and found and (table := one.first.experiment.cost):
                text = f"{text} {table.currency}"
            if len(got) < len(group):
                text = f"{text} (reached by {len(got)} of {len(group)} runs)"
            mean = float(np.mean(found)) if found else None
            is_like_first = _are_alike(series[0], one)
            ratio = (
                f"{digits(mean / first, 2)} ×"
                if first and mean is not None and is_like_first
                else ""
            )
            if index == 0 and alike:
                first = mean
            cells.append(PrintedCell(text, remark=ratio))
        rows[name] = cells
    return rows


def comparison(runs: list[RunData]) -> PrintedTable | None:
    """Compare each finished series with the first one, over the seeds that both have.

    Returns one row for each later series: its label, its difference from the first series with a
    95 % confidence interval, p, and the number of common seeds. Returns None if no series has two
    seeds, or if SciPy is not installed.
    """
    series = finished_series(runs)
    metric = main_metric([run for one in series for run in one.runs])
    # Folds share most of their training examples, so a t-test over them would claim too much.
    if not are_groups(series) or len(series) < 2 or repeats_of(series) != "seeds":
        return None
    by, unit = (100, " points") if metric == "accuracy" else (1, "")
    rows = []
    for other, label in zip(series[1:], marked_labels(series)[1:], strict=True):
        if not _are_alike(series[0], other):
            rows.append((label, "not comparable", "–", "–"))
            continue
        try:
            found = paired_difference(series[0], other, metric)
        except ModuleNotFoundError:
            return None
        if found is None:
            rows.append((label, "–", "–", "fewer than two common seeds"))
            continue
        value, half, p, seeds = found
        value = value * by
        half = half * by
        difference = f"{value:+.3g}{unit} [{value - half:+.3g}, {value + half:+.3g}]"
        rows.append((label, difference, "below 0.001" if p < 0.001 else f"{p:.2g}", str(seeds)))
    heads = ["", f"difference in {metric} at the end [95 %]", "p", "seeds"]
    return PrintedTable.from_rows(heads, rows)


def _are_alike(first: Series, other: Series) -> bool:
    ends = first.first.completion, other.first.completion
    if not all(one.is_finished for one in ends) or ends[0].stopped_at != ends[1].stopped_at:
        return False
    are_complete = all(run.result.complete_from is not None for run in first.runs + other.runs)
    return are_complete and are_comparable((first.first.measured_on, other.first.measured_on))


# ---- cells


def _same(text: Callable[[RunData], str]) -> Callable[[Series], str]:
    return lambda series: text(series.first)


def _mean(value: Value, form: Form) -> Callable[[Series], str]:
    return lambda series: _spread([v for r in series.runs if (v := value(r)) is not None], form)


def _result_versions(series: Series) -> str:
    """Returns on which versions the results were measured, unless these are the last ones."""
    pairs = [(run.result.version, len(run.versions.made_s) - 1) for run in series.runs]
    if all(version in (None, last) for version, last in pairs):
        return "–"
    return "of version " + ", ".join(str(version) for version, _ in pairs if version is not None)


def _last(metric: str, form: Form) -> Callable[[Series], str]:
    """Returns a function that makes a cell with the last value of a metric."""

    def cell(series: Series) -> str:
        if any(run.diverged_at is not None for run in series.runs):
            return "; ".join(dict.fromkeys(_of_diverged(run, metric, form) for run in series.runs))
        return _mean(partial(last_measured, metric=metric), form)(series)

    return cell


def _of_diverged(run: RunData, metric: str, form: Form) -> str:
    value = last_measured(run, metric)
    version = run.result.version
    if run.diverged_at is None:
        return "–" if value is None else form(value, None)
    if value is not None:
        return f"{form(value, None)} in version {version}; the run diverged"
    # An evaluation leaves out what is not finite.
    is_lost = version is not None and version >= run.diverged_at
    if is_lost and run.evaluations.count(metric):
        return f"diverged (not finite in version {version})"
    return "diverged" if metric == "loss" else "–"


def _spread(values: Sequence[float], form: Form) -> str:
    if not values:
        return "–"
    spread = float(np.std(values, ddof=1)) if len(values) > 1 else None
    return form(float(np.mean(values)), spread)


def _others(runs: list[RunData]) -> dict[str, Callable[[Series], str]]:
    """Returns the last values of the other metrics, and the loss if a run has no accuracy or
    has diverged.
    """
    names = sorted({name for run in runs for name in run.evaluations.others})
    if not all(run.evaluations.count("accuracy") and run.diverged_at is None for run in runs):
        names = ["loss", *names]
    return {
        f"{label_among(runs, name)} at the end": _last(name, partial(_metric, name))
        for name in names
    }


def _of_baselines(runs: list[RunData]) -> dict[str, Callable[[Series], str]]:
    """Returns the test metrics of the pooled model, and the means of the clients alone."""

    def value(kind: str, name: str, run: RunData) -> float | None:
        return run.baselines.get(kind, {}).get(name)

    names = sorted({name for run in runs for one in run.baselines.values() for name in one})
    return {
        f"{metric_label(name)}, {kind}": _mean(partial(value, kind, name), partial(_metric, name))
        for name in names
        if not name.startswith(VALIDATION)
        for kind in (POOLED, ALONE)
    }


def _statuses(series: Series) -> str:
    texts = [
        f"failed: {run.detail}" if run.status == "failed" else run.status for run in series.runs
    ]
    counts = Counter(texts)
    if len(counts) == 1:
        return texts[0]
    return ", ".join(f"{count} {text}" for text, count in counts.most_common())


def _times(series: Series) -> str:
    text = _mean(lambda run: run.elapsed_s, _durations)(series)
    return f"{text}{' (virtual)' if series.first.virtual else ''}"


def _costs(series: Series) -> str:
    table = series.first.experiment.cost
    text = _mean(lambda run: cost_of(run, total_hours(run)), _digits)(series)
    return "–" if table is None else f"{text} {table.currency}"


def _folds(series: Series) -> str:
    folds = series.first.experiment.task.folds
    done = {run.experiment.task.fold for run in series.runs}
    return f"{len(done)} of {folds}" if folds else "–"


def _seeds(series: Series) -> str:
    seeds = series.seeds
    if len(seeds) == 1:
        return str(seeds[0])
    if list(seeds) == list(range(seeds[0], seeds[0] + len(seeds))):
        return f"{seeds[0]} to {seeds[-1]}"
    return ", ".join(map(str, seeds)) if len(seeds) <= 6 else f"{len(seeds)} seeds"


def _strategy(series: Series) -> str:
    experiment = series.first.experiment
    who = (
        f"cohorts of {experiment.in_flight:,}"
        if experiment.participation.mode == "cohort"
        else f"{experiment.concurrency:,} in flight"
    )
    if experiment.residents:
        sites = f"{len(experiment.residents):,} sites"
        # Sites get no turns, so they are never in flight.
        has_turns = experiment.task.clients or experiment.participation.mode == "cohort"
        who = f"{who}, {sites}" if has_turns else sites
    mu = experiment.training.proximal_mu
    name = experiment.aggregation.strategy + (f" with FedProx, mu = {mu:g}" if mu else "")
    return ", ".join(filter(None, (name, _quorum(series), who)))


def _quorum(series: Series) -> str:
    """Returns K, with the usual number of updates if that differs; "" if K plays no part."""
    usual = sorted({run.sizes.usual for run in series.runs if run.sizes})
    if not usual:
        return ""
    quorum = series.first.experiment.quorum
    if usual == [quorum]:
        return f"K = {quorum:,}"
    span = f"{usual[0]:,}" if len(usual) == 1 else f"{usual[0]:,} to {usual[-1]:,}"
    return f"K = {quorum:,} (but a version usually had {span})"


def _privacy(run: RunData) -> str:
    found = run.privacy
    if found is None or not len(run.epsilon):
        return "–"
    return f"epsilon {digits(run.epsilon[-1])}, delta {found['delta']:g} ({found['adjacency']})"


def _caveats(run: RunData) -> str:
    """Returns the reasons why the privacy guarantee may not hold."""
    return "; ".join(run.privacy["caveats"]) if run.privacy and run.privacy["caveats"] else "–"


def _never(series: Series) -> str:
    if not series.first.result.shows_targets:
        return "not measured"
    runs = len(series.runs)
    who = "not reached" if runs == 1 else f"not reached by any of {runs} runs"
    return f"{who}, best {_mean(_best, _percents)(series)}"


# ---- values


def _at_target(run: RunData, target: float) -> Costs | None:
    version = version_at_target(run, target)
    return None if version is None else cost_at_version(run, version)


def _chosen(runs: list[RunData]) -> dict[str, Callable[[Series], str]]:
    """Returns the best value of each metric that a run's ``best_by`` names."""

    def best(name: str, rises: bool, run: RunData) -> float | None:
        _, values = run.evaluations.measured(name)
        return float(values.max() if rises else values.min()) if len(values) else None

    return {
        f"best {label_among(runs, name)}": _mean(
            partial(best, name, criterion.rises), partial(_metric, name)
        )
        for run in runs
        if (criterion := run.evaluations.criterion) and (name := run.evaluations.chosen)
        if name not in ACCURACIES
    }


def _best_of(runs: list[RunData]) -> str:
    """Returns the name of the value that ``_best`` returns."""
    on_validation = [run.result.target_metric.startswith(VALIDATION) for run in runs]
    part = "test" if not any(on_validation) else "validation" if all(on_validation) else "measured"
    return f"best {part} accuracy"


def _best(run: RunData) -> float | None:
    """Returns the best accuracy, which by default selects ``best.keras``."""
    versions, values = run.evaluations.measured(run.result.target_metric)
    measured = values[versions >= (run.result.complete_from or 0)]
    return float(measured.max()) if len(measured) and run.result.shows_targets else None


def _personal(name: str, form: Form) -> Callable[[Series], str]:
    """Returns a function that makes a cell with one measure of the clients' own models,
    unless other rows show them.
    """
    return _mean(lambda run: None if run.measured_on == OF_OWN else run.personal.get(name), form)


# ---- forms


def _metric(name: str, value: float, spread: float | None) -> str:
    """Rounds as the summary and the live page do."""
    text = metric_text(name, value)
    if text.endswith("%") and spread is not None:
        return f"{text.removesuffix('%')} ± {metric_text(name, spread)}"
    return text + (f" ± {digits(spread, 2)}" if spread else "")


_percents = partial(_metric, "accuracy")


def _points(value: float, spread: float | None) -> str:
    around = "" if spread is None else f" ± {spread * 100:.1f}"
    return f"{value * 100:.1f}{around} points"


def _counts(value: float, spread: float | None) -> str:
    return f"{value:,.0f}" + (f" ± {digits(spread, 2)}" if spread else "")


def _digits(value: float, spread: float | None) -> str:
    return digits(value) + (f" ± {digits(spread, 2)}" if spread else "")


def _durations(value: float, spread: float | None) -> str:
    by, unit = seconds_unit(value)
    return f"{_digits(value / by, None if spread is None else spread / by)} {unit}"


def _sizes(value: float, spread: float | None) -> str:
    by, unit = bytes_unit(int(value))
    return f"{_digits(value / by, None if not spread else spread / by)} {unit}"


def _sent(traffic: dict[str, Traffic]) -> int:
    return sum(t.bytes_up + t.bytes_down for t in traffic.values())


def _in_vain(series: Series) -> str:
    """Returns the traffic of messages that no version counts, and their most frequent outcomes."""
    others = [{k: t for k, t in run.traffic.items() if k != "counted"} for run in series.runs]
    if not any(others):
        return "–"
    messages: Counter[str] = Counter()
    for one in others:
        messages.update({name: traffic.messages for name, traffic in one.items()})
    most = ", ".join(f"{n:,} {name.replace('_', ' ')}" for name, n in messages.most_common(3))
    all_of = "" if len(others) == 1 else f", all {repeats_of([series])} together"
    return f"{_spread([_sent(one) for one in others], _sizes)} ({most}{all_of})"
