"""Tries in a separate process whether XLA works with this machine's GPU.

If XLA does not fit the driver or CUDA's libraries, it may end the whole process instead of raising
an error. The separate process runs this file, which imports nothing of Fluffle.
"""

from __future__ import annotations

import os
import subprocess
import sys
from functools import cache

import tensorflow as tf

_TAKES_S = 300.0


@cache
def xla_failure() -> str:
    """Returns how XLA failed on the GPU, or "" if it works."""
    try:
        trial = subprocess.run(
            [sys.executable, "-P", __file__],
            env=os.environ | {"TF_FORCE_GPU_ALLOW_GROWTH": "true"},
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_TAKES_S,
        )
    except subprocess.TimeoutExpired:
        return f"no result after {_TAKES_S:.0f} s"
    if trial.returncode == 0:
        return ""
    lines = trial.stderr.splitlines()
    fatal = [line.partition("] ")[2] for line in lines if line.startswith("F0")]
    causes = fatal or lines or [f"exit code {trial.returncode}"]
    return causes[-1].strip()


def _train() -> None:
    """Run what every training needs: products, sums, and changes of a variable."""
    weights = tf.Variable(tf.ones([8, 8]))
    weights.assign(initial := tf.eye(8))

    def step(x: tf.Tensor) -> None:
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(tf.nn.softmax(tf.nn.softmax(x @ weights) @ weights) ** 2)
        weights.assign_sub(tape.gradient(loss, weights))

    tf.function(step, jit_compile=True, autograph=False)(initial)
    weights.numpy()


if __name__ == "__main__":
    _train()
