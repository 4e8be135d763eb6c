"""What a study's table contains for people and for programs, and its caption."""

from collections.abc import Iterable, Iterator

from fluffle.organiser.study_table.confidence_intervals import Estimate
from fluffle.organiser.study_table.rows import POOLED_AUC, WEIGHTED_MEAN, Line, StudyResult
from fluffle.organiser.study_table.secondary_metrics import Secondary
from fluffle.site.measurements.shared_ratios import SMALL_COUNT
from fluffle.tabular.rows import Row
from fluffle.tabular.table import PrintedColumn, PrintedTable

#: The heads and the caption of each further table, by its label.
_SECONDARY = {
    "calibration": (
        ("slope", "observed / expected", "Brier score"),
        "Calibration, with 95 % intervals. The slope and observed / expected are ideally 1.",
    ),
    "threshold": (
        ("sensitivity", "specificity"),
        "A risk of {threshold} or more counts as positive, as declared. Intervals are 95 %.",
    ),
    "lesions": (
        ("missed lesions", "false findings"),
        (
            "Missed: scans with a lesion, of which the model marks no part. False findings: scans "
            "without one, in which it marks anything. Intervals are 95 %."
        ),
    ),
}
_NO_RESULT = Secondary(None, "the site has sent no result")


def metric_name(metric: str) -> str:
    """Returns a metric's name as papers write it."""
    return (
        metric.upper()
        if metric in ("auc", "f1", "mae", "mse", "rmse")
        else metric.replace("_", " ")
    )


def value_text(line: Line, metric: str) -> str:
    """Returns a line's result with its interval."""
    if line.estimate is None:
        return "not shared" if line.examples is None else "–"
    value = line.estimate.value
    form = ".3f" if 0.01 <= abs(value) <= 1 else ",.0f" if 100 <= abs(value) < 1e9 else "#.3g"
    return _estimate_text(line.estimate, metric, form)


def _estimate_text(estimate: Estimate, metric: str, form: str) -> str:
    value = estimate.value
    if (interval := estimate.interval(metric)) is None:
        return f"{value:{form}}"
    return f"{value:{form}} ({interval[0]:{form}} to {interval[1]:{form}})"


def tables_of(result: StudyResult) -> list[PrintedTable]:
    """Returns all tables for people."""
    return [table_of(result), *(_secondary_table(result, label) for label in result.secondary)]


def _secondary_table(result: StudyResult, label: str) -> PrintedTable:
    heads, about = _SECONDARY[label]
    lines = [line for line in result.lines if line.kind != "fold"]
    rows = []
    reasons: dict[str, dict[str, None]] = {}
    for line in lines:
        rows.append([line.label])
        figures = {name: line.secondary.get(name, _NO_RESULT) for name in result.secondary[label]}
        for name, one in figures.items():
            form = ".3f" if name == "brier" else ".2f"
            text = _estimate_text(one.estimate, name, form) if one.estimate else "–"
            if label == "lesions" and one.counts:
                text = f"{round(one.counts[0], 1):g} of {one.counts[1]:g}: {text}"
            rows[-1].append(f"{text} †" if one.from_bins else text)
            if one.why:
                what = "no exact sums" if one.estimate else "no result"
                is_of_fold = _has_folds(result, line) and one.why.startswith(SMALL_COUNT)
                why = f"in a fold {one.why}" if is_of_fold else one.why
                reasons.setdefault(f"{what}, because {why}", {})[line.name] = None
    caption = [about.format(threshold=result.choice.experiment.task.threshold)]
    if len(result.choice.versions) > 1:
        caption.append("The folds that a site has answered are pooled.")
        if any(line.is_external for line in lines):
            has_final = result.choice.experiment.task.final_model
            what = "those of the final model" if has_final else "means over the models"
            caption.append(f"External results are {what}.")
    if any(cell.endswith("†") for _, *cells in rows for cell in cells):
        caption.append("† Estimated from bins of scores.")
    caption += [f"For {_listed(map(_quoted, names))}: {why}." for why, names in reasons.items()]
    table = PrintedTable.from_rows(["site", *heads], rows)
    return PrintedTable(table.columns, " ".join(caption), label=label + result.choice.suffix)


def table_of(result: StudyResult) -> PrintedTable:
    """Returns the table of the main metric."""
    lines = result.printed_lines
    counts = {"patients": [line.patients for line in lines]} if result.has_groups else {}
    if not result.has_groups or any(line.examples != line.patients for line in lines):
        counts["examples"] = [line.examples for line in lines]
    counts["outcomes"] = [line.outcomes for line in lines]
    head = f"{metric_name(result.metric)} (95 % interval)"
    columns = [
        PrintedColumn("site", [line.name for line in lines]),
        PrintedColumn("trained", [line.trained for line in lines]),
        *(
            PrintedColumn(
                name, ["–" if one is None else f"{one:,}" for one in values], is_number=True
            )
            for name, values in counts.items()
            if any(one is not None for one in values)
        ),
        PrintedColumn(head, [value_text(line, result.metric) for line in lines]),
    ]
    return PrintedTable(columns, caption_of(result), label=f"sites{result.choice.suffix}")


