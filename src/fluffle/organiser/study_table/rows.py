"""The lines of a study's table: each site, all together, and each fold."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal

from fluffle.base.errors import printable
from fluffle.organiser.study_table.confidence_intervals import (
    Estimate,
    auc_of_all,
    pool_correlated,
    pool_independent,
    pool_random_effects,
)
from fluffle.organiser.study_table.model_selection import ChosenSettings
from fluffle.organiser.study_table.roc_and_calibration import FOR_SUMS, BinnedScores
from fluffle.organiser.study_table.secondary_metrics import (
    AT_THRESHOLD,
    CALIBRATION,
    Secondary,
    secondary_of,
)
from fluffle.organiser.study_table.small_counts import (
    MASKS,
    MISTAKES,
    Answer,
    is_ratio_with,
    small_parts,
    small_parts_of_folds,
    withheld_counts,
    without_auc_of_one,
    without_small_shares,
)
from fluffle.organiser.study_table.stored_patients import answers_in
from fluffle.organiser.study_table.study_epsilon import StudyEpsilon, study_epsilon
from fluffle.schemas import UserError
from fluffle.schemas.metrics.criterion import DEFINED
from fluffle.schemas.study.assessment import FALSE_FINDINGS, MISSED, Findings
from fluffle.schemas.wire.auc_bins import AucBins

_NOT_ASKED = Findings(why_no_metrics="the site was not asked yet")
_NO_FINAL = Findings(why_no_metrics="the final model is not trained yet")
#: The mean of these metrics over sites, weighted by examples, is that of all examples.
_MEANS = ("accuracy", "loss")
#: Programs read these notes, so their words stay. The caption says more.
POOLED_AUC = "the AUC of all these patients, estimated from bins of scores"
WEIGHTED_MEAN = "the mean of the sites, weighted by their examples"
_COUNTS = {"patients", "examples", "outcomes"}
_SMALL = "a small count would follow, by the min_count of the policy's [patient_table]"


@dataclass
class Line:
    """One line of the table. None: not shared, or not known."""

    name: str
    kind: Literal["site", "together", "within", "fold"]
    #: Whether these patients had no part in the training or in any choice.
    is_external: bool
    trained: str = ""
    patients: int | None = None
    examples: int | None = None
    outcomes: int | None = None
    estimate: Estimate | None = None
    #: The bins of all its sites and folds, or none.
    bins: Sequence[AucBins] = ()
    #: Why something is missing, or what it stands for.
    notes: list[str] = field(default_factory=list)
    #: The figures of the further tables, by name. Folds have none.
    secondary: dict[str, Secondary] = field(default_factory=dict)
    #: For the AUC of several sites together: the line of their own AUCs, which has I².
    within: Line | None = None
    heterogeneity: float | None = None

    @property
    def label(self) -> str:
        """The name, for a place that does not show who has trained."""
        return f"{self.name} (external)" if self.is_external and self.kind == "site" else self.name


class StudyResult:
    """What the sites have found about the chosen models."""

    def __init__(self, choice: ChosenSettings, metric: str | None = None) -> None:
        """metric: default: the deciding one."""
        self.choice = choice
        self.metric = metric or choice.criterion
        experiment = choice.experiment
        folds = [version.findings() for version in choice.versions]
        names = [*experiment.residents, *(site for fold in folds for site in fold)]
        #: Each site's findings in each fold, or only those about the final model.
        self._sites = {
            site: [fold.get(site, _NOT_ASKED) for fold in folds]
            for site in (*names, *experiment.validators)
        }
        if experiment.task.final_model:
            final = choice.final.findings() if choice.final else {}
            for site in filter(self._validates, [*self._sites, *final]):
                self._sites[site] = [final.get(site, _NOT_ASKED if choice.final else _NO_FINAL)]
        shared = [one for own in self._sites.values() for one in own if one.metrics]
        known = {name for one in shared for name in one.metrics}
        if metric and known and metric not in known:
            raise UserError(f"--metric {metric}: the sites have {', '.join(sorted(known))}")
        #: Whether the data name patients. If not, each example counts as one.
        self.has_groups = all(one.has_groups for one in shared)
        bins = [one.bins for one in shared if one.bins]
        #: Whether the task may have given probabilities in place of log-odds.
        self.lacks_log_odds = bool(bins) and BinnedScores(bins, FOR_SUMS).are_within_0_and_1
        #: The names of the figures of each further table, by its label.
        self.secondary: dict[str, Sequence[str]] = {}
        if any(one.has_scores for one in shared) and not self.lacks_log_odds:
            self.secondary["calibration"] = CALIBRATION
            if experiment.task.threshold is not None:
                self.secondary["threshold"] = AT_THRESHOLD
        if self.metric + DEFINED in known:
            self.secondary["lesions"] = self.metric + MISSED, self.metric + FALSE_FINDINGS

    @cached_property
    def lines(self) -> list[Line]:
        """They are made when they are first used, because the table of patients, which decides
        about small counts, is asked for after the findings.
        """
        answers = answers_in(self.choice.versions[0].folder)
        threshold = self.choice.experiment.task.threshold
        lines = []
        for is_external in (False, True):
            sites = {
                name: [_printable(one, answers.get(name)) for one in own]
                for name, own in self._sites.items()
                if self._validates(name) == is_external
            }
            group = [*self._lines(sites, is_external)]
            of_totals: set[str] = set()  # the other sites' counts could be subtracted from them
            for line, (name, own) in zip(group, sites.items(), strict=False):
                told = own, answers.get(name), is_external
                counts = withheld_counts(*told) | {*small_parts(*told, self.metric, threshold)}
                if any(one.metrics for one in own):
                    of_totals |= counts
                    _withhold(line, counts, self.metric)
            of_folds = small_parts_of_folds(sites.values(), map(answers.get, sites), self.metric)
            for line in group[len(sites) :]:
                counts = of_totals | of_folds if line.kind == "fold" else of_totals
                for one in filter(None, (line, line.within)):
                    _withhold(one, counts, self.metric)
            lines += group
        return lines

    @property
    def printed_lines(self) -> list[Line]:
        """The lines, and those of the AUC within sites."""
        return [one for line in self.lines for one in (line, line.within) if one]

    @property
    def may_have_small_folds(self) -> bool:
        """Whether a training site lacks some folds' results, or an interval that it may share."""

        def is_small(one: Findings) -> bool:
            # The AUC's interval needs no jackknife, so a reason against one does not explain it.
            has_delong = self.metric == "auc" and one.has_scores and one.patients is not None
            is_due = has_delong or not one.why_no_errors
            return self.metric not in (one.errors if is_due else one.metrics)

        sites = [own for name, own in self._sites.items() if not self._validates(name)]
        return any(
            any(map(is_small, own)) and any(self.metric in one.metrics for one in own)
            for own in sites
        )

    @cached_property
    def privacy(self) -> StudyEpsilon | None:
        """What the trainings have revealed; None if they have no epsilon."""
        return study_epsilon(self.choice)

    def _lines(self, sites: Mapping[str, Sequence[Findings]], is_external: bool) -> Iterator[Line]:
        of_sites = [self._of_site(name, own, is_external) for name, own in sites.items()]
        yield from of_sites
        members = self._members(sites)
        if not (members and all(members)):
            return
        folds = [[*fold.values()] for fold in members]
        estimates, notes = self._together(folds)
        if len({name for fold in members for name in fold}) > 1:
            line = Line(
                "validators together" if is_external else "together", "together", is_external
            )
            for name in sites:
                if count := sum(name not in fold for fold in members):
                    line.notes.append(f"without {name}{_in_folds(count, len(members))}")
            line.notes += notes
            if any(one.error is None for one in estimates):
                line.notes.append("no interval, because a site has none")
            line.within = _within(of_sites) if self.metric == "auc" else None
            line.secondary = self._secondary([*sites.values()], is_external)
            yield self._filled(line, folds, estimates)
        if len(folds) > 1 and not is_external:
            for version, fold, one in zip(self.choice.versions, folds, estimates, strict=True):
                name = f"fold {version.experiment.task.fold or 0}"
                yield self._filled(Line(name, "fold", is_external), [fold], [one])

    def _secondary(
        self, sites: Sequence[Sequence[Findings]], is_external: bool
    ) -> dict[str, Secondary]:
        answers = ([one for one in fold if one.metrics] for fold in zip(*sites, strict=True))
        folds = [*filter(None, answers)]
        threshold = self.choice.experiment.task.threshold
        names = [name for table in self.secondary.values() for name in table] if folds else []
        return {name: secondary_of(name, folds, is_external, threshold) for name in names}

    def _members(self, sites: Mapping[str, Sequence[Findings]]) -> list[dict[str, Findings]]:
        """Returns the sites that count together in each fold. With bins, a site that has only one
        outcome counts, too: to leave it out would choose patients by their outcome.
        """
        folds = [
            {name: one for name, one in zip(sites, fold, strict=True) if one.metrics}
            for fold in zip(*sites.values(), strict=True)
        ]
        if self.metric == "auc" and all(auc_of_all([*fold.values()]) for fold in folds):
            return folds
        return [{n: one for n, one in fold.items() if self.metric in one.metrics} for fold in folds]

    def _validates(self, site: str) -> bool:
        experiment = self.choice.experiment
        is_later = bool(experiment.residents) and site not in experiment.residents
        if is_later or site in experiment.validators + self.choice.versions[0].never_trained:
            return True
        return any(one.validates for one in self._sites[site]) and not self._trained(site)

    def _trained(self, site: str) -> int:
        return sum(site in version.trainers for version in self.choice.versions)

    def _of_site(self, site: str, own: Sequence[Findings], is_external: bool) -> Line:
        trained = self._trained(site)
        texts = {0: "no", len(own): "yes"}
        line = Line(
            site, "site", is_external, texts.get(trained, f"in {trained} of {len(own)} folds")
        )
        line.secondary = self._secondary([own], is_external)
        usable = [one for one in own if self.metric in one.metrics]
        if usable:
            estimates = [Estimate.of(one, self.metric) for one in usable]
            self._filled(line, [[one] for one in usable], estimates)
        elif measured := [[one] for one in own if one.metrics]:
            _count(line, measured)
        counted = sum(map(self._counted, usable[:1] if is_external else usable))
        if usable and counted < (line.examples or 0):
            # With either ratio, the site has found this number not to be small.
            names = {self.metric + MISSED, self.metric + FALSE_FINDINGS}
            number = f"{counted:,} " if all(names & one.ratios.keys() for one in usable) else ""
            line.notes.append(f"the mean of the {number}examples whose mask is not empty")
        if 0 < len(usable) < len(own):
            line.notes.append(f"the line has only {len(usable)} of {len(own)} folds")
        if line.estimate and line.estimate.error and not line.estimate.interval(self.metric):
            line.notes.append("no interval, because no patient changes the result")
        if is_external and not all(one.is_whole for one in usable):
            line.notes.append("only the examples of the task's test()")
        lacks: dict[str, Counter[str]] = {}
        for one in own:
            for what, why in self._lacks(one).items():
                lacks.setdefault(printable(why, 300).rstrip("."), Counter())[what] += 1
        line.notes += [
            f"no {' and no '.join(what)}{_in_folds(max(what.values()), len(own))}, because {why}"
            for why, what in lacks.items()
        ]
        return line

    def _lacks(self, one: Findings) -> Mapping[str, str]:
        """Returns the reason for each thing that is missing."""
        undefined = f"{self.metric} is not defined for these patients"
        if self.choice.experiment.residents:
            undefined += ", or the policy withholds it"
        if self.metric not in one.metrics:
            return {"result": one.why_no_metrics or undefined}
        lacks = {}
        if self.metric not in one.errors:
            lacks["interval"] = one.why_no_errors or "the result depends on very few patients"
        if one.has_scores or self.metric == "auc":
            lacks |= {"outcomes": one.why_no_outcomes, "curves": one.why_no_bins}
        return {what: why for what, why in lacks.items() if why}

    def _together(self, folds: Sequence[Sequence[Findings]]) -> tuple[list[Estimate], list[str]]:
        """Returns the estimate of each fold's sites, and what it is."""
        if self.metric == "auc" and any(
            len(fold) > 1 or "auc" not in fold[0].metrics for fold in folds
        ):
            pooled = [one for one in map(auc_of_all, folds) if one is not None]
            if len(pooled) == len(folds):
                return pooled, [POOLED_AUC]
        means = [
            pool_independent(
                [Estimate.of(one, self.metric) for one in fold], [*map(self._counted, fold)]
            )
            for fold in folds
        ]
        return means, [] if self._has_shares(folds) or self.metric in _MEANS else [WEIGHTED_MEAN]

    def _filled(
        self, line: Line, folds: Sequence[Sequence[Findings]], estimates: Sequence[Estimate]
    ) -> Line:
        _count(line, folds)
        if line.is_external:
            line.estimate = pool_correlated(estimates)
        else:
            # With empty masks, the folds can have very different numbers of examples that count.
            weights = [
                sum(map(self._counted, fold)) if self._has_shares(folds) else 1 for fold in folds
            ]
            line.estimate = pool_independent(estimates, weights)
        bins = [one.bins for fold in folds for one in fold if one.bins]
        has_both = any(one.yes for one in bins) and any(one.no for one in bins)
        line.bins = bins if has_both and len(bins) == sum(map(len, folds)) else ()
        return line

    def _has_shares(self, folds: Sequence[Sequence[Findings]]) -> bool:
        return all(self.metric + DEFINED in one.metrics for fold in folds for one in fold)

    def _counted(self, one: Findings) -> int:
        """Returns the number of examples that have a value of the metric."""
        return max(1, round(one.examples * one.metrics.get(self.metric + DEFINED, 1)))


