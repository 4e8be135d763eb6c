"""Groups trainings into bundles, each of which a trainer with several lanes runs in one step.

``bundled`` decides who shares a step, and its caller decides when. A simulation calls it when its
loop needs a result. The slots of a worker call it after a short pause (``BundlingTrainer``).
"""

import threading
import time
from collections.abc import Hashable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from itertools import batched
from typing import Protocol

from fluffle.schemas import Tensors
from fluffle.worker.training.interface import ALL, Job, LocalTrainer, Scope, Stop, TrainingResult

#: The time in seconds that a slot waits for further slots. It is short, because slots with the same
#: model arrive at about the same time.
_JOINS_S = 0.01


class Member(Protocol):
    """A training that may share a step."""

    #: As ``LocalTrainer.shape``.
    shape: Hashable
    #: How long it takes, compared with others.
    length: float


def bundled[M: Member](members: Sequence[M], lanes: int) -> list[list[M]]:
    """Returns bundles with one shape and at most this many members. A step takes as long as its
    longest member, so similar ones share it. Equal ones stay in their order.
    """
    by_shape: dict[Hashable, list[M]] = {}
    for member in sorted(members, key=lambda one: -one.length):
        by_shape.setdefault(member.shape, []).append(member)
    return [[*some] for alike in by_shape.values() for some in batched(alike, lanes, strict=False)]


@dataclass(eq=False)
class _Waiting:
    base: Tensors
    job: Job
    shape: Hashable
    length: float = 0.0
    result: Future[TrainingResult] = field(default_factory=Future)


class BundlingTrainer(LocalTrainer):
    """A trainer for the slots of a worker. Clients that they train at the same time share steps."""

    def __init__(self, trainer: LocalTrainer, at_once: int) -> None:
        """at_once: how many bundles may run at the same time."""
        self._at_once = at_once
        self._trainer = trainer
        self._changed = threading.Condition()
        self._waiting: list[_Waiting] = []
        self._joined_at = 0.0
        self._running = 0

    def initial(self) -> Tensors:
        """As ``LocalTrainer.initial``."""
        return self._trainer.initial()

    def evaluate(self, weights: Tensors, scope: Scope = ALL) -> tuple[dict[str, float], int]:
        """As ``LocalTrainer.evaluate``."""
        return self._trainer.evaluate(weights, scope)

    def train(self, base: Tensors, job: Job, stop: Stop | None = None) -> TrainingResult:
        """As ``LocalTrainer.train``, but ``stop`` does not end a running bundle."""
        own = _Waiting(base, job, self._trainer.shape(job))
        with self._changed:
            self._waiting.append(own)
            self._joined_at = time.monotonic()
            bundle = self._gather(own)
        if bundle:
            self._run(bundle)
        return own.result.result()

    def _gather(self, own: _Waiting) -> list[_Waiting]:
        """Returns the bundle that this thread must run; none if another thread runs its job."""
        while own in self._waiting:
            lanes = self._trainer.lanes
            bundle = next(one for one in bundled(self._waiting, lanes) if own in one)
            left = self._joined_at + _JOINS_S - time.monotonic() if len(bundle) < lanes else 0.0
            if left <= 0 and self._running < self._at_once:
                self._waiting = [one for one in self._waiting if one not in bundle]
                self._running += 1
                return bundle
            self._changed.wait(left if left > 0 else None)
        return []

    def _run(self, bundle: list[_Waiting]) -> None:
        started = time.perf_counter()
        results: Sequence[TrainingResult | BaseException]
        try:
            results = self._trainer.train_many([(one.base, one.job) for one in bundle])
        except BaseException as error:  # an error in the step ends all its trainings
            results = [error] * len(bundle)
        seconds = time.perf_counter() - started  # each slot was busy for the whole step
        for one, result in zip(bundle, results, strict=True):
            if isinstance(result, TrainingResult):
                one.result.set_result(replace(result, seconds=seconds))
            else:
                one.result.set_exception(result)
        with self._changed:
            self._running -= 1
            self._changed.notify_all()