def rows_of(result: StudyResult) -> Iterator[Row]:
    """Yields the table for programs, with all digits."""
    final = result.choice.final
    chose = any(version.is_chosen_on_test for version in result.choice.versions)
    for line in result.lines:
        estimate = line.estimate
        low, high = (estimate and estimate.interval(result.metric)) or (None, None)
        yield {
            "site": line.name,
            "kind": line.kind,
            "trained": line.trained or None,
            "external": line.is_external,
            "chose_model": chose and estimate is not None and not line.is_external,
            "patients": line.patients if result.has_groups else None,
            "examples": line.examples,
            "outcomes": line.outcomes,
            "metric": result.metric,
            "value": estimate and estimate.value,
            "low": low,
            "high": high,
            "notes": "; ".join(line.notes),
            "validators": ", ".join(result.choice.experiment.validators),
            **result.choice.settings,
            **_further_columns(result, line),
            **({"final_model": final.folder.name} if final else {}),
            **(result.privacy._asdict() if result.privacy else {}),
        }


def _further_columns(result: StudyResult, line: Line) -> Row:
    def with_limits(key: str, estimate: Estimate | None, metric: str) -> Row:
        low, high = (estimate and estimate.interval(metric)) or (None, None)
        return {key: estimate and estimate.value, f"{key}_low": low, f"{key}_high": high}

    row: Row = {}
    if result.metric == "auc":
        within = line.within
        row |= with_limits("within_sites", within.estimate if within else None, "auc")
        row["within_sites_i2"] = within.heterogeneity if within else None
        row["within_sites_notes"] = "; ".join(within.notes) if within else ""
    if "threshold" in result.secondary:
        row["risk_threshold"] = result.choice.experiment.task.threshold
    for label, names in result.secondary.items():
        for name in names:
            one = line.secondary.get(name, Secondary(None))
            row |= with_limits(name, one.estimate, name)
            if label == "lesions":
                row[f"{name}_count"], row[f"{name}_of"] = one.counts or (None, None)
            else:
                row[f"{name}_from_bins"] = one.from_bins
            row[f"{name}_notes"] = one.why
    return row


def caption_of(result: StudyResult) -> str:
    """Returns who has trained, who has chosen, what was measured, and why something is missing."""
    by_note: dict[str, list[str]] = {}
    for line in result.printed_lines:
        if line.notes:
            by_note.setdefault(_explained_notes(result, line), []).append(line.name)
    notes = [f"For {_listed(map(_quoted, names))}: {note}." for note, names in by_note.items()]
    if (result.choice.experiment.task.folds or 0) > 2 and result.may_have_small_folds:
        notes.append("If a site's folds have too few patients or outcomes, lower task.folds.")
    parts = _design, _selection, _final_model, _full_model, _method, _not_computed, _privacy
    return " ".join([*(sentence for part in parts for sentence in part(result)), *notes])


def _has_results(result: StudyResult) -> bool:
    return any(line.estimate or line.examples or line.secondary for line in result.lines)


def _has_folds(result: StudyResult, line: Line) -> bool:
    return len(result.choice.versions) > 1 and not line.is_external


def _explained_notes(result: StudyResult, line: Line) -> str:
    name = metric_name(result.metric)
    longer = {
        WEIGHTED_MEAN: f"the mean of the sites' own values, weighted by their examples, and not "
        f"the {name} of their pooled patients"
    }
    if _has_folds(result, line):
        longer[POOLED_AUC] = (
            "the mean of the folds' AUCs, each estimated from the binned scores of these sites"
        )
    return "; ".join(longer.get(note, note) for note in line.notes)


def _design(result: StudyResult) -> Iterator[str]:
    experiment = result.choice.experiment
    sites = [line for line in result.lines if line.kind == "site"]
    trained = sum(line.trained != "no" for line in sites)
    kind = "sites" if experiment.residents else "simulated sites"
    yield (
        f"Study {experiment.experiment.name}, seed {experiment.experiment.seed}: {trained} of "
        f"{len(sites)} {kind} trained."
    )
    count = len(result.choice.versions)
    folds = experiment.task.folds
    if count > 1:
        some = f"the {folds}" if count == folds else f"only {count} of the {folds}"
        yield f"Their results are means over {some} folds of a cross-validation."
    elif _has_results(result):
        fold = f" in fold {experiment.task.fold or 0} of {folds}" if folds else ""
        yield f"Their counts and results are those of the held-out patients{fold}."


