"""Builds a run's PyTorch model without its task: from the run's folder, or from a user's module.

A run on a table stores a model that has only layers of ``torch.nn``. PyTorch reads this file with
``weights_only``, and may make no other objects than these layers.
"""

import copy
import io
import logging
from dataclasses import replace
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from fluffle.base.durable_files import replace_file
from fluffle.base.errors import describe
from fluffle.plugins.user_code import HERE, as_registered
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.tables.task_and_partition import TaskTable
from fluffle.schemas.tables.training import WeightsTable
from fluffle.schemas.tensors import FROZEN

_log = logging.getLogger(__name__)
#: The weights of the modules that have got a version. A user's function may return them again.
_LOADED: WeakValueDictionary[int, Any] = WeakValueDictionary()

MODULE = "module.pt"


def store_module(folder: Path, model: Any) -> None:
    """Store the model if it can be read without the user's code. Raises: OSError."""
    import torch

    (folder / MODULE).unlink(missing_ok=True)  # it may belong to other code
    file = io.BytesIO()
    try:
        torch.save(model, file)
        _read(io.BytesIO(file.getvalue()))
    except Exception as error:  # a class, a hook or a function of the user
        _log.debug("The model's layers were not stored: %s", describe(error))
    else:
        replace_file(folder / MODULE, file.getvalue(), durable=False)


def module_with(
    folder: Path, plan: Plan, given: Any, weights: Tensors, state: Tensors | None
) -> Any:
    """Returns a copy of the given module, or the stored one, with these weights."""
    from fluffle.worker.engines.registry import TORCH
    from fluffle.worker.tasks.torch.task import check_torch, torch_task

    check_torch()
    try:
        model = _read(folder / MODULE) if given is None else given
    except Exception as error:
        raise UserError(
            f"{folder / MODULE} cannot be read ({type(error).__name__}). Pass the model, as in "
            "fl.load(folder, model=Net())."
        ) from error
    plain = torch_task(model, None, None)

    def as_in_run(self: Any) -> Any:
        made = plain.model(self)
        if any(id(one) in _LOADED for one in made.parameters()):  # an earlier model would change
            made = copy.deepcopy(made)
        _LOADED.update({id(one): one for one in made.parameters()})
        _freeze_as_in_run(made, plan, weights, folder / f"model{TORCH.suffix}")
        return made

    # The run may have got a module, whose hash leaves out the layers that PEFT has replaced.
    internals = replace(plain._fluffle, has_module=True)
    own = {"__module__": __name__, "model": as_in_run, "_fluffle": internals}
    task = type(plain.__name__, (plain,), own)
    table = TaskTable(name=f"{HERE}:{task.__name__}", clients=plan.task.clients)
    with as_registered(task):
        return TORCH.model(plan.model_copy(update={"task": table}), weights, state)


def _freeze_as_in_run(model: Any, plan: Plan, sent: Tensors, file: Path) -> None:
    """Give a new model the run's frozen weights. A version has only their hash, so their values
    come from the run's file with the whole model, if there is one.
    """
    from fluffle.worker.tasks.named_arrays import tensor_name
    from fluffle.worker.training.weight_selection import assign_groups

    if FROZEN in sent and file.exists():
        from safetensors.torch import load_file

        model.load_state_dict(load_file(file), strict=False)  # the hash shows whether they fit
    keys = {key: id(tensor) for key, tensor in model.state_dict(keep_vars=True).items()}
    groups = assign_groups(plan.weights or WeightsTable(), keys)
    trained = {
        id(one) for key, one in model.named_parameters() if tensor_name("trainable", key) in sent
    }
    if len(trained) < sum(name.startswith("trainable/") for name in sent):
        return  # it is another model, and loading the version names what differs
    for parameter in model.parameters():
        if id(parameter) in trained:
            parameter.requires_grad_(True)
        elif FROZEN in sent and groups.get(id(parameter)) == "send":
            parameter.requires_grad_(False)


def _read(file: Path | io.BytesIO) -> Any:
    import torch

    kinds = [kind for kind in vars(torch.nn).values() if isinstance(kind, type)]
    layers: list[Any] = [kind for kind in kinds if issubclass(kind, torch.nn.Module)]
    with torch.serialization.safe_globals(layers):
        return torch.load(file, map_location="cpu", weights_only=True)
