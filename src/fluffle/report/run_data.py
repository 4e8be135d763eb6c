"""A run's data as arrays: from its ledger and, for the times of turns, from its events."""

import json
import logging
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.aggregator.ledger.client_rows import stored_names
from fluffle.aggregator.ledger.corruption_checks import read_each_run
from fluffle.aggregator.ledger.facts import totals
from fluffle.aggregator.ledger.facts.epsilon import epsilons, privacy_of
from fluffle.aggregator.ledger.facts.failed_evaluations import FailedEvaluations
from fluffle.aggregator.ledger.facts.history import training_metrics
from fluffle.aggregator.ledger.facts.link_limit import link_advice
from fluffle.aggregator.ledger.facts.machines import Machine, machines
from fluffle.aggregator.ledger.facts.personal_models import summarise_own_models
from fluffle.aggregator.ledger.facts.quality_decline import decline_of
from fluffle.aggregator.ledger.facts.sites import Site
from fluffle.aggregator.ledger.facts.version_sizes import VersionSizes, version_sizes
from fluffle.aggregator.ledger.facts.worker_totals import add_work
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.run_life import Recorded, life_in
from fluffle.aggregator.ledger.site_results import SiteResult
from fluffle.aggregator.ledger.view import newest_versions, open_ledger, read_run_facts, updates
from fluffle.monitor.decline_warning import decline_warning
from fluffle.monitor.evaluation_warnings import evaluation_warnings
from fluffle.monitor.stall_diagnosis import why_nobody_leads
from fluffle.report.setting_names import names_of
from fluffle.results.baselines import Baselines, baselines_of
from fluffle.results.code_variants import variants_of
from fluffle.results.completion import Completion, completions, unfinished_note
from fluffle.results.export import CONFUSION
from fluffle.results.result_scope import BY_CLIENT, ScopedResult, are_compared_by_client, result_of
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.client_spread import CLIENT, GLOBAL, MEASURES
from fluffle.schemas.metrics.criterion import SITE_MEAN, Criterion
from fluffle.simulation.events import EVENTS
from fluffle.tabular.rows import columns

_log = logging.getLogger(__name__)

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]
#: Failures whose reasons share this many first characters are counted together.
_REASON = 40


@dataclass(frozen=True, eq=False)
class VersionArrays:
    """The totals of a run up to each version. Each array has shape (versions + 1,)."""

    #: Seconds since the run began, virtual or real.
    made_s: Floats
    #: The updates counted in this version and all earlier ones, and the bytes in both directions
    #: until then. The bytes include updates that are not counted.
    updates: Ints
    bytes: Ints
    #: Seconds since 1970.
    made_at: Floats


@dataclass(frozen=True, eq=False)
class EvaluationArrays:
    """The evaluations of a run, ordered by version."""

    version: Ints
    #: The metrics by name. A value that was not measured is NaN.
    metrics: Mapping[str, Floats]
    #: The names of the metrics that are shown only on request, such as those of the trainings.
    on_request: frozenset[str] = frozenset()
    #: ``experiment.best_by``; None if the experiment leaves it open.
    criterion: Criterion | None = None
    target_metric: str = "accuracy"

    def of(self, name: str) -> Floats:
        """Returns the values of a metric; NaN if the task does not have it."""
        return self.metrics.get(name, np.full(len(self.version), np.nan))

    def measured(self, name: str) -> tuple[Ints, Floats]:
        """Returns the versions for which a metric was measured, and the metric's values."""
        there = np.isfinite(self.of(name))
        return self.version[there], self.of(name)[there]

    def count(self, name: str) -> int:
        """Returns how many evaluations have measured a metric."""
        return len(self.measured(name)[0])

    @property
    def others(self) -> list[str]:
        """The names of the metrics besides the accuracy, the loss and the clients' accuracies."""
        known = {"accuracy", "loss", *self.on_request}
        return sorted(n for n in self.metrics if n not in known and not n.startswith(CLIENT))

    @property
    def names(self) -> list[str]:
        """The names of the measured metrics: first that of ``best_by``, then those on validation
        examples, then the test metrics with more than one measurement, then the others.
        """
        found = [n for n in ("accuracy", "loss", *self.others) if self.count(n)]
        first = {f"{VALIDATION}accuracy", f"{VALIDATION}loss"}
        if not first.isdisjoint(found):
            found.sort(key=lambda n: 0 if n in first else 1 + (self.count(n) == 1))
        return sorted(found, key=lambda n: n != self.chosen)

    @property
    def chosen(self) -> str | None:
        """The name under which the metric of ``best_by`` was measured; None without this key."""
        if self.criterion is None:
            return None
        sources = (VALIDATION, GLOBAL + VALIDATION, "", SITE_MEAN)
        names = [source + self.criterion.name for source in sources]
        return next((name for name in names if self.count(name)), None)

    @property
    def decisive(self) -> Floats:
        """The accuracy to which a target applies."""
        return self.of(self.target_metric)


