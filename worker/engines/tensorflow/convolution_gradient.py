"""A gradient of Conv2D that ``tf.vectorized_map`` can vectorise. It runs TensorFlow's own gradient
of the kernel in a loop, which is slow for small pictures.
"""

import numpy as np
import tensorflow as tf

from fluffle.worker.type_aliases import Tensor

#: For a graph's ``gradient_override_map``. Only ``tf.gradients`` follows it, and tapes do not.
FROM_PATCHES = {"Conv2D": "FluffleConv2DFromPatches"}
#: Patches need several times the memory of their picture, so large pictures keep the loop.
_MOST_VALUES = 2**16
_ATTRIBUTES = ("strides", "padding", "explicit_paddings", "data_format", "dilations")


def _gradients(operation: tf.Operation, upstream: Tensor) -> tuple[Tensor, Tensor]:
    x, kernel = operation.inputs
    shape = operation.outputs[0].shape
    given = {name: operation.get_attr(name) for name in _ATTRIBUTES} | {"out_backprop": upstream}
    of_x = tf.raw_ops.Conv2DBackpropInput(input_sizes=tf.shape(x), filter=kernel, **given)
    is_usual = given["data_format"] == b"NHWC" and given["padding"] != b"EXPLICIT"
    is_usual &= x.shape.is_fully_defined() and x.shape[3] == kernel.shape[2]
    if not is_usual or (shape[:3] + kernel.shape[:3]).num_elements() > _MOST_VALUES:
        return of_x, tf.raw_ops.Conv2DBackpropFilter(input=x, filter_sizes=kernel.shape, **given)
    places, edges = [], []
    for axis in (1, 2):
        starts = np.arange(shape[axis])[:, None] * given["strides"][axis]
        places.append(starts + np.arange(kernel.shape[axis - 1]) * given["dilations"][axis])
        missing = max(0, places[-1].max() + 1 - x.shape[axis])
        edges.append((missing // 2, missing - missing // 2))
    rows = tf.gather(tf.pad(x, [(0, 0), *edges, (0, 0)]), places[0], axis=1)
    # With this order of axes, the second gather copies whole columns of a patch.
    patches = tf.gather(tf.transpose(rows, [0, 1, 3, 2, 4]), places[1], axis=2)
    return of_x, tf.einsum("nyxwhc,nyxf->hwcf", patches, upstream)


tf.RegisterGradient(FROM_PATCHES["Conv2D"])(_gradients)
