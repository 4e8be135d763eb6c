"""PyTorch's settings for a whole process, which a script may have changed before a run."""

import sys
from contextlib import suppress
from dataclasses import dataclass, replace

from fluffle.base.global_random import has_torch


@dataclass(frozen=True)
class TorchSettings:
    """The settings that change the result of a training. The defaults are PyTorch's."""

    dtype: str = "float32"
    is_deterministic: bool = False
    only_warns: bool = False
    matmul_precision: str = "highest"
    cudnn_uses_tf32: bool = True
    cudnn_benchmarks: bool = False

    @classmethod
    def here(cls) -> TorchSettings:
        """Returns the settings of this process. It does not import PyTorch."""
        if not has_torch():
            return cls()
        torch = sys.modules["torch"]
        found = cls(
            dtype=str(torch.get_default_dtype()).removeprefix("torch."),
            is_deterministic=torch.are_deterministic_algorithms_enabled(),
            only_warns=torch.is_deterministic_algorithms_warn_only_enabled(),
            cudnn_benchmarks=torch.backends.cudnn.benchmark,
        )
        with suppress(RuntimeError):  # PyTorch refuses to answer if ``fp32_precision`` was set
            found = replace(found, matmul_precision=torch.get_float32_matmul_precision())
        with suppress(RuntimeError):
            found = replace(found, cudnn_uses_tf32=torch.backends.cudnn.allow_tf32)
        return found

    def apply(self) -> None:
        """Give this process these settings. It imports PyTorch only if they differ from its own."""
        if self == TorchSettings.here():
            return
        import torch

        torch.set_default_dtype(getattr(torch, self.dtype))
        torch.use_deterministic_algorithms(self.is_deterministic, warn_only=self.only_warns)
        torch.set_float32_matmul_precision(self.matmul_precision)
        torch.backends.cudnn.allow_tf32 = self.cudnn_uses_tf32
        torch.backends.cudnn.benchmark = self.cudnn_benchmarks