@dataclass(frozen=True, eq=False)
class UpdateArrays:
    """The aggregated updates; shape (updates,)."""

    client: NDArray[np.str_]
    worker: NDArray[np.str_]
    base_version: Ints
    staleness: Ints
    #: Virtual clock: from fetching the model to the update's arrival. Real clock: the time since
    #: the slot's last turn ended, including waiting.
    response_s: Floats
    #: The version in which the update was counted; -1 if it was not counted.
    version: Ints


@dataclass(frozen=True, eq=False)
class TurnTimes:
    """The turns of all clients; shape (turns,)."""

    client: NDArray[np.str_]
    start_s: Floats
    #: For a turn that was unfinished when the run ended, the end of the run.
    end_s: Floats
    #: "arrived", "lost", "stopped" or "open" (at the end of the run).
    outcome: NDArray[np.str_]


@dataclass(frozen=True, eq=False)
class RunData:
    """One run of a report."""

    folder: Path
    #: The run's name in legends and tables.
    label: str
    status: str
    #: The reason for the end, in a line.
    detail: str
    virtual: bool
    experiment: Experiment
    elapsed_s: float
    versions: VersionArrays
    #: The version that users get. Until it is measured, ``result`` describes another one.
    result_version: int
    result: ScopedResult
    evaluations: EvaluationArrays
    updates: UpdateArrays
    dropouts: int
    #: The traffic of all clients, by what became of their messages (``totals.traffic``).
    traffic: dict[str, totals.Traffic]
    #: The number of rejected messages, and of failed trainings, for each reason.
    rejected: Counter[str]
    failures: Counter[str]
    #: The privacy loss of any client up to each version; empty without [privacy].
    epsilon: Floats
    #: What epsilon depends on: the definition of neighbouring runs, and caveats.
    privacy: dict[str, Any] | None
    #: Shape (true classes, predicted classes); None if the result's matrix does not exist.
    confusion: Ints | None
    #: Mean, spread and other numbers of clients' own models; empty if they have none.
    personal: Mapping[str, float]
    #: None if the folder has no events. Only the virtual clock records events.
    turns: TurnTimes | None
    #: The names that the clients have in their data, by their numbers.
    client_names: Mapping[str, str] = field(default_factory=dict)
    #: The name that the user gave to the run's settings; empty if there is none.
    name: str = ""
    #: A warning if the last version is much worse than the best one.
    warning: str | None = None
    #: None if the quorum plays no part in the run.
    sizes: VersionSizes | None = None
    #: The run's sites, and the metrics that each has shared, the newest first.
    sites: Sequence[Site] = ()
    site_results: Mapping[str, Sequence[SiteResult]] = field(default_factory=dict)
    #: The machines of workers and sites, and a sentence if their transfers hold up the training.
    machines: Sequence[Machine] = ()
    slow_link: str = ""
    #: The hash of the code or the data, if other runs of the report differ in it; otherwise empty.
    variant: str = ""
    #: The metrics of each kind of baseline; empty if the run has none.
    baselines: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    completion: Completion = field(default_factory=Completion)
    #: The version at which the run has diverged; None if it has not.
    diverged_at: int | None = None
    #: What has become of the aggregator of an unfinished run, and how the run continues.
    without_leader: str = ""
    #: The number of evaluations that have failed, and texts about what was not measured.
    failed_evaluations: int = 0
    evaluation_warnings: Sequence[str] = ()

    @property
    def measured_on(self) -> str:
        """What the accuracy and the loss describe, such as the clients' own models."""
        return self.result.measured_on

    @property
    def has_earlier_result(self) -> bool:
        """Whether the run has finished with another version than its last."""
        return self.result_version < len(self.versions.made_s) - 1

    @property
    def clock(self) -> str:
        """The name of the time axis in figures: virtual or real time."""
        return "virtual time" if self.virtual else "time"


