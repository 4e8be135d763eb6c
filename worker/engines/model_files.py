"""The names of the model's files in the folder of a run or a site, and what they contain."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fluffle.schemas import Plan
    from fluffle.worker.tasks.task import Task

#: With ``training.save = "trained"``: the folder of a ``PeftModel``, and the stem of other files.
ADAPTER = "adapter"
TRAINED = "trained"
#: The beginning of these names for the best version.
BEST = "best-"
#: The stem of the files, and the beginning of these names, if clients have the rest of the model.
SHARED = "shared"
_SUFFIXES = (".keras", ".safetensors", ".npz")
#: What PEFT writes into an adapter's folder: the settings, and one of the files with weights.
ADAPTER_CONFIG = "adapter_config.json"
#: In a classifier's adapter, this file lists the classes in the order of the head's outputs.
ADAPTER_CLASSES = "classes.json"
ADAPTER_FILES = ("adapter_model.safetensors", "adapter_model.bin")


def names_adapter(path: Path) -> bool:
    """Returns whether this is the folder of an adapter, or its file."""
    return path.name in ADAPTER_FILES or (path / ADAPTER_CONFIG).is_file()


def saves_trained(plan: Plan, task: Task) -> bool:
    """Returns whether the model's files leave out the frozen weights."""
    from fluffle.worker.tasks.torch.task import TorchTask, loading_of

    of_task = loading_of(task).save if isinstance(task, TorchTask) else None
    return (plan.training.save or of_task) == "trained"


def saved_model(folder: Path, best: bool = False) -> Path | None:
    """Returns the file or the folder of the result or the best version, if there is one."""
    return next(filter(Path.exists, (folder / name for name in model_names(best))), None)


def saved_shared(folder: Path) -> Path | None:
    """Returns the file or the folder of the weights that clients with own models share."""
    stems = (SHARED, f"{SHARED}-{TRAINED}")
    names = [f"{SHARED}-{ADAPTER}", *(stem + suffix for stem in stems for suffix in _SUFFIXES)]
    return next(filter(Path.exists, (folder / name for name in names)), None)


def model_names(best: bool) -> list[str]:
    """Returns the names that the file or the folder of the result or the best version can have."""
    prefix = BEST if best else ""
    stems = (prefix + TRAINED, "best" if best else "model")
    return [prefix + ADAPTER, *(stem + suffix for stem in stems for suffix in _SUFFIXES)]
