"""Compiles a function that each trainer traces for itself."""

from collections.abc import Callable
from functools import partial
from typing import Any

import tensorflow as tf

from fluffle.worker.type_aliases import Graph


def graph_function(function: Callable[..., Any], **options: Any) -> Graph:
    """As ``tf.function``. TensorFlow counts the traces of a function's code, and would warn about
    those of several trainers. A ``partial`` has no code, so it is counted by itself.
    """
    return tf.function(partial(function), autograph=False, **options)
