"""The examples of a client's epoch, in their order: shuffled, or as the task's sampler draws.

A sampler draws from the whole training set, and each client keeps the draws of its own examples. If
``len(sampler)`` is 1,000, a client with a tenth of the examples has 100 draws in each epoch.

The sampler of a single loader serves all clients. Fluffle warns if it always draws the same part of
the examples.
"""

from typing import Any

import numpy as np
from torch.utils.data import DistributedSampler, RandomSampler, WeightedRandomSampler

from fluffle.base.global_random import temporary_seed
from fluffle.schemas import UserError
from fluffle.worker.data.nested_arrays import count_examples
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.torch.loaders import check_agrees
from fluffle.worker.tasks.torch.task import TorchTask, loaded_part, loading_of

#: How often a sampler is started again for an epoch in which it rarely draws the client's examples.
_PASSES = 50
#: A sampler that draws more than this share of the examples may only drop a last batch.
_NEARLY_ALL = 0.9
_SUBSETS = (
    "If it picks a client's examples, pass a dict with Subset(dataset, list(sampler)) for each "
    "client. If these replace a DataLoader, also set training.batch_size."
)


class EpochSampler:
    """The order of one task's training examples."""

    def __init__(self, task: TorchTask, batch_size: int) -> None:
        """Raises: UserError if the sampler is none."""
        loading = loading_of(task)
        part = loaded_part(task, "dataset")
        if part.loader:
            check_agrees("dataset", "training.batch_size", batch_size, part.loader.batch_size)
            check_agrees("dataset", "sampler", loading.sampler, part.loader.sampler)
            check_agrees("dataset", "drop_last", loading.drop_last or None, part.loader.drop_last)
        stated = part.loader or loading
        self._whole = batch_size if stated.drop_last else 1
        self._shuffles = not (part.loader and part.loader.in_order)
        self._sampler: Any = stated.sampler
        if self._sampler is None:
            return
        self._total = count_examples(part.examples.y)
        if callable(self._sampler):
            with temporary_seed(task.seed):
                self._sampler = self._sampler(part.given)
        if not (hasattr(self._sampler, "__iter__") and hasattr(self._sampler, "__len__")):
            raise UserError(
                f"sampler is a {type(self._sampler).__name__}, but must be a Sampler with "
                f"__len__, or a function that makes one from the training data. {_SUBSETS}"
            )
        is_weighted = isinstance(self._sampler, WeightedRandomSampler)
        if is_weighted and (weighted := len(self._sampler.weights)) != self._total:
            raise UserError(
                f"the sampler has {weighted} weights, but dataset() has {self._total} examples"
            )

    def warning(self) -> str | None:
        """Returns a line if the sampler expects a call that it does not get."""
        if isinstance(self._sampler, DistributedSampler) or not hasattr(self._sampler, "set_epoch"):
            return None
        return (
            "the sampler's set_epoch is not called, because clients have no common count of "
            "epochs. For a new order in each epoch, let the sampler draw from the global "
            "generators, as in torch.randperm(n)."
        )

    def unused_warning(self, passes: list[Indices]) -> str | None:
        """Returns a line if these passes, which had different seeds, omit the same examples."""
        sampler = self._sampler
        is_shuffled = isinstance(sampler, DistributedSampler) and sampler.shuffle
        is_random = is_shuffled or isinstance(sampler, RandomSampler | WeightedRandomSampler)
        if sampler is None or is_random:
            return None
        first, *others = map(np.unique, passes)
        is_fixed = all(np.array_equal(first, other) for other in others)
        if not is_fixed or len(first) > _NEARLY_ALL * self._total:
            return None
        return (
            f"the sampler drew the same {len(first):,} of {self._total:,} examples in each trial. "
            f"Clients train only on what it draws, but their sizes count all examples. {_SUBSETS}"
        )

    def length(self, examples: int) -> int:
        """Returns how many examples an epoch has, for a client with this many."""
        if self._sampler is not None:
            examples = max(1, round(examples * len(self._sampler) / self._total))
        return examples - examples % self._whole or examples  # a small client keeps its only batch

    def epoch(self, indices: Indices, rng: np.random.Generator) -> Indices:
        """Returns an epoch of the client with these examples. A sampler draws from the global
        generators.
        """
        length = self.length(len(indices))
        if self._sampler is None:
            return (rng.permutation(indices) if self._shuffles else np.sort(indices))[:length]
        own = indices[:0]
        for _ in range(_PASSES):
            if isinstance(self._sampler, DistributedSampler):  # it adds this number to its seed
                self._sampler.set_epoch(int(rng.integers(2**31)))
            drawn = self.drawn()
            own = np.concatenate([own, drawn[np.isin(drawn, indices)]])
            if len(own) >= length:
                break
        if not len(own):
            raise UserError("the sampler draws none of this client's examples")
        return np.resize(own, length)

    def drawn(self) -> Indices:
        """Returns one pass of the sampler, if there is one."""
        if self._sampler is None:
            return np.zeros(0, np.int32)
        places = [*self._sampler]
        if any(isinstance(place, list | tuple) for place in places[:1]):
            raise UserError("sampler yields batches, but must yield one position at a time")
        drawn = np.array(places, np.int32)
        if len(wrong := drawn[(drawn < 0) | (drawn >= self._total)]):
            raise UserError(
                f"the sampler draws the position {wrong[0]}, but dataset() has {self._total} "
                "examples"
            )
        return drawn
