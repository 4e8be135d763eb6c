"""Runs a module's program with one engine on its GPU, in full float32, and names this device.

    python benchmarks/engines/on_gpu.py ENGINE MODULE [ARGUMENTS…]

TF32 keeps only three digits, and the oracles' tolerances are those of float32.
"""

import os
import runpy
import sys

from fluffle.schemas import UserError
from fluffle.worker.engines.device_choice import device_in_use, use_device
from fluffle.worker.engines.registry import ENGINES
from fluffle.worker.engines.runtime import configure


def main(engine: str, module: str, *arguments: str) -> None:
    # Further processes, such as that of Keras's fit, get these too, and share the GPU's memory.
    os.environ["NVIDIA_TF32_OVERRIDE"] = "0"
    os.environ["JAX_DEFAULT_MATMUL_PRECISION"] = "highest"
    os.environ["TF_FORCE_GPU_ALLOW_GROWTH"] = "true"
    configure(1, engine)
    try:
        use_device(ENGINES[engine])
    except UserError as error:  # an oracle would count each refusal as a right answer
        sys.exit(str(error))
    if engine == "tensorflow":
        import tensorflow as tf

        tf.config.experimental.enable_tensor_float_32_execution(False)
    print(f"device: {device_in_use()}", flush=True)
    sys.argv = [module, *arguments]
    sys.path.insert(0, os.getcwd())
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
