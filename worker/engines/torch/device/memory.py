"""Frees the memory of large models, and says how many processes a GPU's memory can hold."""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain

import torch
from torch import nn

from fluffle.base.memory import release_memory
from fluffle.base.sizes import MIB
from fluffle.worker.engines.gpu_discovery import free_bytes
from fluffle.worker.engines.torch.device.selection import device

#: To look for garbage takes a tenth of a second, which a smaller model is not worth.
_LARGE_BYTES = 32 * MIB
_LARGE_ON_GPU_BYTES = MIB
#: A guess at what CUDA itself takes on the GPU for each process.
_OF_CUDA_BYTES = 512 * MIB
#: The copies of the trainable weights that a training may add: gradients, two moments of Adam, and
#: the base weights of an algorithm.
_COPIES = 4


@dataclass
class _Newest:
    """The bytes of this process's newest model, and those that its training needs on the GPU."""

    model: int = 0
    training: int = 0
    is_on_gpu: bool = False


_newest = _Newest()


def note_model(model: nn.Module) -> None:
    """Call this for each new model."""
    _newest.model = _bytes_of(chain(model.parameters(), model.buffers()))


def model_bytes() -> int:
    """Returns the size of the newest model."""
    return _newest.model


def note_training(trainable: Iterable[torch.Tensor]) -> None:
    """Call this between the forward and the backward pass of a full batch."""
    _newest.is_on_gpu = device().type != "cpu"
    if device().type == "cuda":
        _newest.training = torch.cuda.memory_allocated() + _COPIES * _bytes_of(trainable)


def free_unused() -> None:
    """If the newest model was large, give back the memory of all models that nobody uses. Circles
    of references, the C library and PyTorch's cache for the GPU would keep it.
    """
    is_large_on_gpu = _newest.is_on_gpu and _newest.model >= _LARGE_ON_GPU_BYTES
    if max(_newest.model, _newest.training) < _LARGE_BYTES and not is_large_on_gpu:
        return
    release_memory()
    if torch.backends.cuda.is_built():
        torch.cuda.empty_cache()


def trainings_per_gpu() -> int | None:
    """Returns how many processes can train the newest tried task on one GPU. None: unknown."""
    if not _newest.training:
        return None
    free_unused()
    free = free_bytes()
    if free is None:
        free = torch.cuda.get_device_properties(device()).total_memory
    return int(free // (_newest.training + _OF_CUDA_BYTES))


def _bytes_of(tensors: Iterable[torch.Tensor]) -> int:
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors)
