"""Computes a task's outputs and loss for a batch."""

import copy
import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, SupportsFloat

import torch
from torch import nn

from fluffle.base.signatures import signature_of
from fluffle.plugins.registry import explain_plugin_errors
from fluffle.schemas import UserError
from fluffle.worker.engines.torch.data.batches import (
    TorchBatch,
    as_loader_batch,
    given_targets,
)
from fluffle.worker.engines.torch.step.metric_kinds import Metrics
from fluffle.worker.engines.torch.step.predictions import IGNORED, THRESHOLDS, Mean, are_few_classes
from fluffle.worker.tasks.torch.copies import layers_and_weights
from fluffle.worker.tasks.torch.task import (
    BatchWeight,
    Measure,
    Outputs,
    TorchTask,
    has_step,
    loading_of,
    uses_training_step,
)
from fluffle.worker.type_aliases import Nested

BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
_HALF = {"bfloat16": torch.bfloat16, "float16": torch.float16}
#: The classes of PyTorch's loss functions.
_CLASS_OF: dict[Any, Any] = {
    nn.functional.cross_entropy: nn.CrossEntropyLoss,
    nn.functional.nll_loss: nn.NLLLoss,
    nn.functional.multi_margin_loss: nn.MultiMarginLoss,
    nn.functional.binary_cross_entropy_with_logits: nn.BCEWithLogitsLoss,
    nn.functional.binary_cross_entropy: nn.BCELoss,
    nn.functional.multilabel_soft_margin_loss: nn.MultiLabelSoftMarginLoss,
    nn.functional.soft_margin_loss: nn.SoftMarginLoss,
}
_OF_CLASSES = (nn.functional.cross_entropy, nn.functional.nll_loss)
_OUTPUTS_OF: dict[Any, Outputs] = {
    nn.CrossEntropyLoss: "classes",
    nn.NLLLoss: "classes",
    nn.MultiMarginLoss: "classes",
    nn.BCEWithLogitsLoss: "logit",
    nn.BCELoss: "probability",
}


class LossInputs(NamedTuple):
    """The arguments of a loss or a metric."""

    outputs: Any
    y: Any


class Loss(NamedTuple):
    """The loss of a batch."""

    value: torch.Tensor
    #: What the loss has divided by, if the task says so.
    divisor: SupportsFloat | None


class Forward(NamedTuple):
    """What a forward pass gives. The outputs have their gradient, and a step may return none."""

    #: The outputs as the model has returned them.
    given: Nested
    #: The same, or their ``logits``.
    outputs: Nested
    loss_of_step: Loss | None = None


class StepResult(NamedTuple):
    """A batch with its outputs and its loss."""

    batch: TorchBatch
    forward: Forward
    #: The outputs as PyTorch's losses take them, without a gradient.
    outputs: Nested
    loss: torch.Tensor
    divisor: SupportsFloat | None


@dataclass(frozen=True)
class TaskContract:
    """How a task's outputs and loss are read."""

    outputs_kind: Outputs | None
    ignored: int
    batch_weight: BatchWeight | None
    #: Raises: UserError if the user's function with this name needs the fitted arguments.
    check_arguments: Callable[[str, Measure, LossInputs, LossInputs], None] | None = None