def read_compared(folders: Sequence[Path]) -> tuple[list[RunData], str]:
    """Returns the runs that a report shows, and a sentence that names the others.

    A sweep's unfinished runs are shown only if no run has finished.
    """
    found = completions(folders)
    shown = [folder for folder, one in found.items() if one.has_version] or [*folders]
    if any(one.is_finished for one in found.values()):
        shown = [one for one in shown if found[one].is_finished or not found[one].is_planned]
    kept = {*shown}
    runs = read_runs([folder for folder in folders if folder in kept])
    return runs, unfinished_note(found, (folder for folder in found if folder not in kept))


def read_runs(folders: Sequence[Path]) -> list[RunData]:
    """Read the runs in these folders, except for damaged ones (``read_each_run``)."""
    labels = dict(zip(folders, _labels(folders), strict=True))
    names = names_of(folders)
    found = completions(folders)  # first, because a run may finish while it is read
    by_client = are_compared_by_client(folders)
    runs = read_each_run(
        folders,
        lambda folder: replace(
            read_run(folder, labels[folder], by_client), name=names.get(folder, "")
        ),
    )
    variants = variants_of({run.folder: run.experiment for run in runs})
    return [
        replace(run, variant=_described(variants[run.folder]), completion=found[run.folder])
        for run in runs
    ]


def _described(variant: Mapping[str, str]) -> str:
    """Returns a text such as ``code 1a2b3c4d``."""
    return ", ".join(
        f"{key.removesuffix('_hash')} {value}" for key, value in variant.items() if value
    )


def read_run(folder: Path, label: str, by_client: bool = False) -> RunData:
    """Read the run in this folder, finished or not."""
    with open_ledger(folder) as ledger:
        now = read_run_facts(ledger)
        if now.version < 0:
            raise UserError(f"{folder} has nothing to report yet: the run has no version")
        spent = _epsilons(ledger)
        result = result_of(ledger, by_client)
        baselines = baselines_of(ledger)
        means = Baselines.means_by_client if result.measured_on in BY_CLIENT else Baselines.metrics
        work = add_work(ledger, {})
        life = life_in(folder, Recorded.of(ledger))
        return RunData(
            folder=folder,
            label=label,
            status=life.word,
            diverged_at=now.diverged_at,
            without_leader=why_nobody_leads(life),
            failed_evaluations=FailedEvaluations.of(ledger).times,
            evaluation_warnings=evaluation_warnings(ledger),
            detail=now.detail,
            virtual=now.virtual,
            experiment=now.experiment,
            elapsed_s=now.elapsed_s,
            versions=_versions(ledger),
            result_version=now.result_version,
            result=result,
            evaluations=_evaluations(ledger, result),
            updates=_updates(ledger),
            dropouts=now.dropouts,
            traffic=totals.traffic(ledger),
            rejected=Counter(now.rejected),
            failures=Counter(totals.failures_by_reason(ledger, _REASON)),
            epsilon=np.array([0.0, *(value for _, value in spent)] if spent else [], float),
            privacy=privacy_of(ledger),
            confusion=_confusion(folder / CONFUSION, now.result_version),
            personal=summarise_own_models(ledger, now.own_models) or {},
            turns=_turns(folder / EVENTS, now.elapsed_s),
            client_names=stored_names(folder),
            warning=decline_warning(decline_of(ledger), folder),
            sizes=version_sizes(ledger),
            sites=now.sites,
            machines=machines(ledger, work),
            slow_link=link_advice(ledger, work),
            baselines=means(baselines) if baselines else {},
            site_results={s.name: ledger.site_results(s.name, now.version) for s in now.sites},
        )


