"""A trainer that does once what a user's code might do."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np

from fluffle.schemas import Tensors

WEIGHTS = {"trainable/0": np.zeros(2, np.float32)}


@dataclass
class TrainingResult:
    tensors: Tensors
    metrics: Any = field(default_factory=lambda: {"loss": 1.0})
    examples: int = 1
    seconds: float = 0.0
    finite: bool = False
    extra: ClassVar[Tensors] = {}
    state: ClassVar[Tensors] = {}
    privacy_unit: None = None


class UsersTrainer:
    """Does what a user's code does once, the first time; then it is well."""

    def __init__(self, code: Callable[[], None] | None, metrics: Any = None) -> None:
        self._codes = [code] if code else []
        self._metrics = [metrics] if metrics else []

    def _act(self) -> None:
        if self._codes:
            self._codes.pop()()

    def initial(self) -> Tensors:
        self._act()
        return WEIGHTS

    def train(self, base: Tensors, *_: Any) -> TrainingResult:
        self._act()
        moved = {name: array + np.float32(1) for name, array in base.items()}
        return TrainingResult(moved, self._metrics.pop() if self._metrics else {"loss": 1.0})

    def evaluate(self, weights: Tensors, _: Any = None) -> tuple[Any, int]:
        self._act()
        return (self._metrics.pop() if self._metrics else {"loss": 1.0}), 1
