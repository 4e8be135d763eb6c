"""Lets an operation of PyTorch fail on the stand-in for a GPU."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch


@contextmanager
def failing(operation: str, error: str) -> Iterator[None]:
    def fail(*arguments: Any) -> None:
        raise RuntimeError(error)

    with torch.library._scoped_library("aten", "IMPL") as aten:
        aten.impl(operation, fail, "AutogradCUDA")
        yield
