"""Which operations have a GPU kernel for which dtypes.

TensorFlow's build for CPUs does not know this, so ``gpu_kernels.txt`` has the answers of the build
for CUDA. To write the file again, run this with requirements/gpu.txt. No GPU is needed:

    python -m tests.worker.engines.gpu_kernels
"""

from collections import defaultdict
from functools import cache
from pathlib import Path
from typing import Any

import tensorflow as tf

FILE = Path(__file__).with_suffix(".txt")


def lacks_kernel(node: Any) -> bool:
    """Returns whether this node of a graph cannot run on a GPU."""
    if node.op not in _recorded():
        return True
    return any(
        node.attr[name].type and tf.as_dtype(node.attr[name].type).name not in dtypes
        for name, dtypes in _recorded()[node.op].items()
        if name in node.attr
    )


@cache
def _recorded() -> dict[str, dict[str, list[str]]]:
    table = {}
    for line in FILE.read_text().splitlines():
        operation, *limits = line.split()
        pairs = (limit.split("=") for limit in limits)
        table[operation] = {name: dtypes.split(",") for name, dtypes in pairs}
    return table


def _registered() -> list[str]:
    """Returns a line for each operation: its name, and the dtypes of each limited attribute."""
    from tensorflow.python.framework import kernels

    limits = defaultdict(list)
    for kernel in kernels.get_all_registered_kernels().kernel:
        if kernel.device_type == "GPU" or (kernel.device_type == "DEFAULT" and not kernel.label):
            allowed = {one.name: one.allowed_values.list.type for one in kernel.constraint}
            limits[kernel.op].append(allowed)
    lines = []
    for operation, of_kernels in sorted(limits.items()):
        words = [operation]
        for name in sorted(set.intersection(*map(set, of_kernels))):
            dtypes = {tf.as_dtype(dtype).name for one in of_kernels for dtype in one[name]}
            words.append(f"{name}={','.join(sorted(filter(_is_common, dtypes)))}")
        lines.append(" ".join(words))
    return [line for line in lines if not line.startswith("_")]


def _is_common(dtype: str) -> bool:
    rare = ("complex", "q", "float4", "float8", "int2", "int4", "uint2", "uint4")
    return not dtype.startswith(rare)


if __name__ == "__main__":
    assert tf.test.is_built_with_cuda(), "install requirements/gpu.txt"
    FILE.write_text("\n".join(_registered()) + "\n")
