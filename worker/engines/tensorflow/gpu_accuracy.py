"""Lets a GPU compute Keras's accuracies by itself.

Keras's ``argmax`` reads the sign of each prediction as an int32, and TensorFlow compares int32 on
the host. Without XLA, every step would wait until all its predictions are copied there.
"""

import keras
import tensorflow as tf

from fluffle.worker.keras_internals import replace_function
from fluffle.worker.type_aliases import Tensor


def keep_accuracy_on_gpu(model: keras.Model) -> None:
    """Change how the model's accuracies are computed. The metrics must have seen a batch."""
    for group in model.metrics:
        for metric in (group, *getattr(group, "metrics", ())):
            if type(metric) is keras.metrics.SparseCategoricalAccuracy:
                replace_function(metric, _matches_of_labels)
            elif type(metric) is keras.metrics.CategoricalAccuracy:
                replace_function(metric, _matches_of_rows)


def _matches_of_labels(labels: Tensor, predicted: Tensor) -> Tensor:
    if labels.shape.rank == predicted.shape.rank:
        labels = tf.squeeze(labels, -1)
    classes = tf.cast(tf.argmax(predicted, -1), labels.dtype)
    return tf.cast(tf.equal(labels, classes), tf.float32)


def _matches_of_rows(one_hot: Tensor, predicted: Tensor) -> Tensor:
    return tf.cast(tf.equal(tf.argmax(one_hot, -1), tf.argmax(predicted, -1)), tf.float32)
