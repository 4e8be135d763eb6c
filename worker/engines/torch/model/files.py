"""A version as an ``nn.Module``, a safetensors file or an adapter, and version 0 from these."""

import logging
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from fluffle.base.errors import describe, printable, requires_extra
from fluffle.base.logs import warn
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.worker.engines.model_files import ADAPTER, TRAINED
from fluffle.worker.engines.torch.model import peft_adapters
from fluffle.worker.engines.torch.model.weights import ModuleWeights, new_weights
from fluffle.worker.tasks.named_arrays import (
    as_tensor,
    copied_arrays,
    own_array,
    why_incompatible,
)
from fluffle.worker.tasks.registry import load_task, users_code
from fluffle.worker.training.algorithms.registry import own_model
from fluffle.worker.training.interface import InitialWeights

_log = logging.getLogger(__name__)

#: In an adapter's folder, the trained weights that PEFT does not save.
_OTHERS = f"{TRAINED}.safetensors"
#: The keys under which training scripts usually keep the ``state_dict`` in a checkpoint.
_IN_CHECKPOINT = ("state_dict", "model_state_dict", "model")
#: What ``torch.compile`` and ``DataParallel`` put before each key of a model.
_OF_WRAPPERS = ("_orig_mod.", "module.")


def load_weights(plan: Plan, sent: Tensors, state: Tensors | None) -> ModuleWeights:
    """Returns the weights of the model that ``TorchEngine.model`` returns."""
    task = load_task(plan)
    with users_code(task):
        weights = new_weights(plan, task)
        if state is not None:
            sent = own_model(plan, state, sent)
        weights.load(weights.checked(weights.travel.inward(sent, state), plan.task.name))
        weights.model.eval()
    return weights


def save_trained(weights: ModuleWeights, state: Tensors | None, folder: Path, prefix: str) -> Path:
    """As ``Engine.save_trained``."""
    if peft_adapters.is_adapted(weights.model):
        path = folder / f"{prefix}{ADAPTER}"
        save_adapter(weights, state, path)
    else:
        path = folder / f"{prefix}{TRAINED}.safetensors"
        save(_trained_state(weights), path)
    return path


def _trained_state(weights: ModuleWeights) -> dict[str, torch.Tensor]:
    """Returns the trained weights, and the others that differ from those of the task's model."""
    first = weights.first
    names = {
        name
        for name, now in weights.read().items()
        if name.startswith("trainable/")
        or not (now is first[name] or np.array_equal(now, first[name]))
    }
    state = weights.model.state_dict()
    return {key: one for key, one in state.items() if weights.names.get(key) in names}


def save_adapter(weights: ModuleWeights, state: Tensors | None, folder: Path) -> None:
    """As ``Engine.save_adapter``."""
    model = weights.model
    if not peft_adapters.is_adapted(model):
        raise UserError(
            f"--format peft: the run's model is a {type(model).__name__}, and no PeftModel. Use "
            "--format safetensors."
        )
    peft_adapters.write(model, folder)
    saved = peft_adapters.adapter_keys(model)
    kept = [key for key in sorted(saved) if weights.groups.get(weights.names[key]) == "keep"]
    if kept and state is None and folder.name == ADAPTER:
        _log.warning(f"The clients keep {kept[0]}, so it is untrained in {folder}.")
    others = {key: one for key, one in _trained_state(weights).items() if key not in saved}
    file = folder / _OTHERS
    file.unlink(missing_ok=True)
    if others:
        save(others, file)
        warn(
            _log,
            f"Training has changed {next(iter(others))}, which is not a part of the adapter. "
            f"Load {file}, too, with load_state_dict(…, strict=False). Or name such layers in "
            "modules_to_save.",
        )


def save(state: Mapping[str, torch.Tensor], path: Path) -> None:
    """Write a ``state_dict``. A tied weight is written under each of its keys, because
    ``load_state_dict`` asks for all of them.
    """
    tensors = {}
    storages = set()
    for key, tensor in state.items():
        storage = tensor.untyped_storage().data_ptr()
        # The library refuses shared memory. A copy of the others would be a second model.
        own = tensor.clone() if storage in storages else tensor
        tensors[key] = own.contiguous()
        storages.add(storage)
    temporary = path.with_name(f".{path.name}.partial")
    temporary.touch()
    usual_mode = temporary.stat().st_mode  # the library lets only the owner read its files
    safetensors = _safetensors()
    try:
        safetensors.torch.save_file(tensors, temporary, {"format": "pt"})
    except safetensors.SafetensorError as error:
        temporary.unlink(missing_ok=True)
        raise OSError(str(error)) from error
    temporary.chmod(usual_mode)
    temporary.replace(path)


