"""The selector applies the run's selection to the available clients."""

from collections.abc import Callable, Collection, Container, Iterable, Sequence

import numpy as np

from fluffle.aggregator.coordinator.effects import UpdateRecord
from fluffle.aggregator.mechanisms.noise import uniforms
from fluffle.aggregator.selections.base import AllBut, Counted, Moment, Selection, observes_updates
from fluffle.aggregator.selections.registry import make_selection
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.plugins.registry import call_plugin
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.wire.field_types import is_site

#: A function (client, now) that returns the next time at which the client is available, by the
#: caller's clock.
Arrival = Callable[[str, float], float]

NEVER = float("inf")


def sample_cohort(key: bytes, version: int, clients: int, rate: float) -> list[str]:
    """Choose the clients of a cohort by Poisson sampling: each client independently, with the same
    probability. The result is sorted by client number.

    The choice depends only on the secret key and the version, so a restart chooses the same
    clients.
    """
    drawn = uniforms(key, f"cohort:{version}", clients)
    return [str(client) for client in np.flatnonzero(drawn < rate)]


class Selector:
    """Chooses the clients that train next, among all clients that are available and not busy."""

    SAVED = saved_fields("_nobody_until", "_freed")

    def __init__(
        self,
        experiment: Experiment,
        selection: Selection | None = None,
        arrival: Arrival | None = None,
        duration: Callable[[UpdateRecord], float] = lambda record: record.train_s,
        absent: Callable[[float], Collection[str]] | None = None,
    ) -> None:
        """selection: the rule for choosing clients. Default: the experiment's selection. arrival: a
        function that returns the time at which a client becomes available. If it is None, all
        clients count as available.
        duration: a function that returns how long an update's turn took, in seconds. absent: a
        function that returns all clients that are unavailable now, according to ``arrival``.
        Choosing a cohort is faster with this function.
        """
        self.selection = selection or make_selection(experiment)
        self._seed = experiment.experiment.seed
        self._clients = experiment.task.clients
        # A deterministic cohort must not depend on the time.
        chooses = (
            experiment.participation.only_available and not experiment.aggregation.deterministic
        )
        self._arrival = arrival if chooses else None
        self._absent = absent if chooses else None
        self._admits_all = type(self.selection).admits is Selection.admits
        self._duration = duration
        #: The time when the next client becomes available. Before this time, nobody can be chosen.
        self._nobody_until = -NEVER
        #: Clients that have finished a turn since the last choice.
        self._freed: list[str] = []

    @property
    def next_arrival(self) -> float:
        """If the last choice found too few clients, this is the time when the next client becomes
        available. Infinity if these times are not known.
        """
        return NEVER if self._arrival is None else self._nobody_until

    @property
    def learns(self) -> bool:
        """Whether the selection learns from the updates of each version."""
        return observes_updates(self.selection)

    def observe(self, version: int, records: Iterable[UpdateRecord]) -> None:
        """Pass the updates of a new version to the selection."""
        self._nobody_until = -NEVER
        if self.learns:
            counted = [self._counted(version, record) for record in records if record.turn > 0]
            self._guarded(lambda: self.selection.observe(version, counted))

    def admits(self, client: str, version: int, in_buffer: set[str]) -> bool:
        """Returns whether the selection allows an update of this client to count in this
        version.
        """
        return self._admits_all or self._guarded(
            lambda: self.selection.admits(client, version, in_buffer)
        )

    def choose(
        self,
        turn: int,
        version: int,
        size: int,
        now: float,
        *,
        taken: Container[str],
        in_buffer: set[str],
        together: bool = False,
    ) -> list[str]:
        """Choose up to ``size`` clients that are available and not busy."""
        self.wait_for(self._freed, now)
        self._freed.clear()
        if now < self._nobody_until:
            return []

        arrival = self._arrival
        absent: Collection[str] = ()
        if together and self._absent is not None:
            arrival = None
            absent = self._absent(now)

        def may(client: str) -> bool:
            return (
                client not in taken
                and client not in absent
                and (arrival is None or arrival(client, now) <= now)
            )

        rule = AllBut(absent) if arrival is None and taken == () else may
        moment = Moment(self._seed, turn, version, self._clients, together, rule, in_buffer)
        chosen = list(self._guarded(lambda: self.selection.choose(moment, size)))
        self._check(chosen, size, may)
        chosen = [str(client) for client in chosen]  # a checkpoint cannot store NumPy's strings
        if len(chosen) < size and self._arrival is not None:
            others = (str(c) for c in range(self._clients) if str(c) not in taken)
            times = (self._arrival(c, now) for c in others)
            # Leave out clients that are available already, because the selection has refused them
            # for this version.
            self._nobody_until = min((at for at in times if at > now), default=NEVER)
        return chosen

    def is_there(self, client: str, now: float) -> bool:
        """Returns whether the client is available. If it is not known when clients are available,
        all clients count as available.
        """
        return self._arrival is None or self._arrival(client, now) <= now

    def choose_anew(self) -> None:
        """Note that clients may be chosen that the last choice had to leave out."""
        self._nobody_until = -NEVER

    def mark_free(self, client: str) -> None:
        """Record that the client is no longer busy, so that the selection can choose the client
        again.
        """
        if self._arrival is not None:
            self._freed.append(client)

    def wait_for(self, clients: Iterable[str], now: float) -> None:
        """If one of these clients becomes available before ``next_arrival``, set ``next_arrival``
        to this earlier time.
        """
        if self._arrival is not None:
            times = (self._arrival(client, now) for client in clients)
            self._nobody_until = min(self._nobody_until, *times, NEVER)

    def _counted(self, version: int, record: UpdateRecord) -> Counted:
        return Counted(
            record.client,
            version,
            record.base_version,
            record.examples,
            record.metrics,
            self._duration(record),
        )

    def _guarded[T](self, action: Callable[[], T]) -> T:
        return call_plugin("selection", self.selection, action)

    def _check(self, chosen: Sequence[str], size: int, may: Callable[[str], bool]) -> None:
        """Check that the selection has chosen only allowed clients."""
        known = len(set(chosen)) == len(chosen) <= size
        if not known or not all(isinstance(c, str) and not is_site(c) and may(c) for c in chosen):
            raise UserError(
                f"The selection {type(self.selection).__name__} chose {chosen[:5]}. A selection "
                f"must choose at most {size} clients, all different, from moment.candidates."
            )


def client_order(client: str) -> tuple[int, str]:
    """Returns a sort key for client ids. Numbers come first, sorted by value, then names."""
    return (2**62, client) if is_site(client) else (int(client), "")
