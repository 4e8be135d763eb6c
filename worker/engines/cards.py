"""Asks NVIDIA's or AMD's driver which cards this process may use, without importing an engine.

The driver reads ``CUDA_VISIBLE_DEVICES`` only once in a process, and does not survive a fork. So a
short separate process asks for the cards. It runs this file, which imports nothing of Fluffle.
"""

from __future__ import annotations

import ctypes
import json
import os
import subprocess
import sys
from functools import cache
from importlib.machinery import PathFinder
from pathlib import Path
from typing import NamedTuple

#: The driver's answers that mean that there is no card: no device, and a library for linking only.
_NO_CARD = (100, 34)
#: How long the driver may take to wake up all cards, in seconds.
_WAKES_S = 60.0
_NVIDIA = "libcuda.so.1"
#: The variable that hides cards. AMD's driver reads it, too, unless its own variable is set.
VISIBLE = "CUDA_VISIBLE_DEVICES"
_AMD_VISIBLE = "HIP_VISIBLE_DEVICES"


class Card(NamedTuple):
    """One GPU."""

    #: The card's model, such as "NVIDIA L4".
    name: str
    #: A text that no other card has, and that is the same in all containers of a machine.
    identity: str


class Cards(NamedTuple):
    """The driver's answer."""

    visible: tuple[Card, ...] = ()
    #: The driver's error, if a driver is installed but does not work.
    error: str = ""


#: The number of the card that ``keep_only`` has left visible.
_kept: int | None = None


def cards() -> Cards:
    """Returns the cards that this process can use."""
    found = _at_start()
    return found if _kept is None else Cards((found.visible[_kept],))


def chosen_names() -> list[str] | None:
    """Returns the numbers or UUIDs of the cards that a variable has chosen. None: all cards."""
    chosen = os.environ.get(VISIBLE)
    if amd_library() is not None:
        chosen = os.environ.get(_AMD_VISIBLE, chosen)
    return None if chosen is None else [name.strip() for name in chosen.split(",")]


def keep_only(number: int) -> None:
    """Hide all other cards from an engine that starts later, and from this process's children."""
    global _kept
    names = chosen_names()
    variable = VISIBLE if amd_library() is None else _AMD_VISIBLE
    os.environ[variable] = str(number) if names is None else names[number]
    _kept = number


@cache
def _at_start() -> Cards:
    library = amd_library()
    if library is None and _driver() is None:
        return Cards()
    try:
        command = [sys.executable, "-I", "-S", __file__, library or _NVIDIA]
        answer = subprocess.run(command, capture_output=True, check=True, timeout=_WAKES_S)
    except (OSError, subprocess.SubprocessError):
        return Cards(error="it does not answer")
    visible, error = json.loads(answer.stdout)
    return Cards(tuple(Card(*card) for card in visible), error)


@cache
def amd_library() -> str | None:
    """Returns a library of PyTorch's build for AMD, which is linked to the driver that it uses."""
    torch = PathFinder.find_spec("torch")
    if torch is None or torch.origin is None:
        return None
    library = Path(torch.origin).parent / "lib" / "libc10_hip.so"
    return str(library) if library.exists() else None


def free_bytes() -> int | None:
    """Returns the free memory of the card that the engine already uses. None: unknown."""
    driver = _driver()
    context = ctypes.c_void_p()
    if driver is None or driver.cuDevicePrimaryCtxRetain(ctypes.byref(context), 0):
        return None
    free = ctypes.c_size_t()
    total = ctypes.c_size_t()
    driver.cuCtxPushCurrent_v2(context)
    failed = driver.cuMemGetInfo_v2(ctypes.byref(free), ctypes.byref(total))
    driver.cuCtxPopCurrent_v2(ctypes.byref(context))
    driver.cuDevicePrimaryCtxRelease_v2(0)
    return None if failed else free.value


def _driver() -> ctypes.CDLL | None:
    try:
        return ctypes.CDLL(_NVIDIA)
    except OSError:
        return None


def _ask(library: str) -> Cards:
    driver = ctypes.CDLL(library)
    prefix = "cu" if library == _NVIDIA else "hip"
    get_count = driver.cuDeviceGetCount if library == _NVIDIA else driver.hipGetDeviceCount
    count = ctypes.c_int()
    code = driver[f"{prefix}Init"](0) or get_count(ctypes.byref(count))
    if code in _NO_CARD:
        return Cards()
    if code:
        return Cards(error=f"{'CUDA' if library == _NVIDIA else 'HIP'} error {code}")
    return Cards(tuple(_card(driver, prefix, number) for number in range(count.value)))


def _card(driver: ctypes.CDLL, prefix: str, number: int) -> Card:
    """prefix: begins the names of the driver's functions."""
    device = ctypes.c_int()
    name, bus, uuid = (ctypes.create_string_buffer(size) for size in (100, 32, 16))
    driver[f"{prefix}DeviceGet"](ctypes.byref(device), number)
    driver[f"{prefix}DeviceGetName"](name, len(name), device)
    driver[f"{prefix}DeviceGetPCIBusId"](bus, len(bus), device)
    driver[f"{prefix}DeviceGetUuid"](uuid, device)
    return Card(name.value.decode(errors="replace"), f"{bus.value.hex()}-{uuid.raw.hex()}")


if __name__ == "__main__":
    print(json.dumps(_ask(sys.argv[1])))
