"""The program with which ``xla_check`` tries XLA. It imports nothing of Fluffle."""

import os
import threading

import tensorflow as tf


def _end_with_parent() -> None:
    os.read(0, 1)  # the parent writes nothing
    os._exit(1)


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
    threading.Thread(target=_end_with_parent, daemon=True).start()
    _train()
