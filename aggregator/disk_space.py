"""Checks before training whether the disk has space for the stored updates, and for the last
update of each client.
"""

import math
import shutil
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fluffle.base.sizes import human_bytes
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.tensors import Spec

#: The approximate size of a message without its tensors.
_HEAD_BYTES = 1024
#: Besides the newest versions, a run keeps the best one, and those that are being evaluated.
_EVALUATED = 9


@dataclass(frozen=True, slots=True)
class Disk:
    """The disk on which a strategy keeps the clients' last updates, as it was at the start."""

    folder: Path
    free_bytes: int = 0
    #: How many models the run may store besides.
    other_models: int = 0
    #: Whether a checkpoint keeps the files that the run has replaced since.
    is_simulation: bool = False
    #: If the last and the new updates of all clients have at most this size, they stay in memory.
    memory_bytes: int = 0
    #: Whether the run folder must fit into the broker's log.
    is_replicated: bool = False
    #: The ledger's folder of weights; None if no ledger records the updates.
    weights_folder: Path | None = None

    def needed_bytes(self, clients: int, model_bytes: int) -> int:
        """Returns how large the run folder may become with this many clients."""
        return model_bytes * (self._for_each_client * clients + self._others)

    def room(self, model_bytes: int) -> int:
        """Returns for how many clients the disk is large enough."""
        return max(0, self.free_bytes // model_bytes - self._others) // self._for_each_client

    @property
    def _for_each_client(self) -> int:
        """A client's earlier update is deleted only when a version has the next one."""
        return 3 if self.is_simulation else 2

    @property
    def _others(self) -> int:
        return self.other_models * (2 if self.is_simulation else 1)


def models_in_version(experiment: Experiment) -> int:
    """Returns the size of a stored version in models. The default stores its momentum with it,
    and the step of a round that may go on.
    """
    if experiment.has_rounds:
        return 2 if experiment.has_grace and experiment.awaits_trainings else 3
    has_momentum = getattr(experiment.aggregation, "has_momentum", False)
    return 2 if has_momentum and experiment.participation.mode == "concurrent" else 1


def other_models(experiment: Experiment, older_versions: int) -> int:
    """Returns how many models a run may store besides the clients' last and new updates."""
    stop = experiment.experiment
    versions = experiment.aggregation.keep_versions + _EVALUATED + older_versions
    models = models_in_version(experiment) * min(versions, stop.versions + 1)
    if experiment.aggregation.keep_updates and not _may_end_sooner(experiment):
        models += stop.versions * experiment.quorum
    return models


def free_bytes(folder: Path) -> int:
    """Returns the free space of the folder's disk; 0 if the file system does not tell it."""
    try:
        return shutil.disk_usage(folder).free
    except OSError:
        return 0


def space_for_updates(
    experiment: Experiment, folder: Path, update: Spec, kept: int, kept_bytes: int
) -> str:
    """Check that the disk has space for the updates that the run will store. Returns a line that
    names the needed and the free space.

    An update's expected size is the mean size of the stored updates. If no update is stored yet,
    the expected size is the size of ``update``. Raises: UserError if there is too little space for
    the whole run, and the run has no limit that could end it earlier.
    """
    stop = experiment.experiment
    tensors = sum(np.dtype(dtype).itemsize * math.prod(shape) for dtype, shape in update.values())
    size = kept_bytes // kept if kept else _HEAD_BYTES + tensors
    updates = max(0, stop.versions * experiment.quorum - kept)
    free = shutil.disk_usage(folder).free
    is_short = updates * size > free
    space = f"Only {human_bytes(free)}" if is_short else human_bytes(free)
    line = (
        f"aggregation.keep_updates archives up to {human_bytes(updates * size)}: {updates} "
        f"updates of {human_bytes(size)}. {space} are free in {folder}"
    )
    if is_short and not _may_end_sooner(experiment):
        raise UserError(
            f"{line}. Free some space, choose another --out, reduce experiment.versions, or set "
            "aggregation.keep_updates = false."
        )
    return line


def _may_end_sooner(experiment: Experiment) -> bool:
    stop = experiment.experiment
    return stop.stops_by_results or stop.max_minutes is not None
