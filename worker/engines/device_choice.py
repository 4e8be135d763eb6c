"""Tells on which device this process trains, insists on a GPU, and chooses among several."""

import logging
import os
import secrets
import sys
from functools import cache
from itertools import count
from pathlib import Path

from filelock import BaseFileLock, FileLock, Timeout

from fluffle.schemas import UserError
from fluffle.worker.engines.gpu_discovery import (
    VISIBLE,
    GpuInfo,
    amd_library,
    chosen_names,
    gpus,
    hide_other_gpus,
)
from fluffle.worker.engines.gpu_faults import UnusableGpu, check_kernels
from fluffle.worker.engines.gpu_records import GPUS_FOLDER
from fluffle.worker.engines.interface import Engine
from fluffle.worker.engines.nvidia_driver import why_hidden, why_too_old, why_unsupported

_log = logging.getLogger(__name__)

#: If this environment variable is true, the process ends instead of training on the CPU.
REQUIRE_GPU = "FLUFFLE_REQUIRE_GPU"
#: The worker's number of slots, for the remedies in errors. The slots' processes inherit it.
SLOTS = "FLUFFLE_SLOTS"
CPU = "CPU"

_device: str | None = None
#: This process's place on a GPU. The system frees it when the process ends in any way.
_seats: list[BaseFileLock] = []


def device_in_use() -> str | None:
    """Returns the device of this process's newest trainer, such as "GPU 0 (NVIDIA L4)". Returns
    None if there is no trainer yet, or if the task trains with its own code.
    """
    return _device


def use_device(engine: Engine | None) -> None:
    """Find the device on which this engine trains. Imports the engine. None: no engine is known.

    Raises: UnusableGpu if the GPU cannot compute, or if one is required and there is none.
    """
    global _device
    if engine is not None and engine.chooses_device:
        _device = _device_of(engine)
        return
    if requires_gpu() and not gpus().visible:
        raise _no_gpu(_why_no_gpu())
    _device = None


def say_device(engine: Engine) -> None:
    """Log the device of a service that starts."""
    if not engine.chooses_device:
        use_device(engine)
        _log.info("The task's own code chooses the device on which it trains.")
    elif requires_gpu() or "keras" in sys.modules or not engine.uses_keras:
        use_device(engine)
        if _device == CPU:
            _log.info("This process uses the CPU.")
    elif gpus().visible:
        _log.info("This process has a GPU. It checks the GPU as soon as a run needs Keras.")
    else:
        _log.info("This process uses the CPU.")


def requires_gpu() -> bool:
    """Returns whether the user forbids to train on the CPU."""
    value = os.environ.get(REQUIRE_GPU, "").strip().lower()
    if value in ("1", "true", "t", "yes", "y", "on"):
        return True
    if value in ("", "0", "false", "f", "no", "n", "off"):
        return False
    raise UserError(f"{REQUIRE_GPU}={value} must be 1 or 0")


def take_gpu(folder: Path) -> None:
    """Of several visible GPUs, make only the one visible that the fewest processes have taken.
    Call this before the engine is imported.

    folder: the same for all processes that share the GPUs. They lock files in it.
    """
    names = chosen_names()
    visible = gpus().visible if names is None else gpus().visible[: len(names)]
    if len(visible) < 2:
        return
    try:
        number = _free_gpu(visible, folder / GPUS_FOLDER)
    except OSError as error:
        number = secrets.randbelow(len(visible))
        _log.warning(f"The GPU is chosen at random, because {folder} cannot be used: {error}")
    hide_other_gpus(number)


def _free_gpu(visible: tuple[GpuInfo, ...], folder: Path) -> int:
    folder.mkdir(parents=True, exist_ok=True)
    for row in count():
        for number, gpu in enumerate(visible):
            seat = FileLock(folder / f"{gpu.identity}-{row}", thread_local=False)
            try:
                seat.acquire(timeout=0)
            except Timeout:
                continue
            _seats.append(seat)
            return number
    raise AssertionError("count() never ends")


def _device_of(engine: Engine) -> str:
    device = _detect_device(engine)
    if device == CPU and requires_gpu():
        raise _no_gpu(_why_unused(engine) if gpus().visible else _why_no_gpu())
    return device


@cache
def _detect_device(engine: Engine) -> str:
    """Returns the engine's device. Logs once if it is a GPU, or if one stays unused."""
    if (name := engine.gpu_name()) is not None:
        check_kernels(engine)
        first = (chosen_names() or ["0"])[0]
        device = f"GPU {first} ({name})" if first.isdecimal() else f"GPU ({name})"
        _log.info(f"This process uses {device}.")
        return device
    if requires_gpu():
        return CPU  # the error names the cause
    if gpus().visible:
        unused = f"This process uses the CPU, not the GPU {gpus().visible[0].name}"
        _log.warning(f"{unused}: {_why_unused(engine)}")
    elif gpus().error or why_hidden():
        _log.warning(f"This process uses the CPU: {_why_no_gpu()}")
    return CPU


def _why_unused(engine: Engine) -> str:
    return why_too_old(engine) or why_unsupported(engine) or engine.why_no_gpu()


def _why_no_gpu() -> str:
    if amd_library() is not None:
        cause = gpus().error or "no GPU is visible"
        return f"this build of PyTorch cannot use an AMD GPU ({cause}). Check ROCm with rocminfo."
    if error := gpus().error:
        return f"NVIDIA's driver does not work ({error}). Check the driver with nvidia-smi."
    if VISIBLE in os.environ:
        return f"no GPU is visible with {VISIBLE}={os.environ[VISIBLE]!r}. Check this variable."
    return why_hidden() or (
        "no NVIDIA GPU was found. Install NVIDIA's driver, and for containers also the NVIDIA "
        "Container Toolkit."
    )


def _no_gpu(why: str) -> UnusableGpu:
    return UnusableGpu(f"a GPU is required (--require-gpu, {REQUIRE_GPU}), but {why}")
