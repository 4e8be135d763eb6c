"""Finds why a process cannot use NVIDIA's GPU: the driver's age, the GPU's, or a container.

With a driver that is older than the CUDA release, NVIDIA promises only a limited set of features:
https://docs.nvidia.com/deploy/cuda-compatibility/minor-version-compatibility.html
"""

import re
from importlib import metadata
from pathlib import Path

from fluffle.worker.engines.gpu_discovery import cuda_of_driver, gpus
from fluffle.worker.engines.interface import Engine

#: For each major version of CUDA, the oldest driver, from NVIDIA's "Minor Version Compatibility".
OLDEST_DRIVERS = {12: 525, 13: 580}
#: CUDA 13 and this release of cuDNN begin with Turing, whose compute capability is 7.5.
_CUDNN_FROM_TURING = (9, 11)
_VOLTA, _TURING = 70, 75
#: TensorFlow has failed on these GPUs, such as the RTX 5090 (tensorflow#99592).
_BLACKWELL = 100


def runs_no_build(cuda: int | None) -> bool:
    """Returns whether a driver is too old for every build on PyPI that Fluffle supports.

    cuda: the driver's newest major version.
    """
    return 0 < (cuda or 0) < min(OLDEST_DRIVERS)


def older_torch(cuda: int | None, capability: int) -> str:
    """Returns the requirement of a PyTorch from PyPI for this driver and GPU; "" if no older one
    fits better. 2.11 needs CUDA 13, and no build for this Python has the GPUs before Volta.

    cuda: the driver's newest major version. capability: as in ``GpuInfo``.
    """
    if 0 < capability < _VOLTA:
        return ""
    return "torch<2.11" if 0 < capability < _TURING or cuda == 12 else ""


def older_cudnn(capability: int) -> str:
    """Like ``older_torch``, for the cuDNN of TensorFlow and JAX."""
    release = ".".join(map(str, _CUDNN_FROM_TURING))
    return f"nvidia-cudnn-cu12<{release}" if 0 < capability < _TURING else ""


def why_too_old(engine: Engine) -> str:
    """Returns why the driver cannot run the engine's build, and what to do; or ""."""
    # Who has a build for CPUs must not be advised one that the driver cannot run.
    cuda = engine.cuda_version() or min(OLDEST_DRIVERS)
    if not (supported := cuda_of_driver()) or supported >= cuda:
        return ""
    newer = f"driver {OLDEST_DRIVERS[cuda]} or newer" if cuda in OLDEST_DRIVERS else "a newer one"
    return (
        f"NVIDIA's driver supports only CUDA {supported}, but {engine.title} needs CUDA "
        f"{cuda}. Use a machine with {newer}{_or_other_build(engine)}."
    )


def why_unsupported(engine: Engine, has_failed: bool = False) -> str:
    """Returns why the GPU is older or newer than the engine's build, and what to do; or "".

    This only explains a failure, because such a GPU may still train some models.
    has_failed: whether it has failed without a task. Not every build names its GPUs.
    """
    if not (gpus().visible and (gpu := gpus().visible[0]).capability):
        return ""
    built = [int(found[0]) for one in engine.architectures() if (found := re.search(r"\d+", one))]
    oldest = max(min(built, default=0), _oldest_of_cudnn(engine))
    has = f"{gpu.name} has compute capability {gpu.capability / 10}"
    if gpu.capability < oldest:
        return (
            f"{has}, but this build of {engine.title} needs {oldest / 10} or more. Use a newer "
            f"GPU, such as a T4, RTX 3090 or A100{_or_other_build(engine)}."
        )
    if built and gpu.capability // 10 > max(built) // 10:
        limit = f"ends at {max(built) / 10}"
    elif has_failed and not built and gpu.capability >= _BLACKWELL:
        limit = "may not support it yet"
    else:
        return ""
    return (
        f"{has}, but this build of {engine.title} {limit}. Use an older GPU, such as an RTX 3090 "
        f"or A100{_or_other_build(engine)}."
    )


def _oldest_of_cudnn(engine: Engine) -> int:
    try:
        release = metadata.version(f"nvidia-cudnn-cu{engine.cuda_version()}")
    except metadata.PackageNotFoundError:
        return 0
    return _TURING if tuple(map(int, release.split(".")[:2])) >= _CUDNN_FROM_TURING else 0


def _or_other_build(engine: Engine) -> str:
    command = engine.other_build(cuda_of_driver() or 0, gpus().visible[0].capability)
    return f", or run {command}" if command and not runs_no_build(cuda_of_driver()) else ""


def why_hidden() -> str:
    """If this is a Docker container without its host's GPU, returns this and what to do; or ""."""
    # Every container sees the host's devices in /sys. Only one with a GPU has the driver's library.
    host_has_gpu = any(Path("/sys/bus/pci/drivers/nvidia").glob("*:*"))
    if not (host_has_gpu and Path("/.dockerenv").exists() and cuda_of_driver() is None):
        return ""
    return (
        "this container has no access to the host's NVIDIA GPU. If you use Fluffle's compose.yaml, "
        "write COMPOSE_FILE=compose.yaml:compose.gpu.yaml into .env. The host needs the NVIDIA "
        "Container Toolkit."
    )
