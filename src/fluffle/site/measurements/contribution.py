"""Tells the people at a site how much the site has sent to a run, and how good the model is on the
site's data.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import islice

from fluffle.base.sizes import human_bytes
from fluffle.schemas import ClientUpdate
from fluffle.schemas.wire.verdict_headers import COUNTED

#: The site's own verdict on an update that a restored ledger does not have.
LOST = "lost"
#: Of so many counted updates, the site can tell that they are lost. A run may be endless.
_REMEMBERED = 10_000


@dataclass
class Contribution:
    """Counts the contributions of a site to one run.

    ``first_global``, ``last_global`` and ``last_local`` are measured on the site's held-out
    examples. These three values are accuracies, or losses if the task has no accuracy.
    """

    run_id: str
    updates: int = 0
    failures: int = 0
    #: The number of updates that the policy has kept at the site.
    withheld: int = 0
    #: The ids of the sent updates about which the aggregator has said nothing yet.
    open: set[str] = field(default_factory=set)
    #: How many updates have counted, and how many were rejected for each reason.
    verdicts: Counter[str] = field(default_factory=Counter)
    #: For each counted update: the version that has brought its verdict.
    counted_in: dict[str, int] = field(default_factory=dict)
    #: The ids of lost updates, which may still count if the restored buffer has them.
    lost: set[str] = field(default_factory=set)
    examples: int = 0
    train_s: float = 0.0
    bytes_up: int = 0
    bytes_down: int = 0
    metric: str = ""
    first_global: float = 0.0
    last_global: float = 0.0
    last_local: float = 0.0

    def add(self, update: ClientUpdate, size: int) -> None:
        """Count an update that the site has sent."""
        self.updates += 1
        self.open.add(update.update_id)
        self.lost.discard(update.update_id)
        self.bytes_up += size

    def trained(self, update: ClientUpdate) -> None:
        """Count a training, whether its update may leave the site or not."""
        self.examples += update.examples
        self.train_s += update.train_s

    def hear(self, verdicts: Mapping[str, str], version: int) -> dict[str, str]:
        """Count the verdicts that came with a version. Returns the news about this site."""
        found = verdicts.keys() & self.lost
        self.lost -= found
        self.open |= found
        self.verdicts -= Counter({LOST: len(found)})
        news = {name: verdict for name, verdict in verdicts.items() if name in self.open}
        self.open -= news.keys()
        self.verdicts.update(news.values())
        self.counted_in |= {name: version for name, one in news.items() if one == COUNTED}
        for name in [*islice(self.counted_in, max(0, len(self.counted_in) - _REMEMBERED))]:
            del self.counted_in[name]
        return news

    def lose_after(self, version: int) -> list[str]:
        """Take back the updates that are not known to be in this version. Returns their ids."""
        counted = [name for name, told_in in self.counted_in.items() if told_in > version]
        for name in counted:
            del self.counted_in[name]
        lost = [*counted, *sorted(self.open)]
        self.open.clear()
        self.lost.update(lost)
        self.verdicts.update({COUNTED: -len(counted), LOST: len(lost)})
        return lost

    def facts(self) -> dict[str, object]:
        """Returns what has become of the updates, for programs."""
        return {
            "sent": self.updates,
            "counted": self.verdicts[COUNTED],
            "rejected": self._rejected(),
            "without_verdict": len(self.open),
            "withheld": self.withheld,
            **({LOST: self.verdicts[LOST]} if self.verdicts[LOST] else {}),
        }

    def _rejected(self) -> dict[str, int]:
        return {why: count for why, count in self.verdicts.items() if why not in (COUNTED, LOST)}

    def measured(self, metric: str, of_global: float, of_local: float) -> None:
        """Record the global and the local model's metric on held-out examples."""
        self.first_global = self.first_global if self.metric else of_global
        self.metric = metric
        self.last_global = of_global
        self.last_local = of_local

    def measured_last(self, metrics: Mapping[str, float]) -> None:
        """Record the metrics of the run's last version, from which the site does not train."""
        self.last_global = metrics.get(self.metric, self.last_global)

    def summary(self) -> str:
        """Returns the totals as one line."""
        counts = {f"rejected ({reason})": count for reason, count in self._rejected().items()}
        counts["lost with their versions"] = self.verdicts[LOST]
        counts["without a verdict"] = len(self.open) if self.verdicts else 0
        counts["more withheld by the policy"] = self.withheld
        counts["failed trainings"] = self.failures
        others = "".join(f", {count} {what}" for what, count in counts.items() if count)
        sent = f"{self.verdicts[COUNTED]} of {self.updates} updates counted{others}"
        if self.open and not self.verdicts:
            sent = f"{self.updates} updates sent (the aggregator has not said which count){others}"
        trained = f"trained on {self.examples:,} examples in {self.train_s:.1f} s"
        size = f"{human_bytes(self.bytes_up)} sent, {human_bytes(self.bytes_down)} received"
        line = f"contributed to run {self.run_id}: {sent}; {trained}; {size}"
        if not self.metric:
            return line
        before, after, own = (
            format_metric(self.metric, value)
            for value in (self.first_global, self.last_global, self.last_local)
        )
        return (
            f"{line}; {self.metric} on held-out examples: global model {before} at first and "
            f"{after} at last, local model {own} after this site's last training"
        )


def format_metric(metric: str, value: float) -> str:
    """Returns a measured value as text."""
    return f"{value:.2%}" if metric == "accuracy" else f"{value:.4f}"
