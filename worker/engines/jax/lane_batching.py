"""Combines the trainings of several threads into bundles, with a lane for each training.

A bundle has one base and one shape. The first thread runs the bundle, and all other threads wait
for their results::

    gathering ─┬─ all lanes are taken ───────────────────────────┬─> trained ─> each takes its own
               └─ no thread joined for a moment, and few train ──┘

The real clock decides which clients share a bundle. The choice affects only the speed, and not the
results. A bundle always has the plan's number of lanes, including idle lanes, and the result of a
lane depends only on the lane's own inputs. An error in one client's training ends only that
client's turn.
"""

import dataclasses
import threading
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fluffle.base.cores import cores
from fluffle.schemas import Tensors
from fluffle.worker.training.interface import Job, TrainingResult

if TYPE_CHECKING:
    from fluffle.worker.engines.jax.trainer import JaxTrainer

#: The time in seconds that a bundle waits for the next thread. This time is short, because threads
#: with the same model arrive at about the same time.
_JOINS_S = 0.01
#: The number of bundles with several lanes that may run at once. While one bundle computes,
#: the results of another bundle are copied from the device.
_AT_ONCE = 2


@dataclass(eq=False)
class _Bundle:
    base: Tensors
    jobs: list[Job] = field(default_factory=list)
    joined_at: float = 0.0
    results: list[TrainingResult | BaseException] | None = None


class BundlingTrainer:
    """A trainer for several threads. If several threads train at the same time, their clients are
    trained together in one bundle.
    """

    def __init__(self, trainer: JaxTrainer) -> None:
        self._trainer = trainer
        self._changed = threading.Condition()
        self._gathering: dict[Hashable, _Bundle] = {}
        self._training = 0
        self._at_once = _AT_ONCE if trainer.lanes > 1 else cores()
        self.initial = trainer.initial
        self.evaluate = trainer.evaluate

    def train(
        self, base: Tensors, job: Job, stop: Callable[[], bool] | None = None
    ) -> TrainingResult:
        """As ``LocalTrainer.train``, but ``stop`` does not end a running bundle."""
        # Identify the base by its addresses in memory, because two runs can have equal plans and
        # equal version numbers, and a turn can have arrays of its own.
        place = tuple([array.ctypes.data for array in base.values()])
        key = (place, job.version, self._trainer.shape(job.client, job.epochs, job.steps))
        with self._changed:
            bundle = self._gathering.get(key)
            if bundle is None:
                bundle = self._gathering[key] = _Bundle(base)
            lane = len(bundle.jobs)
            bundle.jobs.append(job)
            bundle.joined_at = time.monotonic()
            if len(bundle.jobs) == self._trainer.lanes:
                del self._gathering[key]
                self._changed.notify_all()
            if lane == 0:
                self._gather(key, bundle)
            else:
                self._changed.wait_for(lambda: bundle.results is not None)
        if lane == 0:
            self._train(bundle)
        assert bundle.results is not None
        result = bundle.results[lane]
        if isinstance(result, BaseException):
            raise result
        return result

    def _gather(self, key: Hashable, bundle: _Bundle) -> None:
        """Wait until the bundle can begin. The caller must have locked ``changed``."""
        while self._gathering.get(key) is bundle or self._training >= self._at_once:
            left = bundle.joined_at + _JOINS_S - time.monotonic()
            if left <= 0 and self._training < self._at_once:
                del self._gathering[key]
                break
            self._changed.wait(left if left > 0 else None)
        self._training += 1

    def _train(self, bundle: _Bundle) -> None:
        results: list[TrainingResult | BaseException]
        started = time.perf_counter()
        lanes = self._trainer.lanes
        try:
            found = self._trainer.train_many(bundle.base, bundle.jobs, lanes)
            seconds = time.perf_counter() - started  # each slot was busy for the whole bundle
            results = [
                dataclasses.replace(one, seconds=seconds)
                if isinstance(one, TrainingResult)
                else one
                for one in found
            ]
        except BaseException as error:  # an error in the bundle ends all its trainings
            results = [error] * len(bundle.jobs)
        with self._changed:
            bundle.results = results
            self._training -= 1
            self._changed.notify_all()
