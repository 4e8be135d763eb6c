"""Which errors of the frameworks mean that a GPU is full."""

import pytest

from fluffle.worker.engines.gpu_faults import memory_error

NODE = "{{function_node __wrapped__Mul_device_/job:localhost/replica:0/task:0/device:GPU:0}}"


@pytest.mark.parametrize(
    "line",
    [
        "failed to allocate memory",
        "failed to allocate memory [Op:Mul]",
        f"{NODE} failed to allocate memory [Op:Mul] name:",
        "(0) RESOURCE_EXHAUSTED: failed to allocate memory",
        "Failed copying input tensor in order to run _EagerConst: Dst tensor is not initialized",
        "cudaSetDevice() on GPU:0 failed. Status: out of memory",
        "CUDA runtime implicit initialization on GPU:0 failed. Status: out of memory",
        "CUDA driver error: out of memory",
    ],
)
def test_a_full_gpu_is_recognised(line: str) -> None:
    assert memory_error(RuntimeError(f"Graph execution error:\n{line}\n\t [[node]]")) == line


@pytest.mark.parametrize(
    "line",
    [
        f"{NODE.replace('GPU', 'CPU')} failed to allocate memory [Op:Mul]",
        "failed to allocate memory for the image",
        "cudaSetDevice() on GPU:0 failed. Status: unknown error",
    ],
)
def test_other_errors_do_not_blame_its_memory(line: str) -> None:
    assert not memory_error(RuntimeError(line))
