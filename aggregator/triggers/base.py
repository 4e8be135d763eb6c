"""A trigger decides whether the open buffer closes. The coordinator asks the trigger after each new
update.

The answer may depend only on the buffer's contents, which survive a crash. The deadline can close
the buffer without asking the trigger. A buffer with fewer than ``min_updates`` updates never
closes.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fluffle.schemas import Experiment


@dataclass(frozen=True, slots=True)
class Held:
    """What a ``Trigger`` knows about the updates that have arrived since the last version.

    Attributes:
        quorum: The value of ``aggregation.quorum``, or its default.
        updates: The number of updates in the buffer.
        examples: The total number of examples on which these updates were trained.
        clients: The names of the clients that have sent them.
    """

    quorum: int
    updates: int
    examples: int
    clients: Collection[str]


class Trigger:
    """The base class for your own rule that decides when the buffer becomes the next version.

    Example:
        This trigger needs only half of the quorum if the updates were trained on enough examples:

        >>> import fluffle as fl
        >>> class HalfIsEnough(fl.Trigger):
        ...     def __init__(self, examples=100):
        ...         self.examples = examples
        ...     def due(self, held):
        ...         half = held.updates * 2 >= held.quorum and held.examples >= self.examples
        ...         return half or held.updates >= held.quorum
        >>> HalfIsEnough().due(fl.Held(quorum=10, updates=5, examples=120, clients={"0", "1"}))
        True
    """

    def due(self, held: Held) -> bool:
        """Decide whether the buffer closes. The method must not change the object.

        Args:
            held: What the open buffer contains.

        Returns:
            True if the buffer closes now.
        """
        raise NotImplementedError

    def check(self, experiment: Experiment) -> None:
        """Check the experiment before the run begins.

        Args:
            experiment: All settings of the run.

        Raises:
            ValueError: If the trigger does not work with these settings.
        """
