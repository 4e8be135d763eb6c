"""Builds a task's model, and moves its weights to and from the tensors of messages.

    trainable/NAME       parameters that need a gradient. Tied parameters are sent once
    non_trainable/NAME   the buffers of the ``state_dict``, such as BatchNorm's statistics

Parameters that need no gradient are frozen, like those in ``weights.freeze``: every worker builds
them, and only their hash is sent. Other buffers are not sent, and begin each training anew, as do
the layers' plain attributes, and the objects of torchmetrics among the layers.
"""

import copy
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from fluffle.base.global_random import temporary_seed
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.tables.training import WeightsTable
from fluffle.schemas.tensors import DTYPES, Array, is_bounded, spec, spec_mismatch
from fluffle.worker.engines.torch.data.batches import TorchBatches
from fluffle.worker.engines.torch.device import selection
from fluffle.worker.engines.torch.device.error_hints import remedy_for
from fluffle.worker.engines.torch.device.memory import free_unused, note_model
from fluffle.worker.engines.torch.device.task_tensors import move_members
from fluffle.worker.engines.torch.device.transfers import arrays_of, assign, tensors_on
from fluffle.worker.engines.torch.model.peft_adapters import replaced_keys
from fluffle.worker.engines.torch.step.forward_and_loss import Objective
from fluffle.worker.engines.torch.tensors import view_of
from fluffle.worker.tasks.named_arrays import as_tensor, own_array, tensor_name
from fluffle.worker.tasks.task import Task, model_function
from fluffle.worker.tasks.torch.task import TorchTask, has_module
from fluffle.worker.torch_internals import buffers_of, copy_to_each
from fluffle.worker.training.tensor_cache import TensorCache
from fluffle.worker.training.weight_selection import Group, WeightSelection, assign_groups

_CPU = torch.device("cpu")
#: By their number of bytes.
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def new_model(task: TorchTask, seed: int) -> nn.Module:
    """Returns a new model on the CPU, with the initial weights of this seed."""
    free_unused()
    with selection.on_one_core(), temporary_seed(seed):
        model = task.model()
        if not isinstance(model, nn.Module):
            kind = "nothing" if model is None else f"a {type(model).__name__}"
            raise UserError(f"{model_function(task)} returned {kind}. Return a torch.nn.Module.")
        _move(model, _CPU)
        is_lazy = any(map(nn.parameter.is_lazy, chain(model.parameters(), model.buffers())))
    if is_lazy:
        modes = {module: module.training for module in model.modules()}
        _make_lazy_weights(task, model, seed)
        for module, training in modes.items():
            module.training = training
    _copy_buffers(model)
    note_model(model)
    return model


def _copy_buffers(model: nn.Module) -> None:
    """A buffer may be a tensor of the script, such as class weights, which no training may change.
    Tensors that share their memory inside the model stay as they are.
    """
    by_memory = defaultdict(list)
    for place in _places_of(model).values():
        tensor = place.tensor
        if type(tensor) in (torch.Tensor, nn.Parameter) and tensor.layout == torch.strided:
            by_memory[tensor.untyped_storage().data_ptr()].append(place)
    for place, *others in by_memory.values():
        if not (others or isinstance(place.tensor, nn.Parameter) or place.tensor.requires_grad):
            place.put(place.tensor.clone())


def new_weights(plan: Plan, task: Task, device: torch.device = _CPU) -> ModuleWeights:
    """Returns the weights of a new model on this device."""
    assert isinstance(task, TorchTask)
    model = new_model(task, plan.seed)
    # PEFT keeps the random head that it has replaced, which differs in each start of a script.
    unused = replaced_keys(model) if has_module(task) else []
    weights = ModuleWeights(model, plan.weights, device, unused)
    # Releases of Transformers name and join a base's weights differently, but give it the same pin.
    sites_share_code = not task.clients and (plan.run is None or plan.run.plain_sha256)
    if sites_share_code and plan.weights is None and task._fluffle.pins_frozen(task):
        weights.travel.compares_frozen = False
    return weights


