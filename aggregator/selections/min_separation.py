"""Min-separation: no client counts twice within b versions. Choquette-Choo, Ganesh, McKenna,
McMahan, Rush, Thakurta, Xu: (Amplified) Banded Matrix Factorization, arXiv 2306.08153, b-min-sep
participation, which the privacy of banded matrices assumes::

    if versions i < j both use updates of client c, then j - i >= b

The choice is uniform among the clients that would not break this rule. But an update that arrives
late could still break the rule. An update of a site could also break the rule, because sites train
without being chosen. Updates that break the rule are rejected (``too_soon``). With b = 1, a client
counts at most once in a version.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace

from fluffle.aggregator.selections.base import Counted, Moment
from fluffle.aggregator.selections.uniform import Uniform
from fluffle.schemas import Experiment


class MinSeparation(Uniform):
    """Chooses at random among the clients without a counted update in the last b - 1 versions."""

    def __init__(self, separation: int) -> None:
        """separation: b, the smallest allowed distance between two versions that use updates of the
        same client.
        """
        if isinstance(separation, bool) or not isinstance(separation, int) or separation < 1:
            raise ValueError("separation must be a whole number of versions, 1 or more")
        self.separation = separation
        self._last: dict[str, int] = {}

    def choose(self, moment: Moment, size: int) -> Sequence[str]:
        """Choose at random among the allowed clients. The updates of chosen clients count in the
        next version at the earliest.
        """

        def may(client: str) -> bool:
            next_one = moment.version + 1
            return self.admits(client, next_one, moment.in_buffer) and moment.may(client)

        return super().choose(replace(moment, may=may), size)

    def observe(self, version: int, counted: Sequence[Counted]) -> None:
        """Record for each client the version that contains its last counted update."""
        self._last.update((update.client, version) for update in counted)

    def admits(self, client: str, version: int, in_buffer: Collection[str]) -> bool:
        """Returns whether the client's last counted update is at least b versions old."""
        last = version if client in in_buffer else self._last.get(client)
        return last is None or version - last >= self.separation

    def check(self, experiment: Experiment) -> None:
        """Check that there are always enough clients that may be chosen. Raises: ValueError."""
        cohort = experiment.participation.mode == "cohort"
        quorum = experiment.min_updates if experiment.has_grace else experiment.quorum
        wanted = experiment.concurrency if cohort else quorum
        needed = (self.separation - 1) * quorum + wanted
        there = experiment.task.clients if cohort else experiment.everybody
        if there < needed:
            raise ValueError(
                f"min-separation needs {needed} clients here, but there are only {there}. Each "
                f"version needs {wanted} clients. With separation = {self.separation}, a client "
                f"that took part in a version must pause for {self.separation - 1} versions."
            )
