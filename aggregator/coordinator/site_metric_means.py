"""Combines the metrics that sites share into one evaluation of a version.

Sites measure different versions at different times. A mean over only those that were quick would
rise whenever a difficult site is late. So a version gets its mean when all sites have reached it,
and each site is in the mean with its newest result up to this version. A site that is more than
``LAG`` versions behind is not waited for, and neither is an absent one that has shared nothing.
All sites have the same weight.

An outdated result is in no mean. If its site is only slow, the version gets no mean, because each
change of the sites ends the search for the best version. Any other site leaves the mean until it
measures again, like one that withdraws. The last version's mean has only results of this version.

The mean of the sites' AUCs is not the AUC of all their examples, so it gets another name. The
AUC of all examples is there only if every site in the mean has sent bins of its scores.

A metric gets a mean if more than half of the sites that share results send it.
"""

from collections import Counter
from collections.abc import Container, Mapping, Sequence
from itertools import islice
from statistics import fmean

from fluffle.aggregator.coordinator.effects import ResumeState
from fluffle.schemas import Evaluation, RunStamp
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.criterion import NAMED, SITE_MEAN
from fluffle.schemas.metrics.site_metrics import mean_of
from fluffle.schemas.wire.auc_bins import pooled_auc
from fluffle.schemas.wire.field_types import MAX_METRICS

#: For this many versions, a mean waits for a site.
LAG = 8
#: How many results of each site a mean can need.
REMEMBERED = LAG + 2
#: A slow site leaves the mean if there was none for so many lifetimes of a result.
_LONGEST_GAP = 8
#: Changes the yardstick, since the AUC of all examples cannot be compared with a mean of AUCs.
_WITH_AUC = "+auc"


def lifetime(sites: int) -> int:
    """Returns after how many versions a result is outdated. Many sites may take turns, each with a
    version of its own.
    """
    return max(LAG, 2 * sites)


class SiteMeans:
    """The newest results of each site of a run."""

    def __init__(self, sites: Sequence[str], checkpoint: ResumeState) -> None:
        self._sites = sites
        self._lifetime = lifetime(len(sites))
        #: For each site that shares metrics: its newest metrics, by version.
        self._results = checkpoint.site_results
        self._bins = checkpoint.site_bins
        #: The newest version that needs no mean any more.
        self._averaged = max((version for version, _ in checkpoint.evaluations), default=-1)
        #: The version at which each site has withdrawn.
        self._left: dict[str, int] = {}
        #: The sites whose approved evaluations are used up.
        self._used_up: set[str] = set()

    def expect_no_more(self, site: str) -> bool:
        """Do not wait for this site's result of the last version. Returns whether this is new."""
        is_new = site not in self._used_up
        self._used_up.add(site)
        return is_new

    def forget(self, site: str, version: int) -> None:
        """Take a site out of the mean, until it measures this version or a later one."""
        self._results.pop(site, None)
        self._left[site] = version

    def add(self, site: str, evaluation: Evaluation) -> None:
        """Remember a site's result."""
        if evaluation.version < self._left.get(site, 0):  # the withdrawal has overtaken it
            return
        self._left.pop(site, None)
        self._used_up.discard(site)
        results = self._results.setdefault(site, {})
        results[evaluation.version] = evaluation.metrics
        if evaluation.auc_bins is not None:
            self._bins[site, evaluation.version] = evaluation.auc_bins
        if len(results) > REMEMBERED:
            self._bins.pop((site, min(results)), None)
            del results[min(results)]

    def have_measured(self, version: int) -> bool:
        """Returns whether all sites that share metrics have measured this version."""
        return all(version in self._results[site] for site in self._results.keys() - self._used_up)

    def next_mean(
        self,
        run: RunStamp,
        newest: int,
        trained: Mapping[str, int],
        is_last: bool,
        absent: Container[str] = (),
    ) -> Evaluation | None:
        """Returns the mean of a version that has become complete, or None.

        newest: the run's newest version. trained: for each site, the base version of its newest
        update. A site shares its metrics before its update, or not at all. is_last: whether the run
        ends with ``newest``, from which no site trains. absent: the sites that take no part now.
        """
        if is_last and self.have_measured(newest) and not self._used_up:
            return self.last_mean(run, newest)
        reached = min(self._reached_by_all(newest, trained, absent), newest - is_last)
        usable = {
            site: max(versions)
            for site, results in self._results.items()
            if (versions := [version for version in results if version <= reached])
        }
        version = max(usable.values(), default=-1)
        outdated = {site: own for site, own in usable.items() if own < version - self._lifetime}
        is_one_slow = any(
            own >= max(self._averaged - self._lifetime, trained.get(site, -1))
            for site, own in outdated.items()
            if site not in absent and site not in self._used_up
        )
        if is_one_slow and version <= self._averaged + _LONGEST_GAP * self._lifetime:
            return None
        return self._mean_of(run, {site: usable[site] for site in usable if site not in outdated})

    def last_mean(self, run: RunStamp, last: int, worker: str | None = None) -> Evaluation | None:
        """Returns the mean of the sites that have measured the last version, unless it has one.

        worker: a recent mean with this ``worker`` must not be followed by one of other sites.
        """
        usable = {site: last for site, results in self._results.items() if last in results}
        is_recent = self._averaged >= last - self._lifetime
        if is_recent and worker not in (None, mean_of(usable), mean_of([*usable, _WITH_AUC])):
            return None
        return self._mean_of(run, usable)

    def _mean_of(self, run: RunStamp, usable: Mapping[str, int]) -> Evaluation | None:
        """usable: the version of each site's result. Each version gets only one mean."""
        version = max(usable.values(), default=-1)
        if version <= self._averaged:
            return None
        self._averaged = version
        means = mean([self._results[site][own] for site, own in usable.items()])
        metrics = {_name_of_mean(name): value for name, value in means.items()}
        worker = mean_of(usable)
        if (auc := self._auc_of_all(usable)) is not None:
            metrics = dict(islice(({"auc": auc} | metrics).items(), MAX_METRICS))
            worker = mean_of([*usable, _WITH_AUC])
        return Evaluation(run=run, version=version, worker=worker, metrics=metrics, examples=0)

    def _auc_of_all(self, versions: Mapping[str, int]) -> float | None:
        """Returns None unless each of these sites has sent bins for its version."""
        bins = [self._bins[result] for result in versions.items() if result in self._bins]
        return pooled_auc(bins) if len(bins) == len(versions) else None

    def _reached_by_all(
        self, newest: int, trained: Mapping[str, int], absent: Container[str]
    ) -> int:
        reached = [
            max([trained.get(site, -1), *self._results.get(site, ())])
            for site in self._sites
            if site not in self._left and (site in self._results or site not in absent)
        ]
        return min((version for version in reached if version >= newest - LAG), default=newest)


def _name_of_mean(name: str) -> str:
    metric = name.removeprefix(VALIDATION)
    return name.removesuffix(metric) + SITE_MEAN + metric if metric in NAMED else name


def mean(results: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Returns the mean of each metric that most of these sites have."""
    counts = Counter(name for metrics in results for name in metrics)
    names = [name for name, count in counts.most_common(MAX_METRICS) if 2 * count > len(results)]
    return {name: fmean(one[name] for one in results if name in one) for name in names}
