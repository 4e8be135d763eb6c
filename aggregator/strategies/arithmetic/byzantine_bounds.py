"""Computes how many bad updates a robust strategy withstands, and the quorum that the strategy
needs.
"""

from abc import abstractmethod

from pydantic import Field

from fluffle.aggregator.strategies.arithmetic.server_optimizers import OptimizerParameters


class RobustParameters(OptimizerParameters):
    """Parameters of robust strategies, which limit the effect of a few bad updates.

    A quorum below ``least_updates`` is refused, and a deadline does not close a smaller buffer.
    """

    #: How many updates of a buffer may be bad (f). Default: 1, or 0 if the quorum is too small
    #: to withstand a bad update.
    byzantine_updates: int | None = Field(None, ge=0)

    @abstractmethod
    def least_for(self, f: int) -> int:
        """Returns how many updates a version needs if f of them may be bad."""

    def bad(self, quorum: int) -> int:
        """Returns f, the number of bad updates that a buffer may contain."""
        given = self.byzantine_updates
        return int(quorum >= self.least_for(1)) if given is None else given

    def least_updates(self, quorum: int) -> int:
        """Returns how many updates a version needs, so that the strategy withstands ``bad(quorum)``
        bad updates.
        """
        return self.least_for(self.bad(quorum))

    def weakness(self, quorum: int) -> str | None:
        """Returns a warning if, with this quorum, the strategy cannot protect against even one bad
        update.
        """
        if self.byzantine_updates is not None or self.bad(quorum):
            return None
        return (
            f"with aggregation.quorum = {quorum}, {self.strategy} does not protect against any "
            f"bad update: set the quorum to {self.least_for(1)} or more"
        )

    def needs(self, quorum: int) -> str:
        """Returns the part of a message that says why the quorum must be at least this large."""
        f = self.bad(quorum)
        noun = "one" if f == 1 else "ones"
        return f"to withstand {f} bad {noun} (aggregation.byzantine_updates = {f})"
