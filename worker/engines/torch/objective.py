"""Computes a task's outputs, loss and metrics for a batch."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple, SupportsFloat

import torch
from torch import nn

from fluffle.plugins.registry import blamed
from fluffle.schemas import UserError
from fluffle.worker.aliases import Nested
from fluffle.worker.engines.torch.batches import TorchBatch, Way, as_given, given_targets
from fluffle.worker.engines.torch.earlier_form import Caller, Compared
from fluffle.worker.engines.torch.means import Mean
from fluffle.worker.engines.torch.metrics import Metrics, Updating, framework_on
from fluffle.worker.engines.torch.predictions import accuracy_of, of_own_loss
from fluffle.worker.engines.torch.targets import IGNORED, Targets
from fluffle.worker.engines.torch.tensors import view_of
from fluffle.worker.engines.torch.watching import Divisors
from fluffle.worker.metrics.predictions import Predictions, of_classes, of_labels
from fluffle.worker.metrics.tally import Tally
from fluffle.worker.tasks.torch.task import Measure, TorchTask, has_step

_HALF = {"bfloat16": torch.bfloat16, "float16": torch.float16}
#: For each loss of two classes, the output above which the model predicts class 1.
_THRESHOLDS = {
    nn.BCEWithLogitsLoss: 0.0,
    nn.functional.binary_cross_entropy_with_logits: 0.0,
    nn.BCELoss: 0.5,
    nn.functional.binary_cross_entropy: 0.5,
}
_OF_PROBABILITIES = (nn.BCELoss, nn.functional.binary_cross_entropy)
_OF_MARGINS = (nn.MultiMarginLoss, nn.functional.multi_margin_loss)
_OF_CLASSES = (nn.CrossEntropyLoss, nn.functional.cross_entropy, nn.NLLLoss, nn.functional.nll_loss)


class Findings(NamedTuple):
    """What a trial batch has shown about a task's own code (``findings.py``)."""

    way: Way = Way()
    #: Whether the loss is the sum over the examples of a batch.
    sums: bool = False
    #: Whether the number by which the loss divides says how much a batch counts.
    divides: bool = False
    #: Whether the code takes the labels as positions in the outputs, and which label it ignores.
    has_classes: bool = False
    ignored: int | None = None


