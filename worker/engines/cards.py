"""Asks NVIDIA's driver which cards this process may use, without importing an engine.

The driver reads ``CUDA_VISIBLE_DEVICES`` only once in a process, and does not survive a fork. So a
short separate process asks for the cards. It runs this file, which imports nothing of Fluffle.
"""

from __future__ import annotations

import ctypes
import json
import subprocess
import sys
from functools import cache
from typing import NamedTuple

#: The driver's answers that mean that there is no card: no device, and a library for linking only.
_NO_CARD = (100, 34)
#: How long the driver may take to wake up all cards, in seconds.
_WAKES_S = 60.0


class Card(NamedTuple):
    """One NVIDIA GPU."""

    #: The card's model, such as "NVIDIA L4".
    name: str
    #: A text that no other card has, and that is the same in all containers of a machine.
    identity: str


class Cards(NamedTuple):
    """The driver's answer."""

    visible: tuple[Card, ...] = ()
    #: The driver's error, if a driver is installed but does not work.
    error: str = ""


@cache
def cards() -> Cards:
    """Returns the cards that this process could use when it first asked."""
    if _driver() is None:
        return Cards()
    try:
        command = [sys.executable, "-I", "-S", __file__]
        answer = subprocess.run(command, capture_output=True, check=True, timeout=_WAKES_S)
    except (OSError, subprocess.SubprocessError):
        return Cards(error="it does not answer")
    visible, error = json.loads(answer.stdout)
    return Cards(tuple(Card(*card) for card in visible), error)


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
        return ctypes.CDLL("libcuda.so.1")
    except OSError:
        return None


def _ask(driver: ctypes.CDLL) -> Cards:
    count = ctypes.c_int()
    code = driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count))
    if code in _NO_CARD:
        return Cards()
    if code:
        return Cards(error=f"CUDA error {code}")
    return Cards(tuple(_card(driver, number) for number in range(count.value)))


def _card(driver: ctypes.CDLL, number: int) -> Card:
    device = ctypes.c_int()
    name, bus, uuid = (ctypes.create_string_buffer(size) for size in (100, 32, 16))
    driver.cuDeviceGet(ctypes.byref(device), number)
    driver.cuDeviceGetName(name, len(name), device)
    driver.cuDeviceGetPCIBusId(bus, len(bus), device)
    driver.cuDeviceGetUuid(uuid, device)
    return Card(name.value.decode(errors="replace"), f"{bus.value.hex()}-{uuid.raw.hex()}")


if __name__ == "__main__":
    print(json.dumps(_ask(ctypes.CDLL("libcuda.so.1"))))