def _printable(one: Findings, answer: Answer) -> Findings:
    return without_auc_of_one(without_small_shares(one, answer), answer)


def _in_folds(count: int, total: int) -> str:
    return f" in {count} of {total} folds" if count < total else ""


def _within(sites: Sequence[Line]) -> Line | None:
    estimates = [site.estimate for site in sites if site.estimate]
    if len(estimates) < 2:
        return None
    is_external = sites[0].is_external
    line = Line("within validators" if is_external else "within sites", "within", is_external)
    line.notes = [f"without {site.name}" for site in sites if not site.estimate]
    if pooled := pool_random_effects(estimates):
        line.estimate, line.heterogeneity = pooled
    else:
        weights = [site.examples or 1 for site in sites if site.estimate]
        line.estimate = pool_independent(estimates, weights)
        line.notes.append("weighted by examples and without I², because a site has no interval")
    return line


def _count(line: Line, folds: Sequence[Sequence[Findings]]) -> None:
    """Each fold has other patients of a site that trains, but the same ones of a validator."""
    counted = [one for fold in folds for one in fold]
    if line.is_external:
        counted = max(([*fold] for fold in folds), key=len)
    line.patients = _total([one.patients for one in counted])
    line.examples = _total([one.examples or None for one in counted])
    line.outcomes = _total([one.outcomes for one in counted])


