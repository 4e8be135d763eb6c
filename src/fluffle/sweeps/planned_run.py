"""One run of a sweep, and the label of its settings."""

from dataclasses import dataclass
from typing import Any

from fluffle.config.python_arguments import ExperimentSource
from fluffle.schemas.tables.task_and_partition import FOLD

Settings = dict[str, Any]


@dataclass(frozen=True)
class PlannedRun:
    """One run of a sweep: its settings, seed and folder."""

    #: The run's folder, relative to the sweep's folder.
    folder: str
    #: The run's settings by TABLE.KEY, without the seed.
    settings: Settings
    seed: int
    resolved: ExperimentSource
    #: The name of the settings in legends and tables; empty if the user gave none.
    name: str = ""

    @property
    def compared(self) -> Settings:
        """The settings without the fold, which like the seed only repeats them."""
        return {key: value for key, value in self.settings.items() if key != FOLD}

    @property
    def label(self) -> str:
        """The name that the user gave the settings, or the settings as short text."""
        return self.name or label_of(self.compared)


def label_of(settings: Settings) -> str:
    """Returns settings as short text, such as ``quorum 3, fedbuff``."""
    words = []
    for key, value in settings.items():
        short = key.rpartition(".")[2]
        bare = short in ("strategy", "name", "kind", "mode", "algorithm")
        text = str(value).removeprefix("python:")
        words.append(text if bare else f"{short} {text}")
    return ", ".join(words)
