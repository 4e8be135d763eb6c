"""Tries a ``TorchTask``'s metrics on a few test examples."""

from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch

from fluffle.base.global_random import temporary_seed
from fluffle.schemas import UserError
from fluffle.schemas.metrics.criterion import NAMED
from fluffle.schemas.tensors import Array
from fluffle.worker.checks.batch_means import examples_to_try, warn_about_batch_means
from fluffle.worker.data.nested_arrays import leaves
from fluffle.worker.engines.torch.device.selection import device
from fluffle.worker.engines.torch.step.forward_and_loss import LossInputs
from fluffle.worker.engines.torch.tensors import tensor_of, view_of
from fluffle.worker.engines.torch.trainer import TorchTrainer
from fluffle.worker.metrics.kinds import OverAll
from fluffle.worker.metrics.regression import REGRESSION
from fluffle.worker.training.model_trainer import test_indices


def try_metrics(trainer: TorchTrainer, warns: bool) -> dict[str, float]:
    """Returns the metrics with the first weights, if some are over all examples.

    warns: whether to warn of functions of a batch that are no mean.
    """
    metrics = trainer.metrics
    functions = {name: one for name, one in metrics.of_batch.items() if callable(one)}
    if warns and functions:
        _warn_about_metrics(trainer, functions)
    if not metrics.over_all:
        return {}
    for name, metric in metrics.over_all.items():
        if isinstance(metric, OverAll) and _targets_depend_on_batch(trainer):
            raise UserError(
                f"the metric {name} needs all batches in one array, but the targets depend on "
                "their batch, as positions in it do. In place of fl.over_all, give an object with "
                "update() and compute(), which gets one batch at a time."
            )
    measure = partial(trainer.measure, metrics.over_all, trainer.weights.first, "test")
    with suppress(UserError):  # a metric may need classes that these examples lack
        return measure(examples_to_try(trainer.task))
    return measure(test_indices(trainer.plan, trainer.task))


def _targets_depend_on_batch(trainer: TorchTrainer) -> bool:
    """Returns whether a batch has other targets than its halves. Their order may differ, and a
    batch may have more padding.
    """
    probe = trainer.prepared("test", training=False)
    indices = examples_to_try(trainer.task)[: min(4, probe.size)]

    def targets(parts: int) -> list[torch.Tensor]:
        with temporary_seed(0):
            batches = [probe.batches.take(one, True) for one in np.array_split(indices, parts)]
        same_leaves = zip(*(leaves(batch.y) for batch in batches), strict=True)
        return [torch.cat([one.flatten() for one in leaf]).sort().values for leaf in same_leaves]

    with suppress(Exception):  # the targets may be no tensors, and an error shows in the trial
        for whole, again, halves in zip(targets(1), targets(1), targets(2), strict=True):
            if whole.equal(again) and whole.shape == halves.shape and not whole.allclose(halves):
                return True
    return False


def _warn_about_metrics(trainer: TorchTrainer, functions: dict[str, Any]) -> None:
    probe = trainer.prepared("test", training=False)
    seen: list[Any] = []

    def keep(outputs: Any, y: Any) -> float:
        seen.extend((outputs, y))
        return 0.0

    def value(name: str, outputs: Array, y: Array) -> float:
        plain = LossInputs(*(tensor_of(one).to(device()) for one in (outputs, y)))
        return float(probe.objective.metric_of(name, plain))

    indices = examples_to_try(trainer.task)
    # Batches of different shapes cannot be joined.
    for tried in (indices, indices[: probe.size]):
        with suppress(UserError):
            trainer.measure({"": OverAll(keep)}, trainer.weights.first, "test", tried)
            break
    if seen and all(isinstance(one, torch.Tensor) for one in seen):
        with temporary_seed(trainer.plan.seed), torch.no_grad():
            values = {name: partial(value, name) for name in functions}
            warn_about_batch_means(
                values, view_of(seen[0]), view_of(seen[1]), (*NAMED, *REGRESSION)
            )
