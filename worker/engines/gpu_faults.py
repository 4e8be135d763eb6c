"""Tells an error of the GPU from an error of the task, and names its cause and a remedy."""

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from fluffle.base.errors import causes_of, printable
from fluffle.schemas import UserError
from fluffle.worker.engines.gpu_discovery import VISIBLE
from fluffle.worker.engines.interface import Engine
from fluffle.worker.engines.nvidia_driver import why_unsupported

#: Frameworks raise general errors for these faults, so only their words tell them apart.
OUT_OF_MEMORY = (
    r"(CUDA|HIP|MPS backend)( error:| driver error:)? out of memory|CUDA_ERROR_OUT_OF_MEMORY"
    r"|_STATUS_ALLOC_FAILED|OOM when allocating .*GPU|Out of memory while trying to allocate"
    r"|Dst tensor is not initialized|failed\. Status: out of memory"
    # Other libraries begin a longer sentence with these words, and mean the main memory.
    r"|(?<!CPU:0}} )failed to allocate memory($| \[Op:)"
)
_NO_KERNELS = (
    r"no kernel image is available|CUDA_ERROR_NO_BINARY_FOR_GPU|_STATUS_ARCH_MISMATCH"
    r"|CUDA driver version is insufficient|NVIDIA driver on your system is too old"
)
#: After these errors, CUDA fails in every further call of the process.
_LASTING = (
    r"(CUDA|HIP) error: (device-side assert|an illegal|unspecified launch failure|misaligned"
    r"|uncorrectable ECC|the launch timed out)|CUDA_ERROR_(ASSERT|ILLEGAL_(ADDRESS|INSTRUCTION)"
    r"|MISALIGNED_ADDRESS|LAUNCH_(FAILED|TIMEOUT)|ECC_UNCORRECTABLE)"
)
#: Only after such an error is cuDNN tried. A GPU that it does not support can train without it.
_OF_CUDNN = r"(?i)dnn|conv(olution|[123]d)|find an engine"
_ON_CPU = f"To train on the CPU, set {VISIBLE}=-1."
_CHECK_MACHINE = (
    "Check the driver with nvidia-smi, remove other CUDA libraries from LD_LIBRARY_PATH, or use "
    "another machine."
)


class UnusableGpu(UserError):
    """This process cannot train because of its GPU, so another machine may succeed."""


def check_kernels(engine: Engine) -> None:
    """Raises: UnusableGpu if the engine's GPU cannot compute what every training needs."""
    if error := _kernel_error(engine, convolves=False):
        raise _unusable(error, why_unsupported(engine, has_failed=True))


@contextmanager
def blaming_gpu(engine: Engine) -> Iterator[None]:
    """Inside this context, an error becomes UnusableGpu if the GPU also fails without the task."""
    try:
        yield
    except UnusableGpu:
        raise
    except Exception as error:
        is_on_gpu = engine.name in sys.modules and engine.gpu_name() is not None
        convolves = bool(_line_with(_OF_CUDNN, error))
        if not is_on_gpu or memory_error(error) or not _kernel_error(engine, convolves):
            raise
        why = why_unsupported(engine)
        # After an index out of range in the task, CUDA computes nothing more in this process.
        if not why and _kernel_error(engine, convolves=False):
            raise
        raise _unusable(_first_line(error), why) from error


def check_error(error: BaseException) -> None:
    """Raises: UnusableGpu if the error says that the GPU or its driver does not fit the build."""
    if isinstance(error, UnusableGpu):
        raise error
    if line := _line_with(_NO_KERNELS, error):
        remedy = "Use another machine, or install a build of the framework for this GPU and driver."
        raise _unusable(line, remedy) from error


def memory_error(error: BaseException) -> str:
    """Returns the line with which the error says that a GPU's memory is full, or ""."""
    return _line_with(OUT_OF_MEMORY, error)


def lasting_error(error: BaseException) -> str:
    """Returns the line that says that only a new process can use the GPU again, or ""."""
    return _line_with(_LASTING, error)


def too_small(error: str) -> UnusableGpu:
    """Returns the error for a GPU on which no training has fitted. error: of ``memory_error``."""
    return UnusableGpu(
        f"the GPU has too little memory for this task ({error}). Use a GPU with more memory, end "
        "other processes on it, or compute fewer examples at once, as with "
        "training.micro_batch_size."
    )


def _kernel_error(engine: Engine, convolves: bool) -> str:
    try:
        engine.try_kernels(convolves)
    except Exception as error:
        return "" if memory_error(error) else _first_line(error)  # others may free their memory
    return ""


def _unusable(error: str, why: str) -> UnusableGpu:
    return UnusableGpu(f"the GPU cannot train ({error}). {why or _CHECK_MACHINE} {_ON_CPU}")


def _first_line(error: BaseException) -> str:
    """Returns the first line of the innermost cause."""
    *_, cause = causes_of(error)
    return _line_with(r"\S", cause) or type(cause).__name__


def _line_with(words: str, error: BaseException) -> str:
    for cause in reversed([*causes_of(error)]):
        with suppress(Exception, SystemExit, GeneratorExit):  # a user's error may have no text
            for line in str(cause).splitlines():
                if re.search(words, line):
                    return printable(line.strip(), 200).rstrip(".")
    return ""
