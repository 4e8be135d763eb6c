"""Computes a task's outputs, loss and metrics for a batch."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, SupportsFloat

import torch
from torch import nn

from fluffle.schemas import UserError
from fluffle.worker.aliases import Nested
from fluffle.worker.engines.torch.batches import TorchBatch
from fluffle.worker.engines.torch.means import Mean
from fluffle.worker.engines.torch.targets import Targets
from fluffle.worker.tasks.torch.task import Measure, TorchTask, has_step

_HALF = {"bfloat16": torch.bfloat16, "float16": torch.float16}
#: For each loss of two classes, the output above which the model predicts class 1.
_THRESHOLDS = {
    nn.BCEWithLogitsLoss: 0.0,
    nn.functional.binary_cross_entropy_with_logits: 0.0,
    nn.BCELoss: 0.5,
    nn.functional.binary_cross_entropy: 0.5,
}
_OF_CLASSES = (nn.CrossEntropyLoss, nn.functional.cross_entropy, nn.NLLLoss, nn.functional.nll_loss)


class Objective:
    """The forward pass and the loss of one model."""

    def __init__(self, task: TorchTask, model: nn.Module, device: torch.device) -> None:
        """Raises: UserError if the task's loss, metrics or precision cannot be used."""
        _check(task)
        self._task = task
        self._model = model
        self._device = device
        #: Whether the task's own ``step`` computes the loss.
        self.has_step = has_step(task)
        self._loss = _loss_of(task, device)
        kind = type(self._loss) if isinstance(self._loss, nn.Module) else self._loss
        self._has_own_loss = not str(getattr(kind, "__module__", "")).startswith("torch.")
        self._threshold = _THRESHOLDS.get(kind)
        #: Whether the loss takes one output for each class, and the number of the true class.
        self.takes_classes = kind in _OF_CLASSES and not self.has_step
        #: Whether the loss applies a softmax to the outputs.
        self.takes_logits = kind in _OF_CLASSES[:2] and not self.has_step
        ignored = getattr(self._loss, "ignore_index", None)
        #: The target that marks a place without a class.
        self.ignored = ignored if isinstance(ignored, int) else -100
        self._loss_of_step: Any = None
        #: The class name of the newest step's result, if this result has a loss and logits.
        self._output_kind = ""
        #: The outputs from which the newest loss was computed.
        self.outputs: Any = None

    def precision(self) -> AbstractContextManager[Any]:
        """Returns the context in which the forward pass and the loss are computed."""
        half = self._task.mixed_precision
        return nullcontext() if half is None else torch.autocast(self._device.type, _HALF[half])

    def predict(self, batch: TorchBatch) -> Nested:
        """Returns the model's outputs. If the task's own step returns none, the result is None."""
        x = self._task.preprocess(batch.x)
        if not self.has_step:
            outputs = _called(self._model, x)
            if isinstance(outputs, torch.Tensor):
                return outputs
            if isinstance(outputs, tuple) and self._has_own_loss:  # it may use auxiliary outputs
                return outputs
            return getattr(outputs, "logits", outputs)  # as in transformers
        stepped = self._task.step(self._model, batch.as_given(x))
        if isinstance(stepped, tuple) and len(stepped) == 2:
            self._loss_of_step, outputs = stepped
            return outputs
        self._loss_of_step = getattr(stepped, "loss", stepped)
        self._output_kind = type(stepped).__name__ if hasattr(stepped, "logits") else ""
        if stepped is not None and self._loss_of_step is None:
            raise UserError(_without_loss(batch))
        return getattr(stepped, "logits", None)

    def loss_of(self, batch: TorchBatch, outputs: Nested) -> torch.Tensor:
        """Returns the task's loss for the result of ``predict``. Raises: UserError."""
        if isinstance(outputs, torch.Tensor) and outputs.dtype in _HALF.values():
            outputs = outputs.float()
        if _is_squeezed(outputs, batch.y):
            outputs = outputs[None]
        self.outputs = outputs.detach() if isinstance(outputs, torch.Tensor) else outputs
        if self.has_step:
            loss = self._loss_of_step
        elif batch.y is None:
            raise UserError(
                "the examples have no target. Return items (x, y) or dicts with the key 'label', "
                "or compute the loss in step(model, batch)."
            )
        else:
            loss = self._loss(outputs, self._fitted(batch.y, outputs))
        if not isinstance(loss, torch.Tensor):
            source = "step()" if self.has_step else "the loss"
            raise UserError(f"{source} returned a {type(loss).__name__}. Return a tensor.")
        return loss if loss.ndim == 0 else loss.mean()

    def measured(self, batch: TorchBatch, size: int, loss: torch.Tensor) -> dict[str, Mean]:
        """Returns the loss and the metrics of the batch whose loss was computed last.

        size: the batch's number of examples. Raises: UserError.
        """
        outputs = self.outputs
        y = self._fitted(batch.y, outputs)
        targets = self._targets(y)
        means = {"loss": Mean(loss.detach(), self._weight_of_loss(loss, targets, size))}
        if self._task.metrics is None:
            accuracy = self._accuracy(outputs, y, size)
            return means if accuracy is None else means | {"accuracy": accuracy}
        if outputs is None and self._task.metrics:
            raise UserError(
                "the metrics need the model's outputs. Return (loss, outputs) in step()."
            )
        weight = size if targets is None else size * targets.counted().any()
        with torch.no_grad():
            metrics = self._task.metrics.items()
            return means | {name: Mean(metric(outputs, y), weight) for name, metric in metrics}

    def _targets(self, y: Nested) -> Targets | None:
        """Returns the targets that the loss has compared, or None if they are not classes."""
        may_be_classes = self.takes_classes or self.has_step or self._has_own_loss
        if not (may_be_classes and isinstance(y, torch.Tensor) and y.dtype == torch.int64):
            return None
        return Targets(y, self.ignored)

    def _weight_of_loss(
        self, loss: torch.Tensor, targets: Targets | None, size: int
    ) -> SupportsFloat:
        """Returns the number by which the loss has divided, so that batch sizes change no mean."""
        if targets is None:
            return size
        if self.takes_classes and getattr(self._loss, "reduction", "mean") == "mean":
            of_classes = getattr(self._loss, "weight", None)
            return targets.number() if of_classes is None else targets.weight(of_classes)
        if self._output_kind and getattr(self.outputs, "shape", ())[:-1] == targets.y.shape:
            # As in transformers, whose language models predict no first token.
            is_shifted = "CausalLMOutput" in self._output_kind
            return (targets._replace(y=targets.y[..., 1:]) if is_shifted else targets).number()
        # Nothing shows by what another loss divides. Without targets, it may be 0 / 0.
        weight: SupportsFloat = size * (targets.counted().any() | ~loss.isnan())
        return weight

    def _fitted(self, y: Nested, outputs: Nested) -> Nested:
        """Returns targets in the form of the outputs. PyTorch would compare each of n outputs of
        shape (n, 1) with each of n targets of shape (n,).
        """
        if not (isinstance(y, torch.Tensor) and isinstance(outputs, torch.Tensor)):
            return y
        if not self.takes_classes and y.numel() == outputs.numel():
            is_column = y.squeeze().shape == outputs.squeeze().shape
            return (y.reshape(outputs.shape) if is_column else y).to(outputs.dtype)
        is_column = y.ndim == outputs.ndim == 2 and y.shape[1] == 1
        return y[:, 0].long() if is_column and self.takes_classes else y

    def _accuracy(self, outputs: Nested, y: Nested, size: int) -> Mean | None:
        """Returns the share of right predictions, or None if the targets are not classes."""
        if not (isinstance(y, torch.Tensor) and isinstance(outputs, torch.Tensor)):
            return None
        if self._threshold is not None:
            return Mean(((outputs > self._threshold) == (y > 0.5)).float().mean(), size)
        if self.takes_classes and y.shape == outputs.shape:  # probabilities of classes
            y = y.argmax(1)
        # A step's outputs for a sequence may have any layout, and may be shifted.
        if y.is_floating_point() or (self.has_step and outputs.ndim != 2):
            return None
        if outputs.ndim < 2 or y.shape != outputs.shape[:1] + outputs.shape[2:]:
            return None
        return Targets(y, self.ignored).accuracy(outputs.argmax(1))


