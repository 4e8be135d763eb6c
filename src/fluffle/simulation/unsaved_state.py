"""Finds users' classes that keep state in their attributes, where no checkpoint has it.

Strategies, triggers and selections should not do so. But a class that does would continue with
wrong results and without any error, so its run begins again.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.selections.base import observes_updates
from fluffle.aggregator.selections.registry import make_selection
from fluffle.aggregator.strategies.registry import find_user_strategy, make_strategy
from fluffle.aggregator.triggers.registry import make_trigger
from fluffle.plugins.attributes import attribute_hashes, class_attributes, own_attributes
from fluffle.schemas import Experiment


class UnsavedState:
    """Watches the users' objects in a coordinator, and their classes."""

    def __init__(self, coordinator: Coordinator, code: Path) -> None:
        """Call this before the run works. code: the folder of the user's files."""
        experiment = coordinator.experiment
        strategy, trigger, selection = coordinator.plugins
        #: Each object, and a function that makes a new one.
        self._watched: list[tuple[Any, Callable[[], Any]]] = [
            (trigger, partial(make_trigger, experiment, code))
        ]
        if not observes_updates(selection):
            self._watched.append((selection, partial(make_selection, experiment, code)))
        if (own := find_user_strategy(strategy)) is not None:
            self._watched.append((own.strategy, partial(_new_strategy, experiment, code)))
        self._of_classes = [
            attribute_hashes(class_attributes(type(used))) for used, _ in self._watched
        ]

    def changed_attribute(self) -> str | None:
        """Returns ``Class.attribute`` if the run has changed an attribute that a new start would
        not have again; otherwise None.
        """
        for (used, make), of_class in zip(self._watched, self._of_classes, strict=True):
            now = attribute_hashes(class_attributes(type(used)) | own_attributes(used))
            at_first = of_class | attribute_hashes(own_attributes(make()))
            for name, digest in now.items():
                if at_first.get(name) != digest:
                    return f"{type(used).__name__}.{name}"
        return None


def _new_strategy(experiment: Experiment, code: Path) -> Any:
    """Only its attributes matter, so it is made by the rules that refuse least."""
    own = find_user_strategy(make_strategy(experiment, code, is_earlier=True))
    assert own is not None
    return own.strategy
