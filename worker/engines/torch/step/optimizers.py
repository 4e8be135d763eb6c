"""The optimizer of a client: one of ``torch.optim``, with schedules, clipping and a kept state.

A trainer makes one optimizer, and empties its state before each training.
"""

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from fluffle.base.signatures import signature_of
from fluffle.schemas import Tensors, UserError
from fluffle.schemas.tables.training import TrainingTable
from fluffle.worker.engines.torch.device.transfers import arrays_of, tensors_on
from fluffle.worker.engines.torch.tensors import tensor_of
from fluffle.worker.tasks.error_text import quoted
from fluffle.worker.torch_internals import add_to_each
from fluffle.worker.training.interface import Job
from fluffle.worker.training.optimizer_names import check_parameters, optimizer_class
from fluffle.worker.training.seeds import Purpose, optimizer_group
from fluffle.worker.type_aliases import Gradient

#: The keys of ``optimizer_parameters`` that clip gradients, with the meaning that Keras gives them.
_CLIPS = ("clipnorm", "global_clipnorm", "clipvalue")
#: With float16, the loss is multiplied by the first of these with which no gradient overflows.
LOSS_SCALES = tuple(2.0**power for power in range(10, -9, -3))

#: Changes the gradients of all weights, as a client's algorithm does.
Change = Callable[[Sequence[Gradient]], Sequence[Gradient]]


class GradientOverflow(UserError):
    """The loss scale with which the training has begun is too large."""


class TorchOptimizer:
    """Turns the loss of a batch into one step of the weights."""

    def __init__(
        self, table: TrainingTable, parameters: Mapping[str, nn.Parameter], scales_loss: bool
    ) -> None:
        """parameters: the trainable weights, by their keys in the ``state_dict``."""
        self._table = table
        self._parameters = [*parameters.values()]
        options = dict(table.optimizer_parameters or {})
        if "gradient_accumulation_steps" in options:
            raise UserError(
                "training.optimizer_parameters.gradient_accumulation_steps is for Keras. To "
                "accumulate gradients, set training.batch_size to the examples of a whole step, "
                "and training.micro_batch_size to those that fit into memory."
            )
        self._clips = _clips_in(options)
        self._keeps = table.optimizer_state == "keep"
        self._scales_loss = scales_loss
        is_plain = table.optimizer.lower() == "sgd" and not (table.momentum or options)
        #: None for plain SGD. ``torch.optim`` takes seconds to import its compiler, and longer for
        #: a step than a small model needs.
        self._inner: Any = None
        self._first: dict[int, dict[str, Any]] = {}
        if scales_loss or not is_plain:
            self._inner = _make_optimizer(table, parameters, options)
            self._first = copy.deepcopy(self._inner.state_dict()["state"])
        # Few optimizers take the sparse gradients of an embedding, and no clipping does.
        is_sparse_adam = isinstance(self._inner, torch.optim.SparseAdam)
        self._needs_dense = not is_sparse_adam and (bool(self._clips) or self._inner is not None)

    def begin(self, job: Job, purpose: Purpose, scale: float | None) -> None:
        """Prepare a client's training. purpose: identifies the training within the turn.

        scale: the loss scale of float16. A step that needs a smaller one raises GradientOverflow.
        With None, such a step is skipped, as in a plain loop.
        """
        kind = self._parameters[0].device.type
        self._scaler = torch.amp.GradScaler(
            kind, scale or LOSS_SCALES[0], enabled=self._scales_loss
        )
        self.skips_steps = scale is None
        self._min_scale = scale if scale and self._scales_loss else 0.0
        self.use_rate(self._table.rate, job.version)
        self._steps = 0
        if self._inner is None:
            return
        state = (job.state or {}) if self._keeps else {}
        kept = _state_in(state, optimizer_group(purpose), self._parameters[0].device)
        self._inner.state.clear()
        if start := kept or copy.deepcopy(self._first):
            self._inner.load_state_dict(self._inner.state_dict() | {"state": start})

    def use_rate(self, rate: float, version: int) -> None:
        """Let a training of this version use this rate in place of ``training.learning_rate``."""
        schedule = self._table.version_schedule
        self._rate = rate * (schedule.at(version) if schedule else 1.0)

    def kept(self, purpose: Purpose) -> Tensors:
        """Returns the optimizer's state that the client keeps for its next training."""
        if not self._keeps or self._inner is None:
            return {}
        state = {
            f"{optimizer_group(purpose)}/{place}/{key}": torch.as_tensor(value)
            for place, values in self._inner.state_dict()["state"].items()
            for key, value in values.items()
            if value is not None
        }
        return dict(zip(state, arrays_of([*state.values()]), strict=True))

    def check_epsilon(self) -> None:
        """Call this after a training has given NaN. Raises: UserError if float16 explains it."""
        eps = self._inner and self._inner.defaults.get("eps")
        is_lost = isinstance(eps, float) and torch.tensor(eps).half() == 0
        if is_lost and any(one.dtype == torch.float16 for one in self._parameters):
            raise UserError(
                f"the trained weights have the dtype float16, in which {self._table.optimizer}'s "
                f"eps = {eps:g} is 0, so a step divides by 0 at any learning rate. Keep these "
                "weights in float32 or bfloat16, as with model.float()."
            )

    def clear(self) -> None:
        """Remove the gradients of the last step."""
        for parameter in self._parameters:
            parameter.grad = None

    def add_gradients(self, loss: torch.Tensor) -> None:
        """Add the gradients of this loss to those of the step."""
        self._scaler.scale(loss).backward()

    def apply(self, change: Change | None, factor: float = 1.0) -> None:
        """Multiply the gradients by the factor, change and clip them, and update the weights."""
        self._scaler.unscale_(self._inner)
        with torch.no_grad():
            for parameter in self._parameters if factor != 1 else ():
                if parameter.grad is not None:
                    parameter.grad.mul_(factor)
            if change is not None:
                changed = change([parameter.grad for parameter in self._parameters])
                for parameter, gradient in zip(self._parameters, changed, strict=True):
                    parameter.grad = None if gradient is None else gradient.to(parameter.dtype)
            moving = [parameter for parameter in self._parameters if parameter.grad is not None]
            if self._needs_dense:
                for parameter in moving:
                    parameter.grad = parameter.grad.to_dense()
            self._clip(moving)
            self._update(moving)

    def _clip(self, parameters: list[nn.Parameter]) -> None:
        if limit := self._clips.get("clipnorm"):
            for parameter in parameters:
                nn.utils.clip_grad_norm_(parameter, limit)
        if limit := self._clips.get("global_clipnorm"):
            nn.utils.clip_grad_norm_(parameters, limit)
        if limit := self._clips.get("clipvalue"):
            nn.utils.clip_grad_value_(parameters, limit)

    def _update(self, parameters: list[nn.Parameter]) -> None:
        schedule = self._table.local_schedule
        rate = self._rate * (schedule.at(self._steps) if schedule else 1.0)
        self._steps += 1
        if self._inner is None:
            if parameters:
                add_to_each(parameters, [one.grad for one in parameters], -rate)
            return
        for group in self._inner.param_groups:
            group["lr"] = rate
        self._scaler.step(self._inner)
        self._scaler.update()
        if self._scaler.get_scale() < self._min_scale:
            raise GradientOverflow("a gradient overflows in float16")