def _epsilons(ledger: LedgerReader) -> list[tuple[int, float]]:
    try:
        return epsilons(ledger)
    except UserError as error:  # the rest of the report does not need the library
        _log.warning("The report leaves out epsilon: %s", error)
        return []


def _versions(ledger: LedgerReader) -> VersionArrays:
    _, made_s, updates, sizes = zip(*totals.counted_by_version(ledger), strict=True)
    made_at = np.array([one.made_at for one in newest_versions(ledger, len(made_s))])
    return VersionArrays(np.array(made_s, float), np.cumsum(updates), np.cumsum(sizes), made_at)


def _evaluations(ledger: LedgerReader, result: ScopedResult) -> EvaluationArrays:
    stored = {version: json.loads(text) for version, text, *_ in ledger.evaluations()}
    of_training = training_metrics(ledger)
    by_version = {
        version: of_training.get(version, {}) | evaluated
        for version, evaluated in result.by_version.items()
    }
    rows = by_version.values()
    metrics = {n: np.array([row.get(n, np.nan) for row in rows], float) for n in columns(rows)}
    # By client, only accuracy and loss are measured. All other metrics describe the global model.
    others = () if result.measured_on in BY_CLIENT else columns(stored.values())
    on_request = frozenset(metrics) - {*MEASURES, *others}
    best_by = ledger.best_by
    criterion = None if best_by is None else Criterion.of(best_by)
    return EvaluationArrays(
        np.array([*by_version], np.int64), metrics, on_request, criterion, result.target_metric
    )


def _updates(ledger: LedgerReader) -> UpdateArrays:
    names = ("client", "worker", "base_version", "staleness", "slot_s", "version")
    kinds = (np.str_, np.str_, np.int64, np.int64, float, np.int64)
    found = updates(ledger, names, "turn")
    rows = [(*row, -1 if version is None else version) for *row, version in found]
    return UpdateArrays(*_columns(rows, kinds))


def _columns(rows: Sequence[Sequence[Any]], kinds: Sequence[type]) -> Iterator[NDArray[Any]]:
    """Returns the columns of these rows as arrays of these types."""
    columns = zip(*rows, strict=True) if rows else ((),) * len(kinds)
    return map(np.array, columns, kinds, strict=False)


def _confusion(path: Path, version: int) -> Ints | None:
    if not path.is_file():
        return None
    try:
        found = json.loads(path.read_text(encoding="utf-8"))
        counts = np.array(found["counts"], np.int64)
        if counts.ndim != 2 or counts.shape[0] != counts.shape[1]:
            raise ValueError("not square")
    except ValueError, KeyError, TypeError:
        raise UserError(f"{path} is not a confusion matrix. Remove the file.") from None
    # If the version differs, the run has continued after the export.
    return counts if found["version"] == version else None


def _turns(path: Path, elapsed_s: float) -> TurnTimes | None:
    if not path.is_file():
        return None
    started: dict[int, tuple[str, float]] = {}
    ended: dict[int, tuple[float, str]] = {}
    with path.open(encoding="utf-8") as lines:
        for number, line in enumerate(lines, 1):
            try:
                event: dict[str, Any] = json.loads(line)
                if event["event"] == "start":
                    started.setdefault(event["turn"], (event["client"], event["at"]))
                    # The turn was stopped and continues with a newer model.
                    ended.pop(event["turn"], None)
                elif event["event"] in ("arrived", "lost", "stopped"):
                    ended[event["turn"]] = (event["at"], event["event"])
            except ValueError, KeyError, TypeError:
                raise UserError(f"{path}: line {number} is not an event of a run") from None
    rows = [(*start, *ended.get(turn, (elapsed_s, "open"))) for turn, start in started.items()]
    return TurnTimes(*_columns(rows, (np.str_, float, float, np.str_)))


def _labels(folders: Sequence[Path]) -> list[str]:
    """Returns the folders' names. If two names are equal, returns all paths instead."""
    names = [folder.resolve().name for folder in folders]
    labels = names if len(set(names)) == len(names) else [str(folder) for folder in folders]
    # A folder's name may contain bytes that are not valid text. Figures cannot draw them.
    return [os.fsencode(label).decode("utf-8", "replace") for label in labels]
