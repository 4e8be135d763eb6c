"""Runs a task's code on trial batches, and compares a batch in parts with the whole batch."""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import nn

from fluffle.base.global_random import temporary_seed
from fluffle.worker.engines.torch.data.batches import TorchBatch, TorchBatches
from fluffle.worker.engines.torch.step.forward_and_loss import (
    BATCH_NORMS,
    Objective,
    StepResult,
    TaskContract,
)
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.torch_internals import uncompiled

#: The share by which equal losses may differ in float32, and after a change of dtypes.
EXACT = 1e-6
ROUNDING = 1e-3
#: A comparison uses at most so many batches, of at most so many examples.
_MAX_BATCHES = 6
_MAX_EXAMPLES = 8
#: The size of the random values that replace weights of zeros.
_NOISE = 0.1


@dataclass(frozen=True)
class TaskProbe:
    """A task's code and examples, either for trainings or for evaluations."""

    objective: Objective
    batches: TorchBatches
    training: bool
    #: How many examples the model gets at once in the run.
    size: int
    seed: int
    #: Gives the model its first weights, in training mode or not.
    reset: Callable[[bool], None]

    @property
    def indices(self) -> Indices:
        """The examples of the trial batch, which is no larger than the batches of the run."""
        clients = max(1, self.objective.task.clients) if self.training else 1
        return np.arange(min(self.size, math.ceil(len(self.batches) / clients)), dtype=np.int32)

    @property
    def takes_only_one(self) -> bool:
        """Whether a loader's examples must never be collated, because their sizes may differ."""
        loader = self.batches.source.loader
        return (
            self.size == 1 and loader is not None and (loader.batch_size == 1 or not self.training)
        )

    def under(self, resolved: TaskContract) -> TaskProbe:
        """Returns a probe that reads the task in this way."""
        old = self.objective
        return replace(self, objective=Objective(old.task, old.model, old.device, resolved))

    def weight_example(self) -> str:
        """Returns code for a message: a ``batch_weight`` that counts this task's targets."""
        with temporary_seed(self.seed):
            collated = self.batch().collated
        if collated is None or collated.label is None:
            return "batch_weight=lambda batch: …"
        is_attribute = hasattr(collated.given, str(collated.label)) and not hasattr(
            collated.given, "keys"
        )
        y = f"batch.{collated.label}" if is_attribute else f"batch[{collated.label!r}]"
        shifted = f" (for next tokens, count {y}[:, 1:])" * (collated.label == "labels")
        return (
            f"batch_weight=lambda batch: ({y} != {self.objective.resolved.ignored}).sum(){shifted}"
        )

    def batch(self) -> TorchBatch:
        """Returns the trial batch. The caller seeds the generators."""
        batch = self.batches.take(self.indices)
        return batch._replace(x=self.objective.task.augment(batch.x)) if self.training else batch

    def result(self, factor: float = 1.0) -> StepResult:
        """Returns the trial batch's result. factor: multiplies the first trainable weights."""
        self.reset(self.training)
        for parameter in self.trainable():
            parameter.detach().mul_(factor)
        with temporary_seed(self.seed), torch.set_grad_enabled(self.training):
            return self.objective.result(self.batch(), len(self.indices))

    def samples(self, min_size: int = 1) -> list[Indices]:
        """Returns small batches from all over the data, also with rare labels."""
        size = max(min_size, min(len(self.indices), _MAX_EXAMPLES))
        chosen = self.batches.sample(size * _MAX_BATCHES)
        return [*np.resize(chosen, (math.ceil(len(chosen) / size), size))]

    def difference(
        self, of_gradients: bool = False, samples: Sequence[Indices] = ()
    ) -> float | None:
        """Returns by which share the loss or the gradient of a batch in halves differs from that of
        the whole batch. None: the code draws random numbers, or does not take these batches.
        """
        samples = samples or self.samples(min_size=2)
        # Only the evaluation mode turns all kinds of dropout off, but it may have another loss.
        for training in dict.fromkeys((self.training, False)):
            with suppress(Exception), torch.set_grad_enabled(of_gradients):
                shares = [0.0]
                for indices in samples:
                    whole = self._mean([indices], training)
                    share = _share(whole, self._mean(np.array_split(indices, 2), training))
                    if share > max(shares) and self._is_random(indices, training, whole, share):
                        break
                    shares.append(share)
                else:
                    return float(np.nanmax(shares))
        return None

    def _is_random(
        self, indices: Indices, training: bool, whole: torch.Tensor, share: float
    ) -> bool:
        """A GPU adds in a changing order, so only a change near ``share`` counts."""
        others = (self._mean([indices], training, draw) for draw in (1, 2, 3))
        return share > 1e-5 and any(not _share(whole, other) <= share / 100 for other in others)

    def _mean(self, parts: list[Indices], training: bool, draw: int = 0) -> torch.Tensor:
        """Returns the weighted mean of the parts' gradients, or of their losses under no_grad."""
        total = weights = 0.0
        self.objective.model.zero_grad()
        for indices in parts:
            result = self.steady_result(indices, training, draw)
            value, weight = map(float, self.objective.mean_loss(result, len(indices)))
            if weight:
                total += value * weight
                weights += weight
                if torch.is_grad_enabled():
                    (result.loss if self.objective.adds_up else result.loss * weight).backward()
        if not torch.is_grad_enabled():
            return torch.tensor(total) / weights
        gradients = [torch.zeros(p.shape) if p.grad is None else p.grad for p in self.trainable()]
        self.objective.model.zero_grad()
        return torch.cat([one.to_dense().cpu().flatten() for one in gradients]).float() / weights

    def steady_result(self, indices: Indices, training: bool, draw: int = 0) -> StepResult:
        """Returns the result of a batch, without augmentation and statistics of the batch."""
        self.reset(training)
        for layer in self.objective.model.modules():
            if isinstance(layer, nn.RNNBase):  # cuDNN has gradients only in training mode
                layer.train().dropout = 0.0
            elif isinstance(layer, nn.Dropout):
                layer.eval()
            elif isinstance(layer, BATCH_NORMS) and layer.eval().running_var is None:
                layer.running_var = torch.ones(layer.num_features, device=self.objective.device)
                layer.running_mean = torch.zeros_like(layer.running_var)
        with temporary_seed(0):  # with a last layer of zeros, all examples would have the same loss
            for parameter in self.trainable():
                if parameter.ndim > 1 and not parameter.any():
                    parameter.detach().normal_(std=_NOISE)
        with temporary_seed(draw), uncompiled():
            batch = self.batches.take(indices, seeds_items=True)
            return self.objective.result(batch, len(indices))

    def trainable(self) -> list[nn.Parameter]:
        """Returns the parameters that a training changes."""
        return [one for one in self.objective.model.parameters() if one.requires_grad]


def _share(whole: torch.Tensor, other: torch.Tensor) -> float:
    """Returns NaN if the whole batch has no value, and 1 if only the other has none."""
    return float((other.nan_to_num() - whole).norm() / whole.norm())
