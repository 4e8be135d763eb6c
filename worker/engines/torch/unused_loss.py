"""Sees in a trial whether a task's own ``step`` uses the task's ``loss``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from fluffle.worker.checks.model_warnings import log
from fluffle.worker.tasks.torch.task import TorchTask, has_step


class _Watched:
    """Stands for a loss, and notes whether it is used."""

    def __init__(self, loss: Any) -> None:
        self._loss = loss
        self.is_used = False

    def __call__(self, *args: Any, **options: Any) -> Any:
        self.is_used = True
        return self._loss(*args, **options)

    def __getattr__(self, name: str) -> Any:
        self.is_used = True
        return getattr(self._loss, name)


@contextmanager
def watching_loss(task: TorchTask) -> Iterator[None]:
    """Warn if a training step inside this context does not use ``loss``. No other thread may run
    the task's code meanwhile.
    """
    loss: Any = task.loss
    is_computed = isinstance(getattr(type(task), "loss", None), property)
    if loss is None or is_computed or not has_step(task):
        yield
        return
    attributes = vars(task)
    is_own = "loss" in attributes
    attributes["loss"] = watched = _Watched(loss)
    try:
        yield
    finally:
        if attributes["loss"] is watched:
            del attributes["loss"]
            if is_own:
                attributes["loss"] = loss
    if not watched.is_used:
        log.warning(
            "step() has computed a loss without self.loss, so loss seems to have no effect. Call "
            "self.loss in step(), or remove loss."
        )
