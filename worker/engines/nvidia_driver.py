"""Finds two reasons for which a process cannot use NVIDIA's driver: its age, and a container."""

from __future__ import annotations

from pathlib import Path

from fluffle.worker.engines.gpu_discovery import cuda_of_driver

#: For each major version of CUDA, the oldest driver, from NVIDIA's "Minor Version Compatibility".
OLDEST_DRIVERS = {12: 525, 13: 580}


def why_too_old(cuda: int | None) -> str:
    """Returns why the driver cannot run this major version of CUDA, and what to do; or ""."""
    if cuda is None or (supported := cuda_of_driver()) is None or supported >= cuda:
        return ""
    newer = f"driver {OLDEST_DRIVERS[cuda]} or newer" if cuda in OLDEST_DRIVERS else "a newer one"
    return (
        f"NVIDIA's driver supports only CUDA {supported}, but the engine is built for CUDA {cuda}. "
        f"Install {newer}, or a build of the engine for CUDA {supported}."
    )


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
