"""Fluffle's own triggers by name, and the trigger of an experiment.

The trigger ``updates`` closes the buffer after K updates, where K is the quorum. The trigger
``clients`` waits for updates of K different clients. The trigger ``examples`` closes the buffer
when the examples of its updates add up to a given number. With ``deadline``, only the time closes
the buffer.
"""

from collections.abc import Mapping
from pathlib import Path

from fluffle.aggregator.triggers.base import Held, Trigger
from fluffle.plugins.registry import TRIGGER
from fluffle.schemas import Experiment
from fluffle.schemas.table_base import NoEffect


class ByUpdates(Trigger):
    """Closes the buffer after K updates, where K is the quorum. This is the default trigger."""

    def due(self, held: Held) -> bool:
        """Returns whether there are at least K updates."""
        return held.updates >= held.quorum


class ByClients(Trigger):
    """Closes the buffer after updates of K different clients, where K is the quorum. So a fast
    client cannot close the buffer alone.
    """

    def due(self, held: Held) -> bool:
        """Returns whether the updates are from at least K different clients."""
        return len(held.clients) >= held.quorum


class ByExamples(Trigger):
    """Closes the buffer when its updates were trained on a given number of examples."""

    def __init__(self, examples: int) -> None:
        """examples: the total number of training examples of a version."""
        if isinstance(examples, bool) or not isinstance(examples, int) or examples < 1:
            raise ValueError("the number of examples must be a whole number, 1 or more")
        self._examples = examples

    def due(self, held: Held) -> bool:
        """Returns whether the examples of the buffer's updates add up to the required number."""
        return held.examples >= self._examples

    def check(self, experiment: Experiment) -> None:
        """Raises: ValueError if the sites of a run could never reach the required number of
        examples; NoEffect if a quorum is set.
        """
        if not experiment.task.clients and experiment.aggregation.on_deadline == "extend":
            raise ValueError(
                "With trigger = 'examples', the updates of a version must have a given number of "
                "examples in total. Each version counts each site only once, so all sites together "
                "may have too few examples. If only sites train, set on_deadline to 'step' or "
                "'abort'."
            )
        if experiment.aggregation.quorum is not None:
            raise NoEffect("aggregation.quorum", "with aggregation.trigger = 'examples'")


class ByDeadline(Trigger):
    """Never closes the buffer. The deadline makes a version every ``aggregation.deadline_s``
    seconds.
    """

    def due(self, held: Held) -> bool:
        """Returns False: updates never close the buffer."""
        return False

    def check(self, experiment: Experiment) -> None:
        """Raises: ValueError if nothing would close the buffer; NoEffect if a quorum is set."""
        if experiment.aggregation.on_deadline != "step":
            raise ValueError(
                "trigger = 'deadline' works only with on_deadline = 'step', the default. Remove "
                "on_deadline."
            )
        if experiment.aggregation.quorum is not None:
            raise NoEffect("aggregation.quorum", "with aggregation.trigger = 'deadline'")


TRIGGERS: Mapping[str, type[Trigger]] = {
    "updates": ByUpdates,
    "clients": ByClients,
    "examples": ByExamples,
    "deadline": ByDeadline,
}


def make_trigger(experiment: Experiment, code: Path | None = None) -> Trigger:
    """Create an experiment's trigger.

    code: the folder of users' files. Default: the current folder.
    """
    table = experiment.aggregation
    made: Trigger = TRIGGER.make(
        table.trigger, table.trigger_parameters, code or Path(), base=Trigger
    )
    return made
