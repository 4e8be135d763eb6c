"""Admits updates that are too long for ``outliers``, if a change of the data explains them.

Near an optimum, updates are very short. New data move the optimum, and the updates become as long
as at the run's start. But anybody can claim that its data have changed, so the claim alone earns
little. With the default ``admission.norm_factor``, a site with changed data may send:

- three times the length of the run's first updates;
- the ``reach``, if its training loss has risen too, or if it reports none;
- ten times the reach, if most sites are too long at the same time.

Such an update moves the model away from the other sites. So all may then send three times the
longest update that has recently counted, up to the last of these limits.
"""

from collections.abc import Collection, Iterable

from fluffle.aggregator.coordinator.buffer import Buffer
from fluffle.aggregator.coordinator.data_changes import DataChanges
from fluffle.aggregator.coordinator.effects import UpdateRecord
from fluffle.aggregator.coordinator.outliers import OutlierDetector, reach
from fluffle.schemas import Experiment

#: A loss has risen if it has grown by this part of itself.
_RISE = 0.25


class Drift:
    """The limits for the sites of a run whose data change."""

    def __init__(
        self,
        experiment: Experiment,
        outliers: OutlierDetector,
        changes: DataChanges,
        known: Iterable[UpdateRecord],
    ) -> None:
        self._factor = experiment.admission.norm_factor
        self._everybody = experiment.everybody
        self._outliers = outliers
        self._changes = changes
        self._losses = {update.client: update.metrics.get("loss") for update in known}

    def count(self, update: UpdateRecord) -> None:
        """Note a site's update that counts."""
        self._losses[update.client] = update.metrics.get("loss")

    def explains(self, update: UpdateRecord, buffer: Buffer, shut_out: Collection[str]) -> bool:
        """shut_out: the sites whose last update was too long."""
        has_changed = update.client in self._changes.sites or self._changes.is_new_in(update)
        if not (has_changed or self._changes.sites):
            return False
        is_common = 2 * len({update.client, *shut_out}) > self._everybody
        for group in self._outliers.long_groups(update, buffer.model):
            first, model, longest = self._outliers.lengths(group, buffer)
            far = self._factor * reach(first, model)
            limit = min(3 * longest, 10 * far)
            if has_changed and self._fits_worse(update):
                limit = max(limit, 10 * far if is_common else far)
            elif has_changed:
                limit = max(limit, far if is_common else 0.03 * self._factor * first)
            if update.norms[group] > limit:
                return False
        return True

    def _fits_worse(self, update: UpdateRecord) -> bool:
        before = self._losses.get(update.client)
        return before is None or update.metrics.get("loss", before) > before + _RISE * abs(before)
