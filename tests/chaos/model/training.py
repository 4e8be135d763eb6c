"""A trainer that costs microseconds: a function of (base, client, turn), as the real one is."""

import zlib
from collections.abc import Callable

import numpy as np

from fluffle import Examples, Task
from fluffle.schemas import Tensors, group
from fluffle.schemas.tensors import model_groups, named
from fluffle.worker.training.interface import ALL, Job, Scope, TrainingResult
from fluffle.worker.training.interrupt import TrainingStopped

#: The ways in which a client can be bad. Workers notice the first two, the aggregator the others.
FLAWS = ("raises", "nan", "no_examples", "too_many_examples")


def initial_weights() -> Tensors:
    """Version 0."""
    return {
        "trainable/0": np.array([0.1, -0.2, 0.3], np.float32),
        "non_trainable/0": np.array([0.0, 1.0], np.float32),
    }


class TinyTask(Task):
    """A site's data. A site hashes every example at its start, so there are few."""

    def model(self):
        raise AssertionError("TinyTrainer needs no model")

    def dataset(self) -> Examples:
        return Examples(np.arange(20.0)[:, None], np.arange(20) % 2)

    def test(self) -> Examples:
        return Examples(np.arange(20.0, 30.0)[:, None], np.arange(10) % 2)


class TinyTrainer:
    """Trains a model of five numbers."""

    def __init__(
        self,
        sleep: Callable[[], None],
        failing: int,
        flaw_of: Callable[[str], str | None],
        stops: bool,
    ) -> None:
        """
        sleep: lets the time of a training pass.
        failing: every so-many-th pair of client and turn fails; 0 for none.
        flaw_of: which of ``FLAWS`` this client has in the present training, if any.
        stops: whether it looks at ``stop``, which not every engine does.
        """
        self._flaw_of = flaw_of
        self._sleep = sleep
        self._failing = failing
        self._stops = stops

    def initial(self) -> Tensors:
        """The weights of version 0."""
        self._sleep()
        return initial_weights()

    def train(
        self, base: Tensors, job: Job, stop: Callable[[], bool] | None = None
    ) -> TrainingResult:
        """Numbers whose sums are inexact: another order of folding gives other bytes in float32.

        Where the model brings a control variate, the client renews its own, as SCAFFOLD's does.
        """
        self._sleep()
        for _ in range(2 if stop is not None and self._stops else 0):
            if stop is not None and stop():
                raise TrainingStopped
            self._sleep()
        drawn = zlib.crc32(f"{job.client}:{job.turn}".encode()) % 9973
        flaw = self._flaw_of(job.client)
        if flaw == "raises" or (self._failing and drawn % self._failing == 0):
            raise RuntimeError("this training fails")
        pull = np.float32("nan" if flaw == "nan" else drawn / 9973)
        examples = {"no_examples": 0, "too_many_examples": 10**8}.get(flaw or "", 1 + drawn % 50)
        c = group("control", base)
        kept = job.state
        own = c if kept is None else group("control", kept) or [np.zeros_like(a) for a in c]
        following = [a * np.float32(0.5) + pull for a in own]
        return TrainingResult(
            {
                name: a * np.float32(0.7) + pull * np.float32(0.3)
                for name, a in model_groups(base).items()
            },
            examples=examples,
            metrics={"loss": float(pull)},
            extra=named("control", [a - b for a, b in zip(following, own, strict=True)]),
            state=named("control", following),
        )

    def evaluate(self, tensors: Tensors, scope: Scope = ALL) -> tuple[dict[str, float], int]:
        """An accuracy that training raises."""
        self._sleep()
        return {"accuracy": float(np.clip(tensors["trainable/0"].mean(), 0, 1))}, 10