class Objective:
    """The forward pass and the loss of one model."""

    def __init__(self, task: TorchTask, model: nn.Module, device: torch.device) -> None:
        """Raises: UserError if the task's loss, metrics or precision cannot be used."""
        _check(task)
        self._task = task
        self._model = model
        self._device = device
        self._loss = _loss_of(task, device)
        self._kind = _kind_of(self._loss)
        self._caller = Caller(task)
        self.metrics = Metrics.of(task.metrics, device)
        #: The trainer sets these before each training and each evaluation.
        self.findings = Findings()
        #: How many batches this training has had.
        self.steps = 0
        self._loss_of_step: Any = None
        #: What the newest loss has divided by, if that is known.
        self.divisor: SupportsFloat | None = None
        #: The newest result of ``predict``, and what the model has returned for it.
        self._predicted: tuple[Any, Any] = None, None
        #: The outputs from which the newest loss was computed, as PyTorch's losses take them.
        self.outputs: Any = None
        self._given_outputs: Any = None

    @property
    def has_step(self) -> bool:
        """Whether the task's ``step`` or the model's ``training_step`` computes the loss."""
        return has_step(self._task) or self.findings.way.uses_training_step

    @property
    def has_own_loss(self) -> bool:
        """Whether the user's code computes the loss, and not one of PyTorch's losses."""
        return self.has_step or not _is_of_pytorch(self._loss)

    @property
    def takes_classes(self) -> bool:
        """Whether PyTorch's loss takes one output for each class, and the true class."""
        return self._kind in _OF_CLASSES and not self.has_step

    @property
    def takes_logits(self) -> bool:
        """Whether PyTorch's loss applies a softmax to the outputs."""
        return self._kind in _OF_CLASSES[:2] and not self.has_step

    @property
    def has_classes(self) -> bool:
        """Whether the outputs are known to be one score for each class."""
        has_margins = self._kind in _OF_MARGINS and not self.has_step
        return self.takes_classes or has_margins or self.findings.has_classes

    @property
    def ignored(self) -> int:
        """The target that marks a place without a class."""
        named = (self.findings.ignored, getattr(self._loss, "ignore_index", None))
        return next((one for one in named if isinstance(one, int) and one != IGNORED), IGNORED)

    def precision(self) -> AbstractContextManager[Any]:
        """Returns the context in which the forward pass and the loss are computed."""
        half = self._task.mixed_precision
        return nullcontext() if half is None else torch.autocast(self._device.type, _HALF[half])

    def predict(self, batch: TorchBatch) -> Nested:
        """Returns the model's outputs. If the task's own step returns none, the result is None."""
        x = self._task.preprocess(batch.x)
        if self.has_step:
            with self._watching() as divisors:
                self._loss_of_step, outputs = self._stepped(batch, x)
                self._loss_of_step = self._one_number(self._loss_of_step, divisors)
            return outputs
        given = outputs = called(self._model, x)
        if not (isinstance(given, tuple) and self.has_own_loss):
            outputs = getattr(given, "logits", given)  # as in transformers
        self._predicted = outputs, given
        return outputs

    def _stepped(self, batch: TorchBatch, x: Nested) -> tuple[Any, Nested]:
        """Returns the loss and the outputs of a step."""
        if self.findings.way.uses_training_step:
            return self._training_step(as_given(batch, x), x)
        stepped = self._task.step(self._model, as_given(batch, x))
        if isinstance(stepped, tuple) and len(stepped) == 2:
            return stepped
        loss = getattr(stepped, "loss", stepped)
        if stepped is not None and loss is None:
            raise UserError(_without_loss(batch))
        return loss, getattr(stepped, "logits", None)

    def _training_step(self, given: Any, x: Nested) -> tuple[Any, Nested]:
        """Lightning's method returns no outputs, so they are those of ``forward``."""
        method: Any = self._model.training_step
        arguments = (given, self.steps)[: len(inspect.signature(method).parameters)]
        seen: list[Any] = []
        with self._model.register_forward_hook(lambda _, __, outputs: seen.append(outputs)):
            stepped = method(*arguments)
        if not (seen or self._model.training):
            with suppress(Exception):  # the module need not have a ``forward`` for these inputs
                seen.append(called(self._model, x))
        loss = stepped.get("loss") if isinstance(stepped, Mapping) else stepped
        return loss, getattr(seen[0], "logits", seen[0]) if seen else None

    def loss_of(self, batch: TorchBatch, outputs: Nested) -> torch.Tensor:
        """Returns the task's loss for the result of ``predict``. Raises: UserError."""
        predicted, given = self._predicted
        self._predicted = None, None
        if outputs is not predicted:
            given = outputs
        if isinstance(outputs, torch.Tensor) and outputs.dtype in _HALF.values():
            outputs = outputs.float()
        if _is_squeezed(outputs, batch.y):
            outputs = outputs[None]
        self.outputs = _detached(outputs)
        self._given_outputs = _detached(given)
        if self.has_step:
            loss: torch.Tensor = self._loss_of_step
            return loss
        if batch.y is None:
            raise UserError(
                "the examples have no target. Return items (x, y), name their target with label=, "
                "or compute the loss in step(model, batch)."
            )
        fitted = Compared(outputs, self._fitted(batch.y, outputs))
        plain = Compared(given, given_targets(batch))
        call = self._call("the loss", self._loss, plain, fitted)
        with self._watching() as divisors, self._precision_of_loss():
            return self._one_number(call(), divisors)

    def _precision_of_loss(self) -> AbstractContextManager[Any]:
        """On the CPU, autocast computes ``BCELoss`` in float32. On CUDA, it refuses this loss."""
        is_refused = self._task.mixed_precision is not None and self._kind in _OF_PROBABILITIES
        return torch.autocast(self._device.type, enabled=False) if is_refused else nullcontext()

    def _call(
        self, name: str, function: Measure, plain: Compared, fitted: Compared
    ) -> Callable[[], Any]:
        """Only PyTorch's own losses get adapted shapes and dtypes."""
        if _is_of_pytorch(function):
            return partial(function, *fitted)
        return self._caller.prepared(name, function, plain, fitted)

    def _watching(self) -> AbstractContextManager[Divisors | None]:
        return Divisors() if self.findings.divides else nullcontext()

    def _one_number(self, loss: Any, divisors: Divisors | None) -> torch.Tensor:
        if not isinstance(loss, torch.Tensor):
            source = "step()" if self.has_step else "the loss"
            raise UserError(f"{source} returned a {type(loss).__name__}. Return a tensor.")
        number = loss if loss.ndim == 0 else loss.mean()
        self.divisor = None if divisors is None else divisors.of(number)
        return number

    def measured(self, batch: TorchBatch, size: int, loss: torch.Tensor) -> dict[str, Mean]:
        """Returns the loss and the metrics of the batch whose loss was computed last.

        size: the batch's number of examples. Raises: UserError.
        """
        outputs = self.outputs
        y = self._fitted(batch.y, outputs)
        targets = self._targets(y)
        means = {"loss": self._mean_loss(loss.detach(), targets, size)}
        if self._task.metrics is None:
            is_known = self.has_classes or self._kind in _THRESHOLDS
            accuracy = self._accuracy(outputs, y, size) if is_known else None
            return means if accuracy is None else means | {"accuracy": accuracy}
        if outputs is None and any(self.metrics):
            if self._model.training:  # a detector has outputs only in evaluations
                return means
            raise UserError(
                "the metrics need the model's outputs. Return (loss, outputs) in step()."
            )
        weight = size if targets is None else size * targets.counted().any()
        plain = Compared(self._given_outputs, given_targets(batch))
        with torch.no_grad():
            for name, metric in self.metrics.of_batch.items():
                if callable(metric):
                    means[name] = Mean(self.metric_of(name, plain, Compared(outputs, y)), weight)
                else:
                    is_clear = not self.has_own_loss or getattr(outputs, "ndim", 0) == 2
                    accuracy = self._accuracy(outputs, y, size) if is_clear else None
                    means[name] = accuracy or self._accuracy_by_loss(outputs, y, loss)
        return means

    def metric_of(self, name: str, plain: Compared, fitted: Compared | None = None) -> Any:
        """Returns the value of a metric of a batch. Raises: UserError."""
        fitted = fitted or plain._replace(y=self._fitted(plain.y, plain.outputs))
        call = self._call(f"the metric {name}", self.metrics.of_batch[name], plain, fitted)
        return blamed(f"the metric {name} failed", self._task, call)

    def tally_of(self, metrics: Mapping[str, Any]) -> Tally:
        """Returns new counts for these metrics over all examples. Raises: UserError."""
        return Tally(metrics, framework_on(self._device))

    def count(self, tally: Tally, batch: TorchBatch, size: int, loss: torch.Tensor) -> None:
        """Add the batch whose loss was computed last. Raises: UserError."""
        if tally.is_idle or self.outputs is None:
            return
        if batch.y is None and tally.needs_targets:
            raise UserError(
                "the metrics need targets, but the items have none. Name them with label=."
            )
        plain = Compared(self._given_outputs, given_targets(batch))
        fitted = Compared(self.outputs, self._fitted(batch.y, self.outputs))

        def updating(name: str, update: Callable[[Any, Any], None]) -> None:
            self._call(f"the metric {name}", Updating(update), plain, fitted)()

        with torch.no_grad():
            tally.add(*plain, size, partial(self._predictions, *fitted, loss), updating)

    def _predictions(self, outputs: Nested, y: Nested, loss: torch.Tensor) -> Predictions:
        if not (isinstance(y, torch.Tensor) and isinstance(outputs, torch.Tensor)):
            raise UserError("it needs one tensor of outputs and one of targets")
        if (threshold := _THRESHOLDS.get(self._kind)) is not None:
            return of_labels(view_of(outputs), view_of(y), are_logits=threshold == 0)
        if self.takes_classes:
            return of_classes(view_of(outputs), view_of(y), True, 1, self.ignored)
        has_classes = self.has_classes and not self.has_step
        return of_own_loss(outputs, y, float(loss), self.ignored, has_classes)

    def _accuracy_by_loss(self, outputs: Nested, y: Nested, loss: torch.Tensor) -> Mean:
        """Returns an accuracy that the metrics name, although the shapes leave it open."""
        try:
            return accuracy_of(self._predictions(outputs, y, loss), float(loss))
        except UserError as error:
            raise UserError(
                f"the metric accuracy does not fit this task: {error}. Compute it yourself, in an "
                "object with update() and compute()."
            ) from None

    def _targets(self, y: Nested) -> Targets | None:
        """Returns the targets that the loss has compared, or None if they are not classes."""
        may_be_classes = self.takes_classes or self.has_own_loss
        if not (may_be_classes and isinstance(y, torch.Tensor) and y.dtype == torch.int64):
            return None
        return Targets(y, self.ignored)

    @property
    def _reduction(self) -> str | None:
        return None if self.has_own_loss else getattr(self._loss, "reduction", "mean")

    @property
    def adds_up(self) -> bool:
        """Whether the loss is a sum over the examples of a batch, and not a mean."""
        return self.findings.sums or self._reduction == "sum"

    def divisor_of(self, batch: TorchBatch, size: int, loss: torch.Tensor) -> float:
        """Returns how much the batch whose loss was computed last counts in a mean."""
        targets = self._targets(self._fitted(batch.y, self.outputs))
        return float(self._mean_loss(loss.detach(), targets, size).weight)

    def _mean_loss(self, loss: torch.Tensor, targets: Targets | None, size: int) -> Mean:
        """Weighs the loss with the number by which it has divided, so that batch sizes change no
        mean. A sum becomes a mean over the examples.
        """
        if self.adds_up:
            return Mean(loss / size, size)
        if self.divisor is not None:
            return Mean(loss, self.divisor)
        if targets is None:
            return Mean(loss, size)
        if self.takes_classes and self._reduction == "mean":
            return Mean(loss, targets.divisor(getattr(self._loss, "weight", None)))
        # Without targets, the loss may be 0 / 0.
        return Mean(loss, size * (targets.counted().any() | ~loss.isnan()))

    def _fitted(self, y: Nested, outputs: Nested) -> Nested:
        """Returns targets in the form that PyTorch's losses take. They would compare each of n
        outputs of shape (n, 1) with each of n targets of shape (n,).
        """
        if not (isinstance(y, torch.Tensor) and isinstance(outputs, torch.Tensor)):
            return y
        if y.numel() == outputs.numel() and not self.takes_classes:
            is_column = y.squeeze().shape == outputs.squeeze().shape
            return (y.reshape(outputs.shape) if is_column else y).to(outputs.dtype)
        if not self.takes_classes or y.shape == outputs.shape:
            return y
        is_column = y.ndim == outputs.ndim > 1 and y.shape[1] == 1
        return (y[:, 0] if is_column else y).long()

    def _accuracy(self, outputs: Nested, y: Nested, size: int) -> Mean | None:
        """Returns the share of right predictions, or None if the targets are not classes."""
        if not (isinstance(y, torch.Tensor) and isinstance(outputs, torch.Tensor)):
            return None
        if (threshold := _THRESHOLDS.get(self._kind)) is not None:
            return Mean(((outputs > threshold) == (y > 0.5)).float().mean(), size)
        if y.is_floating_point() and not self.has_classes:
            return None
        if self.takes_classes and y.shape == outputs.shape:  # probabilities of classes
            y = y.argmax(1)
        # A step's outputs for a sequence may have any layout, and may be shifted.
        if self.has_step and outputs.ndim != 2:
            return None
        if (
            outputs.ndim < 2
            or outputs.shape[1] < 2
            or y.shape != outputs.shape[:1] + outputs.shape[2:]
        ):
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
    key = batch.form and batch.form.label
    remedy = "Add them." if key in (None, "labels") else f"Rename the column {key!r}."
    return (
        "step() returned an output without a loss. A model from transformers computes the loss "
        "only if the batch has its targets, also that of the test examples: usually 'labels', and "
        f"for questions 'start_positions' and 'end_positions'. {remedy}"
    )


