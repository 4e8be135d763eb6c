"""Chooses the settings and the versions that a study reports, and keeps the sites' findings.

The choice uses only the runs' ledgers, so no result of a validator can influence it.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean, median_high

from pydantic import TypeAdapter, ValidationError

from fluffle.aggregator.ledger.client_rows import stored_rows
from fluffle.aggregator.ledger.view import open_ledger, read_run_meta
from fluffle.aggregator.strategies.evaluation_score import decision_metrics, score_of
from fluffle.base.durable_files import replace_file
from fluffle.base.output_files import explain_os_errors
from fluffle.config.differences import differences, format_value, not_defaults, without_site_scales
from fluffle.results.code_variants import variants_of
from fluffle.results.completion import is_finished, only_finished
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.metrics.criterion import criterion_of
from fluffle.schemas.metrics.site_metrics import evaluation_set_name, is_mean
from fluffle.schemas.study.assessment import Findings
from fluffle.schemas.tables.task_and_partition import FOLD

#: In a run's folder: the findings by the hash of a version's weights, and by site.
FINDINGS = "findings.json"
#: How the folder of a final model begins. It is beside those of the folds.
_FINAL = "final,"
_STORED = TypeAdapter(dict[str, dict[str, Findings]])


@dataclass(frozen=True)
class ChosenVersion:
    """The best version of a finished run, or the last one if none was evaluated."""

    folder: Path
    run_id: str
    experiment: Experiment
    version: int
    sha256: str
    #: The evaluation that has made it the best one, and a name for its examples.
    metrics: Mapping[str, float]
    yardstick: str
    #: The sites with counted updates.
    trainers: frozenset[str]
    #: With ``task.final_model``: the listed sites that have trained in none of the chosen runs, as
    #: after an approval of 0 trainings.
    never_trained: tuple[str, ...] = ()
    #: Whether the run has made no later version.
    is_last: bool = False

    @classmethod
    def of(cls, folder: Path) -> ChosenVersion:
        names = {client: row.get("name", client) for client, row in stored_rows(folder).items()}
        with open_ledger(folder) as ledger:
            version, _ = ledger.best() or (ledger.latest_version(), "")
            metrics, worker = ledger.newest_evaluation(version)
            return cls(
                folder,
                ledger.meta["run_id"],
                ledger.experiment,
                version,
                ledger.hash_of(version),
                metrics,
                evaluation_set_name(worker),
                frozenset(names.get(client, client) for client in ledger.counted_clients()),
                is_last=version == ledger.latest_version(),
            )

    @property
    def score(self) -> float | None:
        """Larger for a better version."""
        return score_of(self.metrics, self.experiment.experiment.best_by)

    @property
    def is_chosen_on_test(self) -> bool:
        """Whether the held-out examples of the sites have chosen this version."""
        is_of_sites = is_mean(self.yardstick) or not self.experiment.residents
        return bool(self.metrics) and is_of_sites and decision_metrics(self.metrics) is self.metrics

    @property
    def is_for_validators(self) -> bool:
        """Whether validators measure this version."""
        task = self.experiment.task
        return task.holds_nothing_out or not task.final_model

    @property
    def sites(self) -> tuple[str, ...]:
        """The sites of the experiment that measure this version."""
        experiment = self.experiment
        inner = () if experiment.task.holds_nothing_out else experiment.residents
        external = experiment.validators + self.never_trained if self.is_for_validators else ()
        return *(site for site in inner if site not in self.never_trained), *external

    def findings(self) -> dict[str, Findings]:
        """Returns what is known of each site."""
        return self._stored().get(self.sha256, {})

    def add(self, findings: Mapping[str, Findings]) -> None:
        """Store these. A refusal does not replace a result."""
        stored = self._stored()
        known = stored.setdefault(self.sha256, {})
        for site, one in findings.items():
            if one.metrics or site not in known or not known[site].metrics:
                known[site] = one
        with explain_os_errors(f"write {self.folder / FINDINGS}"):
            text = _STORED.dump_json(stored, indent=1, exclude_defaults=True)
            replace_file(self.folder / FINDINGS, text)

    def _stored(self) -> dict[str, dict[str, Findings]]:
        try:
            return _STORED.validate_json((self.folder / FINDINGS).read_bytes())
        except FileNotFoundError:
            return {}
        except OSError, ValidationError:
            raise UserError(f"{self.folder / FINDINGS} is damaged. Remove the file.") from None


@dataclass(frozen=True)
class ChosenSettings:
    """The best of some settings."""

    #: One for each fold, all of the first seed.
    versions: Sequence[ChosenVersion]
    #: The number of compared settings, and the values in which this one differs from the others.
    among: int
    settings: Mapping[str, str]
    #: Whether the same sites have measured all compared settings.
    is_fair: bool
    #: The number of seeds over which they were compared.
    seeds: int
    #: Ends the names of its figures, if there are several choices.
    suffix: str = ""
    #: The model of ``task.final_model``, if its run has finished.
    final: ChosenVersion | None = None
    #: The folders of all runs of the study, also of those that were not chosen or have not ended.
    all_runs: Sequence[Path] = ()

    @property
    def final_versions(self) -> int:
        """For how many versions the final model is trained."""
        return max(1, median_high(one.version for one in self.versions))

    @property
    def final_folder(self) -> Path:
        """It names the choice, so that a larger grid never gets the model of an earlier choice."""
        first = self.versions[0].folder
        setting = re.sub(r"\bfold=\d+,", "", first.name)
        return first.parent / f"{_FINAL}{setting},versions={self.final_versions}"

    @property
    def lacks_final(self) -> bool:
        """Whether the experiment has a final model that is not trained yet."""
        return bool(self.experiment.task.final_model) and self.final is None

    def to_measure(self, further: Sequence[str]) -> list[ChosenVersion]:
        """Returns the versions that some site measures. further: validators that no run names."""
        final = self.final
        if final and (further or final.sites or final.findings()):
            return [*self.versions, final]
        return [*self.versions]

    @property
    def experiment(self) -> Experiment:
        """That of the first fold."""
        return self.versions[0].experiment

    @property
    def criterion(self) -> str:
        """The name of the deciding metric."""
        first = self.versions[0]
        measured = {name: 0.0 for one in first.findings().values() for name in one.metrics}
        best_by = self.experiment.experiment.best_by
        return criterion_of(best_by, decision_metrics(first.metrics) or measured).name


def choices_among(folders: Sequence[Path]) -> list[ChosenSettings]:
    """Returns a choice for each set of validators that finished runs have."""
    finished = [one for one in only_finished(folders)[0] if read_run_meta(one)]
    if not finished:
        raise UserError("There is no table yet, because no run in this folder has finished.")
    runs = [*map(ChosenVersion.of, finished)]
    runs = [run for run in runs if not run.experiment.task.holds_nothing_out]
    if not runs:
        raise UserError("A final model has no table of its own. Name the folder of its sweep.")
    variants = variants_of({run.folder: run.experiment for run in runs}, warn=False)
    if any(variants.values()):
        raise UserError(
            "These runs have different code, data or formulas. Name the runs of one study."
        )
    by_validators: dict[tuple[str, ...], list[ChosenVersion]] = {}
    for run in runs:
        by_validators.setdefault(run.experiment.validators, []).append(run)
    sweeps = {run.folder.parent for run in runs if run.experiment.task.final_model}
    finals = [one for sweep in sweeps for one in sweep.glob(f"{_FINAL}*/")]
    begun = {one.resolve() for one in (*folders, *finals) if "experiment" in read_run_meta(one)}
    choices = [
        replace(_with_final(_best(own)), all_runs=sorted(begun)) for own in by_validators.values()
    ]
    if len(choices) == 1:
        return choices
    names = (re.sub("[^A-Za-z0-9]+", "-", "-".join(one))[:60] for one in by_validators)
    suffixes = (f"-{number}-{name}".rstrip("-") for number, name in enumerate(names, 1))
    return [replace(one, suffix=suffix) for one, suffix in zip(choices, suffixes, strict=True)]


def _with_final(choice: ChosenSettings) -> ChosenSettings:
    if not choice.experiment.task.final_model:
        return choice
    final = ChosenVersion.of(choice.final_folder) if is_finished(choice.final_folder) else None
    trainers = {site for one in (*choice.versions, final) if one for site in one.trainers}
    others = tuple(site for site in choice.experiment.residents if site not in trainers)
    return replace(
        choice,
        versions=[replace(one, never_trained=others) for one in choice.versions],
        final=replace(final, never_trained=others) if final else None,
    )


def _best(runs: Sequence[ChosenVersion]) -> ChosenSettings:
    experiments = [without_site_scales(run.experiment) for run in runs]
    named = {key for one in experiments for key in not_defaults(one)} - {"experiment.seed", FOLD}
    differing = {key: values for key, values in differences(experiments).items() if key in named}
    for key in differing.keys() & {"experiment.name", "experiment.best_by", "task.folds"}:
        raise UserError(f"These runs differ in {key}, so none is the best. Name only one kind.")
    # For each setting: its runs by seed and fold.
    settings: dict[str, dict[tuple[int, int], ChosenVersion]] = {}
    labels = {}
    for index, run in enumerate(runs):
        own = {key: values[index] for key, values in differing.items()}
        labels[repr(own)] = {key: format_value(value) for key, value in own.items()}
        repeat = run.experiment.experiment.seed, run.experiment.task.fold_number
        settings.setdefault(repr(own), {})[repeat] = run
    repeats = max((sorted(own) for own in settings.values()), key=len)
    complete = {
        name: [own[key] for key in repeats]
        for name, own in settings.items()
        if sorted(own) == repeats
    }
    scores = {
        name: fmean(run.score or 0.0 for run in own)
        for name, own in complete.items()
        if len(complete) == 1 or all(run.score is not None for run in own)
    }
    if not scores:
        raise UserError(
            "No setting is the best one, because not all runs have the deciding metric. Sites "
            "need [evaluation] in their policy, and a simulation evaluation.every_updates above 0."
        )
    best = max(scores, key=scores.__getitem__)
    first_seed = [run for run in complete[best] if run.experiment.experiment.seed == repeats[0][0]]
    yardsticks = {tuple(run.yardstick for run in complete[name]) for name in scores}
    return ChosenSettings(
        first_seed,
        len(scores),
        labels[best],
        is_fair=len(yardsticks) == 1,
        seeds=len({seed for seed, _ in repeats}),
    )
