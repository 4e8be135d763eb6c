"""Learns on trial batches what a task's own code needs, and what its loss and its outputs are."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

import numpy as np
import torch

from fluffle.base.generators import seeded
from fluffle.worker.engines.torch.batches import Way, given_targets
from fluffle.worker.engines.torch.objective import Findings
from fluffle.worker.engines.torch.watching import LabelUses
from fluffle.worker.engines.torch.ways import first_working, ways_of
from fluffle.worker.tasks.by_client import Indices
from fluffle.worker.tasks.torch.task import TorchTask, has_collate

if TYPE_CHECKING:
    from fluffle.worker.engines.torch.trainer import TorchTrainer

#: If a batch has each example twice, a sum grows by a factor in this range, in spite of dropout.
_DOUBLED = (1.5, 2.7)
#: The share by which losses may differ only because of their dtypes.
_ROUNDING = 1e-2
#: With so many seeds, a number of random masks shows that it is random.
_SEEDS = 8

_found: WeakKeyDictionary[TorchTask, dict[tuple[str, bool, int], Findings]] = WeakKeyDictionary()


def findings_of(
    trainer: TorchTrainer, part: str, training: bool, reset: Callable[[], None]
) -> Findings:
    """Returns the findings for trainings or evaluations with these examples. A process makes the
    trial once.

    reset: gives the model its first weights, in this mode.
    """
    known = _found.setdefault(trainer.task, {})
    key = (part, training, trainer.batch_size(training))
    if key not in known:
        known[key] = _Trial(trainer, part, training, reset).findings()
    return known[key]


def trial_indices(trainer: TorchTrainer, part: str, training: bool) -> Indices:
    """Returns the examples of a trial batch. It is no larger than the batches of the run."""
    count = len(trainer.batches(part))
    of_client = math.ceil(count / max(1, trainer.task.clients)) if training else count
    return np.arange(min(trainer.batch_size(training), of_client), dtype=np.int32)


class _Trial:
    def __init__(
        self, trainer: TorchTrainer, part: str, training: bool, reset: Callable[[], None]
    ) -> None:
        self._trainer = trainer
        self._objective = trainer.objective
        self._part = part
        self._training = training
        self._has_gradients = training
        self._reset = reset
        self._indices = trial_indices(trainer, part, training)
        # What the newest batch has shown about its labels.
        self._uses: LabelUses | None = None
        self._has_bytes = False

    def findings(self) -> Findings:
        task = self._trainer.task
        objective = self._objective
        ways = ways_of(task, self._part, self._trainer.model)
        objective.findings = Findings()
        # A collate may join the targets of its items, so that their number differs.
        is_known = not objective.has_own_loss and (objective.takes_classes or not has_collate(task))
        if is_known and len(ways) == 1:
            return Findings()
        way = first_working(ways, lambda way: self._run(way, self._indices))
        if way is not None and self._overflows(way):
            way = way._replace(converts=True)
        found = Findings(ways[0] if way is None else way)
        if way is not None and (not is_known or way.uses_training_step):
            found = self._with_divisor(self._with_classes(found))
        self._reset()
        return found

    def _run(self, way: Way, indices: Indices, draw: int = 0) -> tuple[float, float | None]:
        """Returns the loss of these examples, and its divisor if it has one. draw: selects other
        random numbers.
        """
        trainer = self._trainer
        self._reset()
        self._objective.findings = Findings(way, divides=True)
        batches = trainer.batches(self._part, way)
        with (
            seeded((trainer.plan.seed + draw) % 2**32),
            torch.set_grad_enabled(self._has_gradients),
        ):
            batch = batches.take(indices)
            if self._training:
                batch = batch._replace(x=trainer.task.augment(batch.x))
            labels = given_targets(batch)
            self._has_bytes = getattr(labels, "dtype", None) == torch.uint8
            self._uses = LabelUses(labels, batch.y) if isinstance(labels, torch.Tensor) else None
            with trainer.allowing(len(indices)), self._uses or nullcontext():
                loss = trainer.loss_of(batch)
            if self._training and loss.requires_grad:  # some losses refuse a dtype only here
                loss.backward()
                trainer.model.zero_grad()
        divisor = self._objective.divisor
        return float(loss.detach()), None if divisor is None else float(divisor)

    def _overflows(self, way: Way) -> bool:
        """Returns whether targets in bytes give ``step`` a wrong value, as in ``2 * y - 1``."""
        if not (self._objective.has_step and self._has_bytes):
            return False
        converted = math.nan
        with suppress(Exception):
            converted, _ = self._run(way._replace(converts=True), self._indices)
        loss, _ = self._run(way, self._indices)
        return abs(loss - converted) > _ROUNDING * abs(converted) and self._repeats(way, loss)

    def _repeats(self, way: Way, loss: float) -> bool:
        return self._run(way, self._indices)[0] == loss

    def _with_classes(self, found: Findings) -> Findings:
        outputs = self._objective.outputs
        if self._uses is None or not isinstance(outputs, torch.Tensor) or outputs.ndim < 2:
            return found
        has_classes = outputs.shape[1] > 1 and outputs.shape[1] in self._uses.widths
        return found._replace(has_classes=has_classes, ignored=self._uses.ignored)

    def _with_divisor(self, found: Findings) -> Findings:
        """With each example twice, a mean has twice the divisor, and a sum twice the value."""
        half = self._indices[: len(self._indices) // 2]
        if not len(half) and self._training and self._trainer.plan.training.micro_batch_size:
            half = self._indices  # the gradient depends on the answer
            self._has_gradients = False  # then two examples need less memory than a training of one
        with suppress(Exception):  # the code may take only whole batches
            if len(half):
                loss, divisor = self._run(found.way, half)
                doubled, its_divisor = self._run(found.way, np.tile(half, 2))
                if divisor is not None and its_divisor is not None:
                    is_doubled = its_divisor == divisor == 0 or _is_doubled(divisor, its_divisor)
                    if is_doubled or self._has_random_divisor(found.way, divisor, half):
                        return found._replace(divides=True)
                return found._replace(sums=_is_doubled(loss, doubled))
        return found._replace(divides=True)

    def _has_random_divisor(self, way: Way, divisor: float, indices: Indices) -> bool:
        """A ``collate`` that masks tokens at random gives each example another count each time."""
        return any(self._run(way, indices, draw)[1] != divisor for draw in range(1, _SEEDS))


def _is_doubled(first: float, second: float) -> bool:
    least, most = _DOUBLED
    return first != 0 and least < second / first < most
