"""Power-of-choice. Cho, Wang, Joshi: Client Selection in Federated Learning: Convergence Analysis
and Power-of-Choice Selection Strategies, arXiv 2010.01243, section 4, as pi_rpow-d::

    A  <- d clients, drawn without replacement: client k with probability p_k, its share of the data
    S  <- the m clients of A with the largest losses F_k

As in pi_rpow-d, F_k is the mean loss in client k's last aggregated update, so the server needs no
extra message for F_k. If client k has no aggregated update yet, F_k is infinite. With d = m, the
selection is the same as pi_rand. In concurrent mode, clients are chosen one by one, so m is 1. p_k
is unknown before the client's first update. Until then, the client is drawn as if it had the mean
number of examples.
"""

import math
from collections.abc import Mapping, Sequence

from fluffle.aggregator.selections.base import Counted, Moment, Selection, loss_of
from fluffle.schemas import Experiment


class PowerOfChoice(Selection):
    """Draws d clients at random, and chooses the drawn clients with the largest losses."""

    def __init__(self, candidates: int) -> None:
        """candidates: the number d of random clients."""
        if isinstance(candidates, bool) or not isinstance(candidates, int) or candidates < 1:
            raise ValueError("the number of candidates must be a whole number, 1 or more")
        self._d = candidates
        self._losses: dict[str, float] = {}
        self._examples: dict[str, int] = {}

    def observe(self, version: int, counted: Sequence[Counted]) -> None:
        """Record the clients' losses and numbers of examples."""
        for update in counted:
            self._losses[update.client] = loss_of(update, "power-of-choice")
            self._examples[update.client] = update.examples

    def choose(self, moment: Moment, size: int) -> Sequence[str]:
        """Draws d random clients, and returns the ``size`` clients with the largest losses among
        them. A cohort is sorted by client number.
        """
        names = moment.candidates
        if not names:
            return []
        drawn = moment.generator().choice(
            names, size=min(max(self._d, size), len(names)), replace=False, p=self._shares(names)
        )
        # The sort keeps clients with equal losses in random order.
        ranked = sorted(map(str, drawn), key=lambda c: -self._losses.get(c, math.inf))
        return sorted(ranked[:size], key=int)

    def check(self, experiment: Experiment) -> None:
        """Check that d is between the number of chosen clients and the number of all clients.
        Raises: ValueError.
        """
        cohort = experiment.participation.mode == "cohort"
        least = experiment.concurrency if cohort else 1
        if not least <= self._d <= experiment.task.clients:
            raise ValueError(
                f"power-of-choice cannot use candidates = {self._d}. Choose at least {least} (the "
                f"number of clients that are chosen at once) and at most {experiment.task.clients} "
                "(the number of all clients)."
            )

    def _shares(self, names: Sequence[str]) -> list[float]:
        known: Mapping[str, int] = self._examples
        typical = sum(known.values()) / len(known) if known else 1.0
        sizes = [known.get(name, typical) for name in names]
        total = sum(sizes)
        return [size / total for size in sizes]
