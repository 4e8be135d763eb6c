"""Transforms of an update: the client applies them before sending, and the server reverses them.

Each step's class applies and reverses the change, because both directions need the same format. The
client applies the steps of the plan in order. The server reverses them, beginning with the last
step. Where Fluffle counts the bytes of an update, it counts the bytes after these steps. ``code``
is the folder of the experiment's files, for a user's own steps.
"""

from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path

from fluffle.schemas.tensors import Spec, Tensors, spec
from fluffle.schemas.transforms.auto_bits import packed_names
from fluffle.schemas.transforms.base import Draws, Transform
from fluffle.schemas.transforms.custom import Custom
from fluffle.schemas.transforms.quantisation import Quantise
from fluffle.schemas.transforms.sparsification import Sparsify

__all__ = ["Draws", "apply", "check", "has_varying_size", "restore", "sent_spec"]


def check(steps: Sequence[Transform | Custom], code: Path | None = None) -> None:
    """Raises: UserError if an ``[[update]]`` step of the user cannot be loaded on this machine."""
    for step in steps:
        _transform(step, code)


def apply(
    steps: Sequence[Transform | Custom],
    tensors: Tensors,
    draws: Draws,
    memory: Tensors,
    code: Path | None = None,
) -> tuple[Tensors, Tensors]:
    """Apply the ``[[update]]`` steps to a delta. Returns the tensors to send, and the tensors
    that the client keeps for its next update.

    memory: what the client kept the last time; see ``fluffle.schemas.transforms.sparsification``.
    """
    kept: Tensors = {}
    for transform in [_transform(step, code) for step in steps]:
        if isinstance(transform, Sparsify):
            tensors, kept = transform.apply_with_memory(tensors, draws, memory)
        else:
            tensors = transform.apply(tensors, draws)
    return tensors, kept


def restore(
    steps: Sequence[Transform | Custom], tensors: Tensors, model: Spec, code: Path | None = None
) -> Tensors:
    """Reverse the ``[[update]]`` steps. Returns a delta with the model's names and shapes.
    Raises: ValueError if the received tensors do not fit.
    """
    transforms = [_transform(step, code) for step in steps]
    specs = _specs(transforms, model)
    if spec(tensors) != _last_spec(steps, specs, tensors):
        raise ValueError("the names, dtypes or shapes do not match the steps in [[update]]")
    for transform, before in zip(reversed(transforms), reversed(specs[:-1]), strict=True):
        tensors = transform.restore(tensors, before)
    return tensors


def sent_spec(
    steps: Sequence[Transform | Custom],
    model: Spec,
    code: Path | None = None,
    received: Tensors | None = None,
) -> Spec:
    """Returns the spec of a delta after the ``[[update]]`` steps. ``model``: the spec before.

    received: an update from which lengths are taken that depend on the values.
    """
    return _last_spec(steps, _specs([_transform(step, code) for step in steps], model), received)


def _specs(transforms: Sequence[Transform], model: Spec) -> list[Spec]:
    """Returns the model's spec, and the spec after each step."""
    return list(accumulate(transforms, lambda before, t: t.spec(before), initial=model))


def _last_spec(
    steps: Sequence[Transform | Custom], specs: list[Spec], received: Tensors | None
) -> Spec:
    if received and has_varying_size(steps):
        packed = received.keys() & packed_names(specs[-2])
        return specs[-1] | {name: ("uint8", (received[name].size,)) for name in packed}
    return specs[-1]


def has_varying_size(steps: Sequence[Transform | Custom]) -> bool:
    """Returns whether the size of an update after these steps depends on its values."""
    return any(isinstance(step, Quantise) and step.bits == "auto" for step in steps)


def _transform(step: Transform | Custom, code: Path | None) -> Transform:
    return step.load(code) if isinstance(step, Custom) else step
