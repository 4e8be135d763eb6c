"""Makes ``torch.cuda`` or ``torch.mps`` answer as if the GPU were there."""

import os
from functools import cache
from types import ModuleType, SimpleNamespace
from typing import Any

from standin.gpu import held, library


@cache  # NVIDIA's driver reads the variable only once
def _visible_gpus() -> int:
    return int(os.environ.get("CUDA_VISIBLE_DEVICES") not in ("", "-1"))


def _as_cuda(torch: ModuleType, generator: Any) -> None:
    cuda = torch.cuda
    properties = SimpleNamespace(name="stand-in", major=8, minor=0, total_memory=16 << 30)

    def initialise() -> None:
        assert cuda.is_available(), "No CUDA GPUs are available"
        cuda.default_generators = (generator,)
        cuda._queued_calls.clear()  # they check the GPU's architecture

    def get_device_properties(device: Any = None) -> SimpleNamespace:
        cuda._lazy_init()
        return properties

    torch._C._cuda_getDeviceCount = cuda.device_count = _visible_gpus
    torch._C._cuda_init = initialise
    torch._C._cuda_getDevice = lambda: 0
    torch._C._cuda_getCurrentRawStream = lambda device: 0
    torch._C._cuda_setDevice = lambda device: None
    cuda._cudart = object()
    cuda._exchange_device = cuda._maybe_exchange_device = lambda device: 0
    cuda.get_device_properties = get_device_properties
    cuda.is_current_stream_capturing = cuda.graphs.is_current_stream_capturing = lambda: False
    cuda.synchronize = lambda device=None: library().standin_wait()
    cuda.memory_allocated = lambda device=None: held()


def _as_mps(torch: ModuleType, generator: Any) -> None:
    torch._C._has_mps = True
    torch._C._mps_is_available = torch.backends.mps.is_available = cache(lambda: True)
    torch.backends.mps.is_macos_or_newer = lambda major, minor: True
    torch._C._mps_get_default_generator = lambda: generator


DEVICES = {"cuda": _as_cuda, "mps": _as_mps}