class Objective:
    """The forward pass and the loss of one model. It keeps nothing of a batch."""

    def __init__(
        self,
        task: TorchTask,
        model: nn.Module,
        device: torch.device,
        resolved: TaskContract | None = None,
    ) -> None:
        """resolved: replaces what the task states. Raises: UserError if the task's loss, metrics or
        precision cannot be used.
        """
        _check(task)
        self.task = task
        self.model = model
        self.device = device
        self._loss = loss = _loss_of(task, model, device)
        self._kind: Any = _CLASS_OF.get(loss) if inspect.isfunction(loss) else type(loss)
        #: Whether the task's ``step`` or the model's ``training_step`` computes the loss.
        self.has_step = has_step(task) or uses_training_step(task, model)
        self.has_own_loss = self.has_step or not _is_of_pytorch(self._loss)
        self.takes_classes = self.is_loss(nn.CrossEntropyLoss, nn.NLLLoss)
        self._reduction = None if self.has_own_loss else getattr(self._loss, "reduction", "mean")
        self.resolved = resolved or self._as_stated()
        self.metrics = Metrics.of(task, device)

    def _as_stated(self) -> TaskContract:
        kind = _OUTPUTS_OF.get(self._kind)
        # A step may give its loss the classes on another axis.
        kind = None if self.has_step and kind not in THRESHOLDS else kind
        ignored = getattr(self._loss, "ignore_index", None)
        return TaskContract(
            self._stated("outputs", kind),
            self._stated("ignore_index", ignored if type(ignored) is int else IGNORED),
            self._stated("batch_weight", "sum" if self._reduction == "sum" else None),
        )

    def _stated(self, name: str, of_loss: Any) -> Any:
        """Returns an argument of the task, or else what the loss says."""
        stated = getattr(loading_of(self.task), name)
        if not (self.has_own_loss or of_loss is None or stated in (None, of_loss)):
            raise UserError(
                f"{name}={stated!r} disagrees with the loss, which decides this. Remove {name} "
                "from the task, and change the loss if needed."
            )
        return of_loss if stated is None else stated

    def is_loss(self, *kinds: type) -> bool:
        """Returns whether Fluffle calls one of these losses of PyTorch."""
        return self._kind in kinds and not self.has_step

    @property
    def adds_up(self) -> bool:
        """Whether the loss is a sum over the examples of a batch, and not a mean."""
        return bool(self.resolved.batch_weight == "sum")

    def result(self, batch: TorchBatch, size: int, position: int = 0) -> StepResult:
        """Returns the outputs and the loss of a batch, with the model as it is now."""
        with self.forward_pass(size):
            return self.result_of(batch, self.forward(batch, position))

    @contextmanager
    def forward_pass(self, size: int) -> Iterator[None]:
        """The context in which the outputs and the loss of a batch of this size are computed."""
        half = self.task.mixed_precision
        precision = torch.autocast(self.device.type, _HALF[half]) if half else nullcontext()
        with precision, _single_values_allowed(self.model) if size == 1 else nullcontext():
            yield

    def forward(self, batch: TorchBatch, position: int = 0) -> Forward:
        """Calls the model or the step. position: that of the batch in its epoch."""
        x = self.task.preprocess(batch.x)
        if not self.has_step:
            given = call_model(self.model, x)
            if isinstance(given, tuple) and self.has_own_loss:
                return Forward(given, given)
            return Forward(given, getattr(given, "logits", given))  # as in transformers
        outputs = None

        def step() -> Any:
            nonlocal outputs
            loss, outputs = self._run_step(batch, x, position)
            return loss

        loss = self._compute_loss(batch, step)
        return Forward(outputs, outputs, loss)

    def _run_step(self, batch: TorchBatch, x: Nested, position: int) -> tuple[Any, Nested]:
        """Returns the loss and the outputs of a step."""
        if not has_step(self.task):
            return self._training_step(as_loader_batch(batch, x), x, position)
        stepped = self.task.step(self.model, as_loader_batch(batch, x))
        if isinstance(stepped, tuple) and len(stepped) == 2:
            return stepped
        loss = getattr(stepped, "loss", stepped)
        if stepped is not None and loss is None:
            raise UserError(_without_loss(batch))
        return loss, getattr(stepped, "logits", None)

    def _training_step(self, given: Any, x: Nested, position: int) -> tuple[Any, Nested]:
        """Lightning's method returns no outputs, so they are those of ``forward``."""
        method: Any = self.model.training_step
        arguments = (given, position)[: len(signature_of(method).parameters)]
        seen: list[Any] = []
        with self.model.register_forward_hook(lambda _, __, outputs: seen.append(outputs)):
            stepped = method(*arguments)
        if not (seen or self.model.training):
            with suppress(Exception):  # the module need not have a ``forward`` for these inputs
                seen.append(call_model(self.model, x))
        loss = stepped.get("loss") if isinstance(stepped, Mapping) else stepped
        return loss, getattr(seen[0], "logits", seen[0]) if seen else None

    def result_of(self, batch: TorchBatch, forward: Forward) -> StepResult:
        """Adds the task's loss to a forward pass. Raises: UserError if there is none."""
        outputs = forward.outputs
        if isinstance(outputs, torch.Tensor) and outputs.dtype in _HALF.values():
            outputs = outputs.float()
        if _is_squeezed(outputs, batch.y):
            outputs = outputs[None]
        loss = forward.loss_of_step or self._loss_for(batch, forward.given, outputs)
        return StepResult(batch, forward, _detached(outputs), loss.value, loss.divisor)

    def _loss_for(self, batch: TorchBatch, given: Nested, outputs: Nested) -> Loss:
        if self.has_step:
            raise UserError(
                "the task's step computes the loss, so an algorithm must call context.predict "
                "before context.loss_of"
            )
        if batch.y is None:
            raise UserError(
                "the examples have no target. Return items (x, y), name their target with label=, "
                "or compute the loss in step(model, batch)."
            )
        if not self.has_own_loss and getattr(outputs, "ndim", None) == 0:
            outputs = outputs[None]  # the loss's weights do not fit one squeezed output
        fitted = LossInputs(outputs, self._coerce_targets(batch.y, outputs))
        plain = LossInputs(given, given_targets(batch))
        arguments = self.arguments_of("the loss", self._loss, plain, fitted)
        # On the CPU, autocast computes BCELoss in float32. On CUDA, it refuses this loss.
        is_refused = self.task.mixed_precision is not None and self.is_loss(nn.BCELoss)
        with torch.autocast(self.device.type, enabled=False) if is_refused else nullcontext():
            return self._compute_loss(batch, partial(self._loss, *arguments))

    def arguments_of(
        self, name: str, function: Measure, plain: LossInputs, fitted: LossInputs
    ) -> Any:
        """Only PyTorch's own losses get adapted shapes and dtypes."""
        if _is_of_pytorch(function):
            return fitted
        if self.resolved.check_arguments:
            self.resolved.check_arguments(name, function, plain, fitted)
        return plain

    def _compute_loss(self, batch: TorchBatch, compute: Callable[[], torch.Tensor]) -> Loss:
        """Raises: UserError if the loss is no tensor, or its divisor is no number."""
        weight = None
        if callable(self.resolved.batch_weight):  # first, because a step may change its batch
            with explain_plugin_errors("batch_weight failed", self.task):
                weight = self.resolved.batch_weight(as_loader_batch(batch, batch.x))
            if getattr(weight, "ndim", 0) or not hasattr(weight, "__float__"):
                raise UserError("batch_weight must return one number, such as mask.sum()")
        return Loss(self._as_number(compute()), weight)

    def _as_number(self, loss: Any) -> torch.Tensor:
        if not isinstance(loss, torch.Tensor):
            source = "step()" if self.has_step else "the loss"
            raise UserError(f"{source} returned a {type(loss).__name__}. Return a tensor.")
        if self.has_step and loss.shape not in ((), (1,)):
            raise UserError(
                f"the step returned a tensor of the shape {[*loss.shape]} in place of its loss, "
                "which is one number. Return the mean loss first, as in (loss, outputs)."
            )
        return loss if loss.ndim == 0 else loss.mean()

    def loss_inputs(self, result: StepResult) -> tuple[LossInputs, LossInputs]:
        """Returns the outputs and the targets: as in a plain loop, and fitted."""
        plain = LossInputs(_detached(result.forward.given), given_targets(result.batch))
        return plain, LossInputs(
            result.outputs, self._coerce_targets(result.batch.y, result.outputs)
        )

    def metric_of(self, name: str, plain: LossInputs, fitted: LossInputs | None = None) -> Any:
        """Returns the value of a metric of a batch."""
        fitted = fitted or plain._replace(y=self._coerce_targets(plain.y, plain.outputs))
        metric = self.metrics.of_batch[name]
        with torch.no_grad(), explain_plugin_errors(f"the metric {name} failed", self.task):
            return metric(*self.arguments_of(f"the metric {name}", metric, plain, fitted))

    def _are_classes(self, y: Nested) -> bool:
        return (self.takes_classes or self.has_own_loss) and getattr(
            y, "dtype", None
        ) is torch.int64

    def has_targets(self, y: Nested) -> Any:
        """Returns whether the loss counts one of these fitted targets."""
        return not self._are_classes(y) or (y != self.resolved.ignored).any()

    def mean_loss(self, result: StepResult, size: int) -> Mean:
        """Returns the loss with the weight of its batch. A sum becomes a mean."""
        batch, loss = result.batch, result.loss.detach()
        if self.adds_up:
            return Mean(loss / size, size)
        if result.divisor is not None:
            return Mean(loss, result.divisor)
        y = self._coerce_targets(batch.y, result.outputs)
        is_known = not (self.has_own_loss or self.resolved.batch_weight)
        if not self._are_classes(y):  # a collate may join items that have several targets each
            has_rows = is_known and isinstance(batch.y, torch.Tensor) and batch.y.ndim > 0
            return Mean(loss, len(batch.y) if has_rows else size)
        if is_known and self._reduction == "mean":
            class_weights = getattr(self._loss, "weight", None)
            if class_weights is None and are_few_classes(y):
                return Mean(loss, y.numel() - y.tolist().count(self.resolved.ignored))
            return Mean(loss, divisor_of(y, self.resolved.ignored, class_weights))
        # Without targets, the loss may be 0 / 0.
        return Mean(loss, size * (self.has_targets(y) | ~loss.isnan()))

    def _coerce_targets(self, y: Nested, outputs: Nested) -> Nested:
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
        y = y[:, 0] if is_column else y
        return y if y.dtype is torch.int64 else y.long()  # the call costs more than the comparison