@contextmanager
def single_values_allowed(model: nn.Module) -> Iterator[None]:
    """Inside this context, a BatchNorm that gets one value for each channel uses its running
    statistics. It would raise an error, and a client's last batch can have a single example.
    """
    resting = []

    def rest(layer: nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
        if layer.training and inputs[0].numel() == inputs[0].shape[1]:
            layer.training = False
            resting.append(layer)

    kinds = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
    hooks = [
        one.register_forward_pre_hook(rest) for one in model.modules() if isinstance(one, kinds)
    ]
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()
        for layer in resting:
            layer.training = True


def _without_loss(batch: TorchBatch) -> str:
    key = batch.form.key
    remedy = "Add this column." if key in (None, "labels") else f"Rename the column {key!r}."
    return (
        "step() returned an output without a loss. A model from transformers computes the loss "
        f"only if the batch has 'labels'. {remedy}"
    )


def _is_squeezed(outputs: Nested, y: Nested) -> bool:
    """Returns whether the model's ``squeeze()`` has removed the axis of a batch of one example."""
    if not (isinstance(y, torch.Tensor) and isinstance(outputs, torch.Tensor)):
        return False
    return bool(outputs.ndim == 1 and y.ndim > 0 and y.numel() == 1 and len(outputs) > 1)


def _called(model: nn.Module, x: Nested) -> Nested:
    if isinstance(x, torch.Tensor):
        return model(x)
    if isinstance(x, Mapping):
        return model(*x.values()) if len(x) == 1 else model(**x)
    return model(*x) if isinstance(x, list | tuple) else model(x)


def _loss_of(task: TorchTask, device: torch.device) -> Measure:
    loss: Any = task.loss
    if loss is None:
        loss = nn.functional.cross_entropy
    if inspect.ismethod(loss) and loss.__self__ is task:
        # Python turns ``loss = F.mse_loss`` in a class into a method.
        is_method = next(iter(inspect.signature(loss.__func__).parameters)) == "self"
        loss = loss if is_method else loss.__func__
    if isinstance(loss, nn.Module):
        if any(parameter.requires_grad for parameter in loss.parameters()):
            raise UserError(
                "the loss has weights, which clients would not train. Make the loss a part of the "
                "model, and call it in step()."
            )
        loss = copy.deepcopy(loss).to(device)
    measure: Measure = loss
    return measure


def _check(task: TorchTask) -> None:
    """Raises: UserError for attributes of the task that would fail or have no effect."""
    loss: Any = task.loss
    metrics: Any = task.metrics
    if inspect.isclass(loss) or not (loss is None or callable(loss)):
        raise UserError(f"loss = {loss!r} must be a function or an object, such as nn.MSELoss()")
    if loss is not None and has_step(task) and not inspect.ismethod(task.step):  # it has no self
        raise UserError("step() computes the loss, so loss has no effect. Remove one of them.")
    if metrics is not None and not (
        isinstance(metrics, Mapping) and all(map(callable, metrics.values()))
    ):
        raise UserError("metrics must be a dict of functions, such as {'mae': F.l1_loss}")
    if task.mixed_precision not in (None, *_HALF):
        raise UserError(
            f"mixed_precision = {task.mixed_precision!r} must be 'bfloat16' or 'float16'"
        )
    if task.class_weight or task.loss_weights or task.sample_weights() is not None:
        raise UserError(
            "class_weight, loss_weights and sample_weights() are for Keras models. In a TorchTask, "
            "give the weights to the loss, as in nn.CrossEntropyLoss(weight=…)."
        )
