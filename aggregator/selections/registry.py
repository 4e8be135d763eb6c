"""Fluffle's own selections by name, and the selection of an experiment."""

from collections.abc import Mapping
from pathlib import Path

from fluffle.aggregator.selections.base import Selection
from fluffle.aggregator.selections.min_separation import MinSeparation
from fluffle.aggregator.selections.oort import Oort
from fluffle.aggregator.selections.power_of_choice import PowerOfChoice
from fluffle.aggregator.selections.uniform import Uniform
from fluffle.plugins.registry import SELECTION
from fluffle.schemas import Experiment

SELECTIONS: Mapping[str, type[Selection]] = {
    "uniform": Uniform,
    "min-separation": MinSeparation,
    "power-of-choice": PowerOfChoice,
    "oort": Oort,
}


def make_selection(experiment: Experiment, code: Path | None = None) -> Selection:
    """Create an experiment's selection.

    code: the folder of users' files. Default: the current folder.
    """
    table = experiment.participation
    made: Selection = SELECTION.make(
        table.selection, table.selection_parameters, code or Path(), base=Selection
    )
    return made