def _withhold(line: Line, counts: set[str], metric: str) -> None:
    """Remove these counts, and each figure that would give one of them."""
    lost = sorted(name for name in counts & _COUNTS if getattr(line, name) is not None)
    for name in lost:
        setattr(line, name, None)
    for name, figure in line.secondary.items():
        if figure.estimate and is_ratio_with(counts, name):
            line.secondary[name] = Secondary(None, _SMALL)
    if line.estimate and counts & {*_COUNTS, MASKS, MISTAKES}:
        has_no_size = bool(counts & {"examples", MASKS})
        # A mean of sites, weighted by their sizes, gives these sizes.
        is_pooled = line.heterogeneity is not None or (metric == "auc" and line.bins)
        is_weighted = line.kind != "site" and not is_pooled
        line.estimate = line.estimate.rounded()
        line.heterogeneity = line.heterogeneity and round(line.heterogeneity, 2)
        if is_ratio_with(counts, metric) or (has_no_size and is_weighted):
            line.estimate = None
            lost.append("result")
        elif has_no_size and line.estimate.error and line.estimate.has_wilsons_interval(metric):
            line.estimate = line.estimate._replace(error=None)
            lost.append("interval")
    if "outcomes" in counts and line.bins:  # the calibration's points add up to the outcomes
        line.bins = ()
        lost += ["curves"] if line.kind != "fold" else []
    if lost:
        line.notes.append(f"no {' and no '.join(lost)}, because {_SMALL}")


def _total(counts: Sequence[int | None]) -> int | None:
    return None if None in counts else sum(count or 0 for count in counts)
