"""A selection decides which available client trains next.

A choice may depend only on the run's seed, the turn, the updates of closed versions and the
available clients. ``observe`` receives every closed version in order. After a restart, ``observe``
receives all closed versions again, so a crash does not change any choice.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from fluffle.base.errors import UserError

if TYPE_CHECKING:
    from fluffle.schemas import Experiment

#: This part of the seed makes the choice of clients independent of the run's other random numbers.
SALT = 0x5E1EC7


@dataclass(frozen=True, slots=True)
class Counted:
    """An update that was counted in a version."""

    client: str
    #: The version in which the update counts, and the update's base version.
    version: int
    base_version: int
    examples: int
    #: The client's metrics from training, such as "loss".
    metrics: Mapping[str, float]
    #: How long the turn took, in seconds.
    duration_s: float


@dataclass(frozen=True)
class AllBut:
    """A ``Moment.may`` whose exceptions are known, so that no search of all clients is needed."""

    excluded: Collection[str]

    def __call__(self, client: str) -> bool:
        return client not in self.excluded


@dataclass(frozen=True)
class Moment:
    """The facts that a selection may use when it chooses clients."""

    seed: int
    #: The number of the first turn that the chosen clients will get, or a much higher number
    #: while the strategy lets clients wait. No two choices for a version have the same number.
    turn: int
    #: The newest version.
    version: int
    #: The number of pooled clients, whose names are "0", "1", …
    clients: int
    #: Whether the chosen clients form the cohort of a version.
    together: bool
    #: Whether a client may be chosen: it is available, idle, and not being replaced.
    may: Callable[[str], bool]
    #: The clients in the open buffer.
    in_buffer: Collection[str] = ()

    @cached_property
    def candidates(self) -> list[str]:
        """All clients that may be chosen, in the order of their numbers. With many clients, this
        search takes long.
        """
        return [name for name in map(str, range(self.clients)) if self.may(name)]

    def generator(self, *key: int) -> np.random.Generator:
        """Returns the random generator for this choice. A selection that needs several
        independent generators passes a different key for each.
        """
        return np.random.default_rng([SALT, self.seed, self.turn, *key])


class Selection:
    """The base class for your own rule that chooses which clients train next.

    A subclass defines ``choose``. If it learns from updates, it also defines ``observe``.

    Example:
        This selection chooses the clients one after the other:

        >>> import fluffle as fl
        >>> from fluffle.aggregator.selections.base import Moment
        >>> class InTurn(fl.Selection):
        ...     def choose(self, moment, size):
        ...         first = moment.turn % moment.clients
        ...         order = [str((first + i) % moment.clients) for i in range(moment.clients)]
        ...         return [client for client in order if moment.may(client)][:size]
        >>> moment = Moment(42, turn=7, version=0, clients=3, together=True, may=lambda c: c != "1")
        >>> InTurn().choose(moment, 2)
        ['2', '0']
    """

    def choose(self, moment: Moment, size: int) -> Sequence[str]:
        """Choose the clients that train next.

        The method must not change the object, so that the same ``moment`` always gives the same
        choice.

        Args:
            moment: The facts about the run. For example, ``moment.candidates`` lists the clients
                that may be chosen, and ``moment.generator()`` returns a random generator.
            size: The number of clients to choose.

        Returns:
            The names of ``size`` different clients, or of all candidates if there are fewer.
        """
        raise NotImplementedError

    def observe(self, version: int, counted: Sequence[Counted]) -> None:
        """Learn from the updates of a new version.

        Args:
            version: The number of the new version.
            counted: Its updates in order of arrival, including those of sites. Each has attributes
                such as ``client``, ``examples``, ``metrics`` and ``duration_s``.
        """

    def admits(self, client: str, version: int, in_buffer: Collection[str]) -> bool:
        """Decide whether a client's update may count in the next version.

        Args:
            client: The client's name.
            version: The number of the next version.
            in_buffer: The clients that already have an update in the open buffer.

        Returns:
            True if the update may count, as it does by default.
        """
        return True

    def check(self, experiment: Experiment) -> None:
        """Check the experiment before the run begins.

        Args:
            experiment: All settings of the run.

        Raises:
            ValueError: If the selection does not work with these settings.
        """


def observes_updates(selection: Selection) -> bool:
    """Returns whether this selection learns from updates. If it does, it defines ``observe``."""
    return type(selection).observe is not Selection.observe


def loss_of(update: Counted, whose: str) -> float:
    """Returns the client's mean training loss. Raises: UserError if the client does not report a
    loss.
    """
    loss = update.metrics.get("loss")
    if loss is None:
        raise UserError(
            f"{whose} chooses by training loss, but client {update.client} does not report a loss. "
            "Return a metric 'loss', or choose another participation.selection."
        )
    return loss