def initial_from_file(plan: Plan, source: Path | Mapping[str, Any]) -> InitialWeights:
    """Returns version 0 with the weights of a ``state_dict`` or an adapter that fit the task's
    model. The others, such as a last layer for other classes, come from the task.
    """
    file = source if isinstance(source, Path) else None
    is_folder = file is not None and file.is_dir()
    if file is not None and is_folder:
        file = peft_adapters.file_in(file)
    given: Any = source if file is None else _read(file)
    theirs = copied_arrays(given, "the state_dict")
    weights = new_weights(plan, load_task(plan))
    model = weights.model
    if peft_adapters.is_adapted(model) and peft_adapters.is_adapter(model, theirs, file):
        state, said = peft_adapters.as_state_dict(model, given, file)
        if file is not None and is_folder and file.with_name(_OTHERS).exists():
            state |= _read(file.with_name(_OTHERS))
        found = _match_weights(plan, weights, copied_arrays(state, "the adapter"), False)
        return InitialWeights(found.tensors, [*said, *found.said])
    if is_folder:
        raise UserError(
            f"{source} is an adapter, but the task's model is no PeftModel. Give the task the "
            "same LoRA, or merge the adapter into the model."
        )
    is_whole = file is None or not file.stem.endswith(TRAINED)
    for prefix in _OF_WRAPPERS:
        if all(key.startswith(prefix) and key not in weights.names for key in theirs):
            theirs = {key.removeprefix(prefix): array for key, array in theirs.items()}
    return _match_weights(plan, weights, theirs, is_whole)


def _match_weights(
    plan: Plan, weights: ModuleWeights, theirs: Tensors, is_whole: bool
) -> InitialWeights:
    """is_whole: whether ``theirs`` should have the frozen weights and the buffers, too."""
    taken: Tensors = {}
    reasons: dict[str, str] = {}
    for key, name in weights.names.items():
        if not (is_whole or key in theirs or name.startswith("trainable/")):
            continue
        ours = own_array(name, weights.first[name])
        if why := why_incompatible(theirs.get(key), ours, "the state_dict"):
            reasons.setdefault(name, f"{key}: the task's weight is used, because {why}")
            continue
        taken[name] = as_tensor(name, theirs[key].astype(ours.dtype))
    said = [reason for name, reason in reasons.items() if name not in taken]
    # A frozen backbone may be all that a file should give.
    if not any(name.startswith("trainable/") or taken[name].ndim > 1 for name in taken):
        first = next(iter(theirs), "nothing")
        why = next((one for name, one in reasons.items() if name.startswith("trainable/")), said[0])
        raise UserError(
            f"nothing in the state_dict fits the model of {plan.task.name}: {why}. It "
            f"begins with {first}."
        )
    unknown = [key for key in theirs if key not in weights.names]
    said += [f"{key}: ignored, because the task has no such weight" for key in unknown]
    return InitialWeights(weights.travel.beginning_with(taken), said)


def _read(path: Path) -> Any:
    """Returns the ``state_dict`` in a file, without executing code in it."""
    unpickle = partial(torch.load, map_location="cpu", weights_only=True)
    load = _safetensors().torch.load_file if path.suffix == ".safetensors" else unpickle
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
    inner = (
        [key for key, one in found.items() if _has_only_tensors(one)]
        if isinstance(found, Mapping)
        else []
    )
    if len(inner) > 1:
        raise UserError(
            f"{path} has several models: {printable(', '.join(map(str, inner)), 200)}. Save one by "
            f"itself, as with torch.save(torch.load(FILE)[{inner[0]!r}], 'model.pt')."
        )
    return found[inner[0]] if inner else found


def _has_only_tensors(value: object) -> bool:
    return isinstance(value, Mapping) and bool(value) and all(map(torch.is_tensor, value.values()))


def _safetensors() -> Any:
    with requires_extra("torch", "safetensors is not installed"):
        import safetensors.torch
    return safetensors
