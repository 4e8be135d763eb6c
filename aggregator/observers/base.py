"""Observers of a leader, such as displays, logs, metrics and traces.

The leader calls observers after each effect, so observers see only what was stored, acked and
published. No decision depends on observers. To add an observer, write a subclass, and list it in
``Leader`` or pass it to the service.
"""

from fluffle.aggregator.coordinator.effects import Effect


class Observer:
    """The base class of observers, which the leader informs about its work. The methods of this
    class do nothing. Subclasses override the methods that they need.
    """

    def tick(self) -> None:
        """Called before the leader takes a message, and at least every half a second."""

    def after(self, effect: Effect) -> None:
        """Called after the leader has carried out a decision of the coordinator (an effect)."""

    def timed(self, stage: str, seconds: float) -> None:
        """Called with the duration of a stage. The stages are adding an update, committing a
        version, and publishing a version.
        """

    def end(self, how: str) -> None:
        """Called when this leader stops. how: how the run ended, or "stopped" if the run can be
        resumed.
        """