def _make_lazy_weights(task: TorchTask, model: nn.Module, seed: int) -> None:
    """Lazy layers learn their shapes from the first batch. The CPU draws their weights, so that
    they are the same on all machines, unless the task's code has tensors of its own on the GPU.
    """
    try:
        _call_once(task, model, seed, _CPU)
    except Exception as error:
        if remedy_for(error) is None:
            raise
        _move(model, selection.device())
        _call_once(task, model, seed, selection.device())
        _move(model, _CPU)


def _call_once(task: TorchTask, model: nn.Module, seed: int, device: torch.device) -> None:
    here = copy.copy(task)  # another trainer may use the task on a GPU
    move_members(here, device)
    objective = Objective(here, model.eval(), device)
    batches = TorchBatches(task, "dataset", device, model)
    errors = []
    for size in (2, 1):  # examples of different sizes make only batches of one
        try:
            with temporary_seed(seed):
                batch = batches.take(np.arange(size, dtype=np.int32) % len(batches))
            with selection.on_one_core(), temporary_seed(seed), torch.no_grad():
                objective.forward(batch)
            return
        except Exception as error:
            errors.append(error)
    raise errors[0]


class _Place(NamedTuple):
    """Where a model has a tensor. A layer may replace a buffer, so the tensor is looked up anew."""

    #: The key in the ``state_dict``.
    key: str
    module: nn.Module
    attribute: str
    #: The other layers that share the tensor, each with its attribute.
    sharing: list[tuple[nn.Module, str]]

    @property
    def tensor(self) -> torch.Tensor:
        return getattr(self.module, self.attribute)

    def put(self, tensor: torch.Tensor) -> None:
        """Give this tensor to all layers that share the place."""
        for module, attribute in ((self.module, self.attribute), *self.sharing):
            if getattr(module, attribute) is not tensor:
                setattr(module, attribute, tensor)


