"""What PyTorch keeps for a whole process: its device and its threads."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

import torch


@cache
def device() -> torch.device:
    """Returns the device on which this process trains."""
    if torch.cuda.is_available():
        # Otherwise cuDNN may choose kernels whose results differ from run to run. With
        # ``benchmark``, the user has asked for the fastest kernels instead.
        if not torch.backends.cudnn.benchmark:
            torch.backends.cudnn.deterministic = True
        return torch.device("cuda")
    hides_gpus = os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")
    if torch.backends.mps.is_available() and not hides_gpus:
        return torch.device("mps")
    return torch.device("cpu")


def gpu_name() -> str | None:
    """Returns the model of the GPU on which this process trains, or None."""
    if device().type == "cuda":
        return str(torch.cuda.get_device_name())
    return "Apple MPS" if device().type == "mps" else None


def use_one_core() -> None:
    """From now on, each operation of this thread uses one core. With more cores, the bytes of a
    result would depend on their number.
    """
    if torch.get_num_threads() != 1:  # setting the number empties the caches of kernels
        torch.set_num_threads(1)


@contextmanager
def on_one_core() -> Iterator[None]:
    """Like ``use_one_core``, for a thread that may be the user's own, and gets its cores back."""
    cores = torch.get_num_threads()
    use_one_core()
    try:
        yield
    finally:
        if cores != 1:
            torch.set_num_threads(cores)
