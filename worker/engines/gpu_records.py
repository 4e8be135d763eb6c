"""Lets the processes on one GPU tell each other facts, through files in the user's state folder."""

import logging

from fluffle.base.logs import WarnOnce
from fluffle.worker.datasets.cache import state_folder
from fluffle.worker.engines.gpu_discovery import gpus
from fluffle.worker.engines.process_records import ProcessRecords

_warn = WarnOnce(logging.getLogger(__name__))

#: The folder for all GPUs in the state folder. Its name is the same in every release.
GPUS_FOLDER = "cards"


class GpuRecords(ProcessRecords):
    """The records of one topic, of all processes that use the same GPU as this process."""

    def __init__(self, topic: str, wait_s: float) -> None:
        identity = next((gpu.identity for gpu in gpus().visible), "unknown")
        super().__init__(
            state_folder() / GPUS_FOLDER / identity / topic,
            wait_s,
            lambda why: _warn(f"This process uses the GPU as if it were alone, because {why}"),
        )