class ModuleWeights:
    """The weights of one model. A *whole* model has all of them by their names in messages."""

    def __init__(
        self,
        model: nn.Module,
        table: WeightsTable | None,
        device: torch.device,
        unused: Collection[str] = (),
    ) -> None:
        """Freeze what the table says, and move the model to the device.

        unused: the keys of frozen weights that have no effect.
        """
        state = model.state_dict(keep_vars=True)
        _check_state(state)
        in_state = {id(tensor) for tensor in state.values()}
        places = _places_of(model)
        keys = {key: id(tensor) for key, tensor in state.items() if id(tensor) in places}
        chosen = assign_groups(table or WeightsTable(), keys)
        if not any(parameter.requires_grad for parameter in model.parameters()):
            raise UserError(
                "the model has no trainable weights. Set requires_grad = True on the parameters "
                "that clients should train."
            )
        left_in_evaluation = {*_frozen_by_user(model, in_training=False)}
        for parameter in model.parameters():
            group = chosen.get(id(parameter), "freeze")
            if group in ("freeze", "receive") or not parameter.requires_grad:
                parameter.requires_grad_(False)
                chosen[id(parameter)] = "receive" if group == "receive" else "freeze"
            if group == "receive":  # a frozen weight may share its memory with the user's model
                parameter.data = parameter.data.clone()
        trained_first = sorted(keys.values(), key=lambda key: not places[key].tensor.requires_grad)
        names = {key: _name_of(places[key]) for key in trained_first}
        self._places = {name: places[key] for key, name in names.items()}
        #: The name in messages for each key of the ``state_dict``.
        self.names = {key: names[identity] for key, identity in keys.items()}
        #: The group of each weight.
        self.groups: dict[str, Group] = {name: chosen[key] for key, name in names.items()}
        self._unsent = [place for key, place in places.items() if key not in in_state]
        self._resting = [
            module
            for module in model.modules()
            if module in left_in_evaluation or _has_frozen_buffers(module, chosen)
        ]
        # Frozen parameters can be large, and never change, so they are not copied.
        self._constant = {
            name: view_of(place.tensor)
            for name, place in self._places.items()
            if self.groups[name] == "freeze" and isinstance(place.tensor, nn.Parameter)
        }
        self._changing_names = [name for name in self._places if name not in self._constant]
        self._bases = TensorCache(partial(_own_tensors, device, self._changing_names))
        #: The whole model at version 0.
        self.first = self.read()
        for name in self._changing_names:
            if self.groups[name] == "freeze":  # every base has it, and must be read-only to be kept
                self.first[name].flags.writeable = False
        self.spec = spec(self.first)
        used = {name for key, name in self.names.items() if key not in unused}
        self.travel = WeightSelection(self.first, self.groups, unused=self.groups.keys() - used)
        self.model = model
        _move(model, device)
        self._unsent_values = [place.tensor.clone() for place in self._unsent]
        #: The layers' attributes, such as a hidden state, and what they are in a new model.
        self._attributes = [(one, one.copy()) for one in _attributes_of(model)]
        #: What the objects of torchmetrics have counted in a new model. They change it in place.
        self._counted = [(vars(m), copy.deepcopy(m.metric_state)) for m in _metrics_of(model)]
        #: The trainable weights, in the order of messages.
        self.parameters = [p.tensor for p in self._places.values() if p.tensor.requires_grad]
        #: The key in the ``state_dict`` for each name in messages.
        self.keys = {name: place.key for name, place in self._places.items()}
        self._frozen = [
            key
            for key, one in model.named_parameters()
            if not one.requires_grad and self.groups.get(self.names.get(key, "")) != "receive"
        ]
        self._checksums = _checksums(model, self._frozen)
        #: The whole model that was prepared for evaluations, until something else is loaded.
        self.evaluated: Tensors | None = None

    def checked(self, whole: Tensors, task_name: str) -> Tensors:
        """Returns the whole model. Raises: ValueError if it has other names, shapes or dtypes."""
        if wrong := spec_mismatch(spec(whole), self.spec):
            raise ValueError(f"these weights do not fit the model of {task_name}: {wrong}")
        return whole

    def check_frozen(self) -> None:
        """Raises: UserError if a frozen parameter is no longer that of a new model."""
        for key, checksum in _checksums(self.model, self._frozen).items():
            if checksum != self._checksums[key]:
                raise UserError(
                    f"the model changes its frozen parameter {key}, but clients do not send frozen "
                    "parameters. Make it a buffer. Or leave requires_grad on, and use it under "
                    "torch.no_grad(), as for an averaged teacher."
                )

    def read(self, row: Tensors | None = None) -> Tensors:
        """Returns the whole model as it is now. row: tensors that need not be copied."""
        row = row or {}
        changing = {name: one for name, one in self.changing().items() if name not in row}
        arrays = map(as_tensor, changing, arrays_of([*changing.values()]), strict=True)
        whole = self._constant | row | dict(zip(changing, arrays, strict=True))
        return {name: whole[name] for name in self._places}

    def keep_on_gpu(self, whole: Tensors) -> dict[str, torch.Tensor]:
        """Returns the ``changing`` weights of this model as tensors, which ``load`` then uses."""
        tensors = self._bases.make([whole[name] for name in self._changing_names])
        return dict(zip(self._changing_names, tensors, strict=True))

    def changing(self) -> dict[str, torch.Tensor]:
        """Returns the model's tensors that a training may change."""
        return {name: self._places[name].tensor for name in self._changing_names}

    def load(self, whole: Tensors) -> None:
        """Give the model these weights, and remove the traces of earlier batches."""
        self.forget_batches()
        changing = self.changing()
        if (kept := self._bases.find([whole[name] for name in changing])) is not None:
            copy_to_each([*changing.values()], kept)
        else:
            assign([*changing.values()], [own_array(name, whole[name]) for name in changing])
        for name, array in self._constant.items():
            if not (whole[name] is array or np.array_equal(whole[name], array)):
                self._replace_frozen(name, whole[name])

    def _replace_frozen(self, name: str, array: Array) -> None:
        """The old memory stays as it is, because the user's model and ``first`` may share it."""
        place = self._places[name]
        place.tensor.data = torch.empty_like(place.tensor)
        assign([place.tensor], [own_array(name, array)])
        self._constant[name] = array if array is self.first[name] else array.copy()
        self._checksums |= _checksums(self.model, [*self._checksums.keys() & {place.key}])

    def forget_batches(self) -> None:
        """Reset what the layers keep beside the ``state_dict``, also their mode."""
        self.evaluated = None
        for attributes, first in self._attributes:
            attributes.clear()
            attributes.update(first)
        for attributes, first in self._counted:
            attributes.update(copy.deepcopy(first))
        for place, value in zip(self._unsent, self._unsent_values, strict=True):
            place.put(value.clone())

    def unsent(self) -> dict[str, Any]:
        """Returns copies of the flags, counters and tensors that are not in the ``state_dict``."""
        return {
            key: one if isinstance(one, int) else one.detach().clone()
            for key, one in self._beside_state()
        }

    def changed_since(self, values: dict[str, Any]) -> dict[str, Any]:
        """Returns those that differ from an earlier result of ``unsent``."""
        return {key: one for key, one in self._beside_state() if not _is_same(one, values.get(key))}

    def restore_unsent(self, values: dict[str, Any]) -> None:
        """Like ``forget_batches``, but also undoes changes in place. values: from ``unsent``."""
        self.forget_batches()
        for key, one in self._beside_state():
            if torch.is_tensor(one) and not one.requires_grad and not one.equal(values[key]):
                one.copy_(values[key])

    def _beside_state(self) -> Iterator[tuple[str, Any]]:
        for path, layer in self.model.named_modules():
            for name, one in chain(vars(layer).items(), layer.named_buffers(recurse=False)):
                key = f"{path}.{name}".removeprefix(".")
                is_dense = torch.is_tensor(one) and one.layout == torch.strided
                if key not in self.names and (is_dense or isinstance(one, int)):
                    yield key, one

    def prepare(self, whole: Tensors, training: bool) -> None:
        """Load these weights for a training or for evaluations."""
        self.load(whole)
        self.set_mode(training)
        self.evaluated = None if training else whole

    def reset(self, training: bool) -> None:
        """Load the first weights for a trial, which may change them."""
        self.load(self.first)
        self.set_mode(training)

    def set_mode(self, training: bool) -> None:
        """Call the model's ``train`` or ``eval``. A frozen layer in evaluation mode stays so."""
        self.model.train(training)
        for module in self._resting:
            module.training = False

    @contextmanager
    def holding(self, still: frozenset[int]) -> Iterator[None]:
        """The weights at these positions of the whole model are the same after this context."""
        places = [place for i, place in enumerate(self._places.values()) if i in still]
        parameters = [place.tensor for place in places if place.tensor.requires_grad]
        buffers = [place for place in places if not isinstance(place.tensor, nn.Parameter)]
        values = [place.tensor.clone() for place in buffers]
        for parameter in parameters:
            parameter.requires_grad_(False)
        try:
            yield
        finally:
            for parameter in parameters:
                parameter.requires_grad_(True)
            for place, value in zip(buffers, values, strict=True):
                place.tensor.copy_(value)


