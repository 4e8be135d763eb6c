"""A version as an ``nn.Module`` or a safetensors file, and version 0 from a ``state_dict``."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from fluffle.base.errors import describe
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.tensors import Array, dtype_name, is_float, misfit, spec
from fluffle.worker.engines.torch.weights import Weights, new_model
from fluffle.worker.tasks.named_arrays import as_tensor, copied_arrays, own_array
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.tasks.torch.task import TorchTask
from fluffle.worker.training.algorithms.registry import own_model
from fluffle.worker.training.interface import InitialWeights

#: The keys under which training scripts usually keep the ``state_dict`` in a checkpoint.
_IN_CHECKPOINT = ("state_dict", "model_state_dict", "model")


def model_with(plan: Plan, sent: Tensors, state: Tensors | None) -> nn.Module:
    """As ``TorchEngine.model``."""
    model, weights = _built(plan)
    if state is not None:
        sent = own_model(plan, state) or sent
    whole = weights.travel.inward(sent, state)
    if wrong := misfit(spec(whole), weights.spec):
        raise ValueError(f"these weights do not fit the model of {plan.task.name}: {wrong}")
    weights.load(whole)
    return model.eval()


def save(model: nn.Module, path: Path) -> None:
    """As ``TorchEngine.save``. A tied weight is written under each of its keys, because
    ``load_state_dict`` asks for all of them.
    """
    tensors = {}
    storages = set()
    for key, tensor in model.state_dict().items():
        storage = tensor.untyped_storage().data_ptr()
        # The library refuses shared memory. A copy of the others would be a second model.
        own = tensor.clone() if storage in storages else tensor
        tensors[key] = own.contiguous()
        storages.add(storage)
    temporary = path.with_name(f".{path.name}.partial")
    temporary.touch()
    usual_mode = temporary.stat().st_mode  # the library lets only the owner read its files
    save_file = _safetensors().save_file
    from safetensors import SafetensorError

    try:
        save_file(tensors, temporary, {"format": "pt"})
    except SafetensorError as error:
        temporary.unlink(missing_ok=True)
        raise OSError(str(error)) from error
    temporary.chmod(usual_mode)
    temporary.replace(path)


def initial(plan: Plan, source: Path | Mapping[str, Any]) -> InitialWeights:
    """Returns version 0 with the weights of a ``state_dict`` that fit the task's model. The others,
    such as a last layer for other classes, come from the task. Raises: UserError.
    """
    theirs = copied_arrays(_read(source) if isinstance(source, Path) else source, "the state_dict")
    _, weights = _built(plan)
    whole = dict(weights.first)
    taken = set()
    reasons: dict[str, str] = {}
    for key, name in weights.names.items():
        ours = own_array(name, whole[name])
        if why := _misfit(theirs.get(key), ours):
            reasons.setdefault(name, f"{key}: the task's weight is used, because {why}")
            continue
        taken.add(name)
        array = as_tensor(name, theirs[key].astype(ours.dtype))
        if weights.groups[name] == "send":
            whole[name] = array
        elif not np.array_equal(array, whole[name]):
            kind = "frozen" if weights.groups[name] == "freeze" else "kept by the clients"
            raise UserError(
                f"{key} is {kind}, so every worker builds it with model(), where it "
                "has other values. Load the weights in model(), or remove this key from the file."
            )
    said = [reason for name, reason in reasons.items() if name not in taken]
    if not any(name.startswith("trainable/") for name in taken):
        first = next(iter(theirs), "nothing")
        why = next((one for name, one in reasons.items() if name.startswith("trainable/")), said[0])
        raise UserError(
            f"nothing in the state_dict fits the model of {plan.task.name}: {why}. It "
            f"begins with {first}."
        )
    unknown = [key for key in theirs if key not in weights.names]
    said += [f"{key}: ignored, because the task has no such weight" for key in unknown]
    return InitialWeights(weights.travel.outward(whole), said)


def _built(plan: Plan) -> tuple[nn.Module, Weights]:
    task = load_task(plan)
    assert isinstance(task, TorchTask)
    model = new_model(task, plan.seed)
    return model, Weights(model, plan.weights, torch.device("cpu"))


def _misfit(theirs: Array | None, ours: Array) -> str:
    """Returns why a weight of the ``state_dict`` cannot replace the task's weight, or ""."""
    if theirs is None:
        return "the state_dict does not contain it"
    if theirs.shape != ours.shape:
        return f"the state_dict has {theirs.shape}, but the task needs {ours.shape}"
    if theirs.dtype != ours.dtype and not (is_float(theirs) and is_float(ours)):
        return f"the state_dict has {dtype_name(theirs)}, but the task needs {dtype_name(ours)}"
    return ""


def _read(path: Path) -> Any:
    """Returns the ``state_dict`` in a file, without executing code in it. Raises: UserError."""
    is_safetensors = path.suffix == ".safetensors"
    load = _safetensors().load_file if is_safetensors else _load_pickled
    try:
        found = load(path)
    except Exception as error:  # both libraries raise many kinds of errors
        raise UserError(
            f"cannot read a state_dict from {path}. Save it with "
            f"torch.save(model.state_dict(), …). {describe(error, 120)}"
        ) from error
    for key in _IN_CHECKPOINT:
        if isinstance(found, Mapping) and isinstance(found.get(key), Mapping):
            return found[key]
    return found


def _load_pickled(path: Path) -> Any:
    return torch.load(path, map_location="cpu", weights_only=True)


def _safetensors() -> Any:
    try:
        import safetensors.torch
    except ImportError:
        raise UserError("safetensors is not installed: pip install 'fluffle[torch]'") from None
    return safetensors.torch
