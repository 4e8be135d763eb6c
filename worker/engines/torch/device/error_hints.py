"""Adds the remedy to errors that only a GPU raises. Fluffle has chosen the GPU, so the user may
not know that the task's code gets tensors there.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager

from fluffle.base.errors import describe
from fluffle.schemas import UserError
from fluffle.worker.engines.device_choice import SLOTS
from fluffle.worker.engines.gpu_faults import OUT_OF_MEMORY
from fluffle.worker.engines.torch.device.selection import device

_ON_CPU = "To train on the CPU, set CUDA_VISIBLE_DEVICES=-1."
#: How many causes of an error are searched. Causes can form a circle.
_MAX_CAUSES = 20
#: PyTorch raises RuntimeError or TypeError for nearly all of these, so only its words tell them
#: apart. The first that fits is used.
_REMEDIES = {
    OUT_OF_MEMORY: (
        "The GPU's memory is too small. Set a small training.micro_batch_size{slots}, or set "
        "mixed_precision."
    ),
    r"to numpy": "NumPy and scikit-learn cannot read a GPU's tensors: give them tensor.cpu().",
    r"device type for generator": (
        "A generator of the CPU cannot draw on a GPU: remove the argument generator."
    ),
    r"unsafe to autocast": (
        "On a GPU, return logits and use nn.BCEWithLogitsLoss(), or remove mixed_precision."
    ),
    r"support float64": "Apple's MPS lacks float64: use float32, as in tensor.float().",
    r"not currently implemented for the MPS": (
        "With PYTORCH_ENABLE_MPS_FALLBACK=1, PyTorch computes this operation on the CPU."
    ),
    r"same device|(?i:\b(cuda|mps).*\bcpu\b|\bcpu\b.*\b(cuda|mps))|weight type \(|on MPS device": (
        "The task's functions get tensors on the GPU. Move your own tensors and modules there, as "
        "in mean.to(x.device) or torch.rand_like(x). In a model, use register_buffer."
    ),
}


@contextmanager
def explain_gpu_errors() -> Iterator[None]:
    """Inside this context, an error that the GPU has caused becomes a UserError with a remedy."""
    try:
        yield
    except Exception as error:
        remedy = remedy_for(error)
        if remedy is None or _ON_CPU in str(error):
            raise
        raise UserError(f"{describe(error, 700).rstrip('.')}. {remedy} {_ON_CPU}") from error


def remedy_for(error: BaseException) -> str | None:
    """Returns None if neither this error nor one of its causes comes from a GPU."""
    if device().type == "cpu":
        return None
    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):
        if cause is None:
            break
        for words, remedy in _REMEDIES.items():
            if not isinstance(cause, UserError) and re.search(words, describe(cause)):
                shares_gpu = os.environ.get(SLOTS, "1") != "1"
                return remedy.format(slots=", use --slots 1" if shares_gpu else "")
        cause = cause.__cause__ or cause.__context__
    return None
