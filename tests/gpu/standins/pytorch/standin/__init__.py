"""Gives PyTorch a GPU, CUDA or MPS, and counts what PyTorch asks of this GPU.

Tensors really have the GPU's device, so PyTorch's own code for GPUs runs: ``Module.to``,
autocast, ``GradScaler``, the foreach optimizers, the autograd thread and the errors of ``numpy()``.
The CPU's kernels compute the values, and the GPU has a random generator of its own. Like a GPU,
the stand-in refuses operations across devices, a generator of the CPU, and on MPS float64.

It shows nothing about speed, rounding, cuDNN, fused attention, kernels that are not deterministic,
or operations that MPS lacks. It has no sparse tensors, streams or ``torch.Generator("cuda")``.
``scripts/test-gpu`` builds and starts it.
"""

from standin.gpu import counted, held, limit_memory

__all__ = ["counted", "held", "limit_memory"]