def _own_tensors(device: torch.device, names: list[str], arrays: list[Array]) -> list[torch.Tensor]:
    return tensors_on(device, [*map(own_array, names, arrays, strict=True)])


def _is_same(one: Any, other: Any) -> bool:
    if torch.is_tensor(one) != torch.is_tensor(other):
        return False
    return bool(one.equal(other) if torch.is_tensor(one) else one == other)


def _checksums(model: nn.Module, keys: list[str]) -> dict[str, int]:
    """A copy would double the memory. Adds the bits, because changes of values may cancel out."""
    if not keys:
        return {}
    parameters = dict(model.named_parameters())
    bits = (
        parameters[key].detach().view(_INTEGERS[parameters[key].element_size()]) for key in keys
    )
    sums = torch.stack([one.sum(dtype=one.dtype).long() for one in bits])
    return dict(zip(keys, sums.tolist(), strict=True))


def _places_of(model: nn.Module) -> dict[int, _Place]:
    """Returns the first place of each parameter and buffer, by the tensor's id."""
    places: dict[int, _Place] = {}
    for path, module in model.named_modules():
        options = {"recurse": False, "remove_duplicate": False}
        own = chain(module.named_parameters(**options), module.named_buffers(**options))
        for attribute, tensor in own:
            key = f"{path}.{attribute}" if path else attribute
            if id(tensor) in places:
                places[id(tensor)].sharing.append((module, attribute))
            else:
                places[id(tensor)] = _Place(key, module, attribute, [])
    return places


