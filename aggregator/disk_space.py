"""Checks before training whether the disk has space for the stored updates."""

from __future__ import annotations

import math
import shutil
from pathlib import Path

import numpy as np

from fluffle.base.sizes import human_bytes
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.tensors import Spec

#: The approximate size of a message without its tensors.
_HEAD_BYTES = 1024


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
    ends_sooner = stop.stops_by_results or stop.max_minutes is not None
    if is_short and not ends_sooner:
        raise UserError(
            f"{line}. Free some space, choose another --out, reduce experiment.versions, or set "
            "aggregation.keep_updates = false."
        )
    return line