def _selection(result: StudyResult) -> Iterator[str]:
    choice = result.choice
    versions = _listed([str(one.version) for one in choice.versions])
    what = (
        f"each fold's version ({versions})" if len(choice.versions) > 1 else f"version {versions}"
    )
    settings = ", ".join(
        f"{key.rpartition('.')[2].replace('_', ' ')} {text}"
        for key, text in choice.settings.items()
    )
    if choice.among > 1:
        seeds = f" over {choice.seeds} seeds" if choice.seeds > 1 else ""
        what += f" and the best of {choice.among} settings{seeds} ({settings})"
    elif settings:
        yield f"Only the runs with {settings} are complete."
    by = metric_name(choice.criterion)
    if all(one.score is None for one in choice.versions):
        yield f"No version was compared with another, so {what} is the last one."
    elif any(one.is_chosen_on_test for one in choice.versions):
        yield f"The {by} of the same patients chose {what}, so these results are optimistic."
    else:
        yield f"The {by} of other examples chose {what}."
    count = len(choice.versions)
    if (last := sum(one.is_last and one.score is not None for one in choice.versions)) > count / 2:
        folds = f" in {last} of {count} folds" if count > 1 else ""
        yield (
            f"The last version was the best{folds}, so the training may not have converged: raise "
            "experiment.versions or the learning rate."
        )
    if not choice.is_fair:
        yield "Not all settings were measured by the same sites."


def _final_model(result: StudyResult) -> Iterator[str]:
    choice = result.choice
    if final := choice.final:
        yield (
            f"The final model was trained on all patients of {_listed(sorted(final.trainers))} up "
            f"to version {final.version}, the median of the folds, and is in "
            f"{_quoted(str(final.folder))}."
        )
    elif choice.lacks_final:
        yield "These runs have no final model yet. Let fluffle sweep end, and name its folder."
    elif choice.experiment.task.folds:
        yield "For one model of all patients, repeat the study with task.final_model = true."
    lines = [one for one in result.lines if one.is_external and one.kind == "site" and one.estimate]
    if lines:
        count = len(choice.versions)
        mean = f"; their result is the mean over the {count} models" if count > 1 else ""
        model = "; their result is that of the final model" if final else mean
        names = _listed([line.name for line in lines])
        yield f"The patients of {names} had no part in training or choosing{model}."


def _full_model(result: StudyResult) -> Iterator[str]:
    task = result.choice.experiment.task
    version = "" if result.choice.final else " --version N"
    yield (
        f"The task {_quoted(task.name)} defines the model, and “fluffle export FOLDER{version} "
        "--format npz --out model.npz” writes its weights."
    )
    # Without results, the task may be a regression that leaves such rows out.
    if _has_results(result) and any(column.may_be_empty for column in task.columns or ()):
        yield (
            "With StudyTable.read(), an empty cell gets the mean by which its column is scaled, or "
            "no category, and a further input marks it."
        )


def _not_computed(result: StudyResult) -> Iterator[str]:
    if not result.secondary and not result.lacks_log_odds:
        yield "Calibration is not computed, because it needs scores for an outcome of two classes."
    yield "Subgroups, such as by sex or age, have no results, because sites share none."
    yield "No model was updated or recalibrated after its evaluation."


def _method(result: StudyResult) -> Iterator[str]:
    if any(line.estimate and line.estimate.error for line in result.lines):
        unit = "are by patient" if result.has_groups else "take each example for another patient"
        yield f"Intervals {unit}, and hold for the models as they are."
    if any(line.outcomes is not None and line.examples != line.patients for line in result.lines):
        yield "Outcomes count examples."
    if any(POOLED_AUC in line.notes for line in result.lines):
        yield (
            "“Together” also compares patients of different sites, so it rewards a model that "
            "only tells sites apart."
        )
    for line in result.printed_lines:
        if line.heterogeneity is not None:
            yield (
                f"“{line.name.capitalize()}” is the random-effects mean of their own AUCs "
                f"(heterogeneity I² = {100 * line.heterogeneity:.0f} %)."
            )
    if result.lacks_log_odds:
        yield "Calibration and sensitivity need log-odds, but all scores are between 0 and 1."
    elif result.choice.experiment.task.threshold and "threshold" not in result.secondary:
        yield "No site has scores of one outcome with two classes, which task.threshold needs."


def _privacy(result: StudyResult) -> Iterator[str]:
    if (privacy := result.privacy) is None:
        return
    yield (
        f"One run has epsilon {privacy.epsilon:g} for each {privacy.privacy_unit}, with delta "
        f"{privacy.delta:g}."
    )
    count = len(result.choice.all_runs)
    if count > 1 and (total := privacy.epsilon_of_all_runs) is not None:
        yield f"All {count} runs together, chosen or not, have epsilon {total:g}."
    elif count > 1:
        yield f"All {count} runs together reveal more."
    yield "Epsilon does not cover the figures in these tables, or the choices made with them."


def _quoted(name: str) -> str:
    return f"“{name}”"


def _listed(names: Iterable[str]) -> str:
    *first, last = names
    return f"{', '.join(first)} and {last}" if first else last