def _clips_in(options: dict[str, Any]) -> dict[str, float]:
    """Takes the keys for clipping out of the options, and returns them."""
    clips = {name: options.pop(name) for name in _CLIPS if name in options}
    for name, limit in clips.items():
        if not (isinstance(limit, int | float) and limit > 0):
            raise UserError(f"training.optimizer_parameters.{name} must be a positive number")
    return clips


def _state_in(state: Tensors, group: str, device: torch.device) -> dict[int, dict[str, Any]]:
    """Returns the optimizer's part of a client's state, as ``load_state_dict`` takes it."""
    own = {name: array for name, array in state.items() if name.startswith(f"{group}/")}
    # PyTorch would copy them one by one. It decides itself where single numbers belong.
    large = {name: array for name, array in own.items() if array.ndim and device.type != "cpu"}
    on_gpu = dict(zip(large, tensors_on(device, [*large.values()]), strict=True))
    found: dict[int, dict[str, Any]] = {}
    for name, array in own.items():
        _, place, key = name.split("/")
        if name in on_gpu:
            value = on_gpu[name]
        elif array.dtype.kind == "i":  # a counter, which was no tensor
            value = array.item()
        else:
            value = tensor_of(array).clone()
        found.setdefault(int(place), {})[key] = value
    return found


def _make_optimizer(
    table: TrainingTable, parameters: Mapping[str, nn.Parameter], options: dict[str, Any]
) -> Any:
    """Returns the optimizer of ``torch.optim`` that the table names."""
    kind = optimizer_class(table.optimizer, torch.optim, "torch.optim")
    groups = _groups(parameters, options.pop("no_decay", []))
    taken = [name for name in signature_of(kind).parameters if name not in ("params", "lr")]
    check_parameters(options, [*taken, *_CLIPS], f"torch.optim.{kind.__name__}")
    if kind is torch.optim.SGD:
        nesterov = table.nesterov and table.momentum > 0
        options = {"momentum": table.momentum, "nesterov": nesterov} | options
    options = {key: tuple(v) if isinstance(v, list) else v for key, v in options.items()}
    try:
        return kind(groups, lr=table.rate, **options)
    except (ValueError, TypeError, IndexError, RuntimeError) as error:
        raise UserError(
            f"training.optimizer_parameters: {kind.__name__}: {quoted(error)}"
        ) from error


def _groups(parameters: Mapping[str, nn.Parameter], no_decay: Any) -> list[dict[str, Any]]:
    """Returns the optimizer's groups: the weights with weight decay, and those without."""
    texts = no_decay if isinstance(no_decay, list) else [no_decay]
    for text in texts:
        if not any(str(text) in key for key in parameters):
            raise UserError(
                f"training.optimizer_parameters.no_decay: no weight has {text!r} in its name. The "
                f"weights: {', '.join(list(parameters)[:40])}"
            )
    groups: list[dict[str, Any]] = [{"params": []}, {"params": [], "weight_decay": 0}]
    for key, parameter in parameters.items():
        is_spared = any(str(text) in key for text in texts)
        groups[is_spared]["params"].append(parameter)
    return [group for group in groups if group["params"]]