def _move(model: nn.Module, device: torch.device) -> None:
    """Like ``model.to``, which would give each layer its own copy of a shared buffer.

    Raises: UserError if the device cannot hold a tensor.
    """
    places = _places_of(model).values()
    for place in places:
        if device.type == "mps" and place.tensor.dtype == torch.float64:
            raise UserError(
                f"the weight {place.key} has the dtype float64, which Apple's MPS lacks. Use "
                "float32, or train on the CPU with CUDA_VISIBLE_DEVICES=-1."
            )
    model.to(device)
    for place in places:
        place.put(place.tensor)


def _attributes_of(model: nn.Module) -> Iterator[dict[str, Any]]:
    """Yields the dicts in which the layers have their plain attributes and their buffers."""
    for module in model.modules():
        yield vars(module)
        buffers = buffers_of(module)  # ``named_buffers`` leaves out those that are None
        if buffers is not None:
            yield buffers


def _metrics_of(model: nn.Module) -> Iterator[nn.Module]:
    """Yields the layers that are a ``Metric`` of torchmetrics. A collection lacks ``add_state``."""
    for module in model.modules():
        if hasattr(module, "add_state") and hasattr(module, "metric_state"):
            yield module


def _name_of(place: _Place) -> str:
    tensor = place.tensor
    if tensor.requires_grad:
        return tensor_name("trainable", place.key)
    is_buffer = not isinstance(tensor, nn.Parameter)
    # A mask may have -inf or the smallest float32, and aggregators refuse both.
    is_too_large = is_buffer and tensor.is_floating_point() and not is_bounded(view_of(tensor))
    return tensor_name("non_trainable", place.key, _dtype_of(tensor) if is_too_large else "")


def _dtype_of(tensor: torch.Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def _frozen_by_user(module: nn.Module, in_training: bool) -> Iterator[nn.Module]:
    """Yields the layers that the user has put into evaluation mode on purpose. This mode alone says
    little, because libraries return whole pretrained models in it.

    in_training: the mode of the module's parent.
    """
    parameters = [*module.parameters()]
    is_frozen = bool(parameters) and not any(one.requires_grad for one in parameters)
    signs = in_training, is_frozen, bool(getattr(module, "track_running_stats", False))
    if not module.training and sum(signs) >= 2:
        yield from (one for one in module.modules() if not one.training)
    else:
        for child in module.children():
            yield from _frozen_by_user(child, module.training)


def _has_frozen_buffers(module: nn.Module, groups: dict[int, Group]) -> bool:
    """Returns whether this is a layer with running statistics, all of which are frozen."""
    if not getattr(module, "track_running_stats", False):
        return False
    # The counter of batches is no statistic.
    statistics = (buffer for buffer in module.buffers(recurse=False) if buffer.is_floating_point())
    return all(groups.get(id(buffer)) in ("freeze", "receive") for buffer in statistics)


def _check_state(state: dict[str, object]) -> None:
    """Raises: UserError if a message cannot hold an entry of this ``state_dict``."""
    for key, value in state.items():
        if not isinstance(value, torch.Tensor) or key.endswith("_extra_state"):
            raise UserError(
                f"the model's state_dict has {key}, which is neither a parameter nor a buffer, so "
                "clients would not send it. Keep this state in a buffer (register_buffer)."
            )
        if _dtype_of(value) not in DTYPES or value.layout != torch.strided:
            raise UserError(
                f"the weight {key} cannot be sent, because it is not a dense tensor of "
                f"{', '.join(DTYPES)}. For complex numbers, store torch.view_as_real(…)."
            )
