"""Asks NVIDIA's or AMD's driver which GPUs this process may use, without importing an engine.

The driver reads ``CUDA_VISIBLE_DEVICES`` only once in a process, and does not survive a fork. So a
short separate process asks for the GPUs. It runs this file, which imports nothing of Fluffle.
"""

import ctypes
import json
import os
import subprocess
import sys
from functools import cache
from importlib.machinery import PathFinder
from pathlib import Path
from typing import NamedTuple

#: The driver's answers that mean that there is no GPU: no device, and a library for linking only.
_NO_GPU = (100, 34)
#: The numbers of the driver's attributes for the major and the minor compute capability.
_CAPABILITY = (75, 76)
#: How long the driver may take to wake up all GPUs, in seconds.
_WAKES_S = 60.0
_NVIDIA = "libcuda.so.1"
#: The variable that hides GPUs. AMD's driver reads it, too, unless its own variable is set.
VISIBLE = "CUDA_VISIBLE_DEVICES"
_AMD_VISIBLE = "HIP_VISIBLE_DEVICES"


class GpuInfo(NamedTuple):
    """One GPU."""

    #: The GPU's model, such as "NVIDIA L4".
    name: str
    #: A text that no other GPU has, and that is the same in all containers of a machine.
    identity: str
    #: NVIDIA's compute capability without its point, such as 75. 0: unknown.
    capability: int = 0


class Gpus(NamedTuple):
    """The driver's answer."""

    visible: tuple[GpuInfo, ...] = ()
    #: The driver's error, if a driver is installed but does not work.
    error: str = ""


#: The number of the GPU that ``hide_other_gpus`` has left visible.
_kept: int | None = None


def gpus() -> Gpus:
    """Returns the GPUs that this process can use."""
    found = _gpus_at_start()
    return found if _kept is None else Gpus((found.visible[_kept],))


def chosen_names() -> list[str] | None:
    """Returns the numbers or UUIDs of the GPUs that a variable has chosen. None: all GPUs."""
    chosen = os.environ.get(VISIBLE)
    if amd_library() is not None:
        chosen = os.environ.get(_AMD_VISIBLE, chosen)
    return None if chosen is None else [name.strip() for name in chosen.split(",")]


def hide_other_gpus(number: int) -> None:
    """Hide all other GPUs from an engine that starts later, and from this process's children."""
    global _kept
    names = chosen_names()
    variable = VISIBLE if amd_library() is None else _AMD_VISIBLE
    os.environ[variable] = str(number) if names is None else names[number]
    _kept = number


@cache
def _gpus_at_start() -> Gpus:
    library = amd_library()
    if library is None and _driver() is None:
        return Gpus()
    try:
        command = [sys.executable, "-I", "-S", __file__, library or _NVIDIA]
        answer = subprocess.run(command, capture_output=True, check=True, timeout=_WAKES_S)
    except OSError, subprocess.SubprocessError:
        return Gpus(error="it does not answer")
    visible, error = json.loads(answer.stdout)
    return Gpus(tuple(GpuInfo(*gpu) for gpu in visible), error)


@cache
def amd_library() -> str | None:
    """Returns a library of PyTorch's build for AMD, which is linked to the driver that it uses."""
    torch = PathFinder.find_spec("torch")
    if torch is None or torch.origin is None:
        return None
    library = Path(torch.origin).parent / "lib" / "libc10_hip.so"
    return str(library) if library.exists() else None


def free_bytes() -> int | None:
    """Returns the free memory of the GPU that the engine already uses. None: unknown."""
    return _memory()[0]


def room_bytes() -> int:
    """Like ``free_bytes``, but a GPU that does not tell its free memory counts as a small one."""
    free = free_bytes()
    return 2**30 if free is None else free


def total_bytes() -> int | None:
    """Like ``free_bytes``, but returns all memory of the GPU."""
    return _memory()[1]


def _memory() -> tuple[int, int] | tuple[None, None]:
    driver = _driver()
    context = ctypes.c_void_p()
    if driver is None or driver.cuDevicePrimaryCtxRetain(ctypes.byref(context), 0):
        return None, None
    free = ctypes.c_size_t()
    total = ctypes.c_size_t()
    driver.cuCtxPushCurrent_v2(context)
    failed = driver.cuMemGetInfo_v2(ctypes.byref(free), ctypes.byref(total))
    driver.cuCtxPopCurrent_v2(ctypes.byref(context))
    driver.cuDevicePrimaryCtxRelease_v2(0)
    return (None, None) if failed else (free.value, total.value)


def cuda_of_driver() -> int | None:
    """Returns the newest major version of CUDA that NVIDIA's driver runs. None: no driver."""
    driver = _driver()
    version = ctypes.c_int()
    if driver is None or driver.cuDriverGetVersion(ctypes.byref(version)):
        return None
    return version.value // 1000


def _driver() -> ctypes.CDLL | None:
    try:
        return ctypes.CDLL(_NVIDIA)
    except OSError:
        return None


def _query_driver(library: str) -> Gpus:
    driver = ctypes.CDLL(library)
    prefix = "cu" if library == _NVIDIA else "hip"
    get_count = driver.cuDeviceGetCount if library == _NVIDIA else driver.hipGetDeviceCount
    count = ctypes.c_int()
    code = driver[f"{prefix}Init"](0) or get_count(ctypes.byref(count))
    if code in _NO_GPU:
        return Gpus()
    if code:
        return Gpus(error=f"{'CUDA' if library == _NVIDIA else 'HIP'} error {code}")
    return Gpus(tuple(_gpu(driver, prefix, number) for number in range(count.value)))


def _gpu(driver: ctypes.CDLL, prefix: str, number: int) -> GpuInfo:
    """prefix: begins the names of the driver's functions."""
    device = ctypes.c_int()
    name, bus, uuid = (ctypes.create_string_buffer(size) for size in (100, 32, 16))
    driver[f"{prefix}DeviceGet"](ctypes.byref(device), number)
    driver[f"{prefix}DeviceGetName"](name, len(name), device)
    driver[f"{prefix}DeviceGetPCIBusId"](bus, len(bus), device)
    driver[f"{prefix}DeviceGetUuid"](uuid, device)
    major, minor = parts = ctypes.c_int(), ctypes.c_int()
    if prefix == "cu" and hasattr(driver, "cuDeviceGetAttribute"):
        for part, attribute in zip(parts, _CAPABILITY, strict=True):
            driver.cuDeviceGetAttribute(ctypes.byref(part), attribute, device)
    identity = f"{bus.value.hex()}-{uuid.raw.hex()}"
    return GpuInfo(name.value.decode(errors="replace"), identity, 10 * major.value + minor.value)


if __name__ == "__main__":
    print(json.dumps(_query_driver(sys.argv[1])))
