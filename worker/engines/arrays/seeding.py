"""Seeds the global random generators for the code of an ``ArrayTask``.

Dropout, shuffling and new layers draw from generators that all threads of a process share. So code
that draws from them runs alone, with a seed of its own. Other code may run in parallel. The first
call of each method shows which kind of code it has.
"""

import logging
import random
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from fluffle.base.global_random import (
    ONE_AT_A_TIME,
    has_torch,
    libraries_used_since,
    rng_positions,
    temporary_seed,
)
from fluffle.base.logs import WarnOnce
from fluffle.worker.engines.arrays.shared_model import reachable_objects, uses_keras, using_model_of
from fluffle.worker.tasks.array_task import ArrayTask

_log = logging.getLogger(__name__)

#: Libraries that add noise during a training. With a known seed, the noise could be removed.
_NOISY_LIBRARIES = ("opacus", "tensorflow_privacy")
_KERAS = "Keras"


def has_privacy_library() -> bool:
    """Returns whether this process has imported a library for differentially private training."""
    return any(name in sys.modules for name in _NOISY_LIBRARIES)


def _seed_keras(task: ArrayTask, seed: int) -> None:
    """A model that the task keeps has a generator in each dropout layer."""
    keras = sys.modules["keras"]
    keras.utils.set_random_seed(seed)
    models = (value for value in reachable_objects(task) if isinstance(value, keras.Layer))
    for variable in (variable for model in models for variable in model.variables):
        if variable.name == "seed_generator_state":
            variable.assign([random.getrandbits(31), 0])


class Seeding:
    """Runs the methods of one task so that their global random numbers depend only on a seed. All
    threads share this object.
    """

    #: How often a seeded call has begun or ended in this process. While the number is odd, the
    #: generators belong to such a call.
    _changes = 0

    def __init__(self, task: ArrayTask) -> None:
        self._task = task
        #: For each method that was called, the libraries whose generators it has used.
        self._used: dict[str, set[str]] = {}
        self._trainings = 0
        self._say = WarnOnce(_log, logging.INFO)

    @contextmanager
    def calling(self, method: str, seed: Callable[[], int] | None) -> Iterator[None]:
        """Inside this context, the task's method may be called.

        seed: returns a number below 2^32. None: the generators stay as they are.
        """
        is_secret = has_privacy_library()
        if is_secret and seed and method == "train" and self._task.seeds_generators:
            self._say(
                "The task has imported a library for private training, so the global random "
                "generators get no seed, and this run cannot be repeated exactly."
            )
        if seed is None or is_secret or not self._task.seeds_generators:
            with using_model_of(self._task):
                yield
            return
        if self._may_draw(method):
            with self._report_contention(method), ONE_AT_A_TIME:
                if self._may_draw(method):  # another thread may have found out meanwhile
                    with self._seeded(method, seed()):
                        yield
                    return
        with using_model_of(self._task), self._detect_draws(method):
            yield

    def _may_draw(self, method: str) -> bool:
        return self._used.get(method) != set()

    @contextmanager
    def _seeded(self, method: str, seed: int) -> Iterator[None]:
        used = set(self._used.get(method, ()))
        is_known = bool(used)  # such a method stays seeded, whatever this call draws
        had_torch = has_torch()
        Seeding._changes += 1
        try:
            with temporary_seed(seed):
                if uses_keras(self._task):
                    _seed_keras(self._task, seed)
                    used.add(_KERAS)
                before = {} if is_known else rng_positions()
                yield
                if not is_known:
                    self._used[method] = used | libraries_used_since(before)
        finally:
            Seeding._changes += 1
        if method == "train" and has_torch() and not had_torch:
            self._say(
                "train() has imported PyTorch, too late for a seed, so this run may not repeat "
                "exactly. Import PyTorch at the top of the task's file."
            )

    @contextmanager
    def _detect_draws(self, method: str) -> Iterator[None]:
        """Notices if a method draws although its first call did not."""
        changes = Seeding._changes
        before = rng_positions()
        yield
        used = libraries_used_since(before)
        if used and changes == Seeding._changes and changes % 2 == 0:
            self._used[method] = used
            if used == {"Python"} and "distributed" in sys.modules:  # Dask's threads draw, too
                return
            self._say(
                f"{method}() has used the global random generator of {' and '.join(sorted(used))} "
                "for the first time, without a seed, so this run cannot be repeated exactly. Take "
                "these random numbers from the argument rng of train()."
            )

    @contextmanager
    def _report_contention(self, method: str) -> Iterator[None]:
        """Tells the user if trainings wait for each other."""
        if method != "train":
            yield
            return
        self._trainings += 1
        try:
            yield
        finally:
            self._trainings -= 1
        if self._trainings and (used := self._used.get(method)):
            self._say(
                f"train() uses the global random generator of {' and '.join(sorted(used))}, for "
                "example for dropout or new layers. So that the run can be repeated, the slots of "
                "a process take turns. To train in parallel, use processes (--workers N), or set "
                "seeds_generators = False in the task."
            )
