"""Options with which XLA compiles small programs in a fifth of the time.

They are for tests that check what a program computes, not how fast it runs.
"""

from functools import cache

import pytest

UNOPTIMISED: dict[str, int] = {"xla_backend_optimization_level": 0}
_PLAINER: dict[str, int] = {
    "xla_cpu_use_fusion_emitters": False,
    "xla_cpu_parallel_codegen_split_count": 1,
    "xla_llvm_disable_expensive_passes": True,
}


@cache
def quick_options() -> dict[str, int]:
    """The ``compiler_options``, without those that the installed release of JAX does not know."""
    return UNOPTIMISED | {name: value for name, value in _PLAINER.items() if _knows(name, value)}


def quick_flags() -> str:
    """The same options as a value of ``XLA_FLAGS``, for another process."""
    return " ".join(f"--{name}={str(value).lower()}" for name, value in quick_options().items())


def _knows(name: str, value: int) -> bool:
    jax = pytest.importorskip("jax", reason="the extra jax is not installed")
    try:
        jax.jit(lambda x: x).lower(0.0).compile(compiler_options={name: value})
    except RuntimeError:
        return False
    return True
