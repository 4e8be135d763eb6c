"""Adds the GPU when PyTorch is imported, so that other processes start as quickly as usual."""

import ctypes
import warnings
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

from standin.devices import DEVICES
from standin.gpu import library
from standin.operations import add_missing_operations


@dataclass
class TorchFinder:
    #: A key of ``DEVICES``.
    kind: str

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == "torch" else None
        if spec is not None:
            spec.loader = _Loader(spec.origin, self.kind)
        return spec


class _Loader(SourceFileLoader):
    def __init__(self, path: str, kind: str) -> None:
        super().__init__("torch", path)
        self.kind = kind

    def exec_module(self, torch: ModuleType) -> None:
        libraries = Path(self.path).parent / "lib"
        ctypes.CDLL(str(libraries / "libtorch_global_deps.so"), ctypes.RTLD_GLOBAL)
        # The last kernels and hooks count, so those of a build for CUDA must come first.
        ctypes.CDLL(str(libraries / "libtorch.so"))
        library().standin_start(self.kind == "mps")
        warnings.filterwarnings("ignore", "(?s).*Overriding a previously registered kernel")
        super().exec_module(torch)
        generator = torch.Generator()
        library().standin_generator(generator._cdata)
        DEVICES[self.kind](torch, generator)
        add_missing_operations(torch, self.kind)