def divisor_of(y: torch.Tensor, ignored: int, class_weights: torch.Tensor | None) -> torch.Tensor:
    """Returns the sum by which PyTorch's cross-entropy divides."""
    counted = y != ignored
    return counted.sum() if class_weights is None else (class_weights[y * counted] * counted).sum()


@contextmanager
def _single_values_allowed(model: nn.Module) -> Iterator[None]:
    """Inside this context, a BatchNorm that gets one value for each channel uses its running
    statistics. It would raise an error, and a client's last batch can have a single example.
    """

    def rest(layer: nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
        if layer.training and inputs[0].numel() == inputs[0].shape[1]:
            layer.training = False
            stack.callback(setattr, layer, "training", True)

    with ExitStack() as stack:
        for layer in model.modules():
            if isinstance(layer, BATCH_NORMS):
                stack.enter_context(layer.register_forward_pre_hook(rest))
        yield


def _without_loss(batch: TorchBatch) -> str:
    key = batch.collated and batch.collated.label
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


def _is_of_pytorch(function: Any) -> bool:
    return str(getattr(function, "__module__", "")).startswith("torch.")


def call_model(model: nn.Module, x: Nested) -> Nested:
    """Returns what the model returns for these inputs, which may be several."""
    if isinstance(x, torch.Tensor):
        return model(x)
    if isinstance(x, Mapping):
        return model(*x.values()) if len(x) == 1 else model(**x)
    return model(*x) if isinstance(x, list | tuple) else model(x)


def _loss_of(task: TorchTask, model: nn.Module, device: torch.device) -> Measure:
    loss: Any = task.loss
    if loss is None:
        ignored = loading_of(task).ignore_index
        loss = nn.CrossEntropyLoss(ignore_index=IGNORED if ignored is None else int(ignored))
    if inspect.ismethod(loss) and loss.__self__ is task:
        # Python turns ``loss = F.mse_loss`` in a class into a method.
        is_method = next(iter(signature_of(loss.__func__).parameters)) == "self"
        loss = loss if is_method else loss.__func__
    if isinstance(loss, partial) and not loss.args and loss.func in _OF_CLASSES:
        loss = _CLASS_OF[loss.func](**loss.keywords)  # the class shows its weights and reduction
    if isinstance(loss, nn.Module):
        loss = copy.deepcopy(loss, layers_and_weights(model)).to(device)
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