def _is_squeezed(outputs: Nested, y: Nested) -> bool:
    """Returns whether the model's ``squeeze()`` has removed the axis of a batch of one example."""
    if not (isinstance(y, torch.Tensor) and isinstance(outputs, torch.Tensor)):
        return False
    return bool(outputs.ndim == 1 and y.ndim > 0 and y.numel() == 1 and len(outputs) > 1)


def _detached(outputs: Nested) -> Nested:
    return outputs.detach() if isinstance(outputs, torch.Tensor) else outputs


def _kind_of(function: Any) -> Any:
    return type(function) if isinstance(function, nn.Module) else function


def _is_of_pytorch(function: Any) -> bool:
    return str(getattr(_kind_of(function), "__module__", "")).startswith("torch.")


def called(model: nn.Module, x: Nested) -> Nested:
    """Returns what the model returns for these inputs, which may be several."""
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
    if inspect.isclass(loss) or not (loss is None or callable(loss)):
        raise UserError(f"loss = {loss!r} must be a function or an object, such as nn.MSELoss()")
    if loss is not None and has_step(task) and not inspect.ismethod(task.step):  # it has no self
        raise UserError("step() computes the loss, so loss has no effect. Remove one of them.")
    if task.mixed_precision not in (None, *_HALF):
        raise UserError(
            f"mixed_precision = {task.mixed_precision!r} must be 'bfloat16' or 'float16'"
        )
    if task.class_weight or task.loss_weights or task.sample_weights() is not None:
        raise UserError(
            "class_weight, loss_weights and sample_weights() are for Keras models. In a TorchTask, "
            "give the weights to the loss, as in nn.CrossEntropyLoss(weight=…)."
        )
