"""Computes the gradient of a batch in micro batches, inside the graph."""

from collections.abc import Callable

import tensorflow as tf

from fluffle.worker.training.algorithms.base import Batch
from fluffle.worker.type_aliases import Gradient, Tensor

#: Returns the loss of a batch, its gradients, and the result of ``divisor_of``.
Differentiate = Callable[[Batch], tuple[Tensor, list[Gradient], Tensor | None]]


def accumulate_gradients(
    differentiate: Differentiate, batch: Batch, micro: int
) -> tuple[Tensor, list[Gradient]]:
    """Returns the loss and the gradients of the whole batch."""
    examples = tf.shape(tf.nest.flatten(batch.x)[0])[0]

    def terms_of(start: Tensor, size: Tensor) -> list[Tensor | None]:
        """Returns how much this micro batch counts, and this number times its results."""
        rows = start + tf.range(size)  # XLA needs a size that does not depend on the start
        part = tf.nest.map_structure(lambda t: None if t is None else tf.gather(t, rows), batch)
        loss, gradients, divisor = differentiate(part)
        weight = tf.cast(size if divisor is None else divisor, tf.float32)
        return [
            weight,
            *(None if one is None else _times(one, weight) for one in (loss, *gradients)),
        ]

    # Outside the loop, the first micro batch shows which weights have a gradient. All others
    # are full.
    start = (examples - 1) % micro + 1
    first = terms_of(0, start)

    def add(start: Tensor, sums: list[Tensor]) -> tuple[Tensor, list[Tensor]]:
        terms = [term for term in terms_of(start, micro) if term is not None]
        pairs = zip(sums, terms, strict=True)
        return start + micro, [tf.ensure_shape(total + term, total.shape) for total, term in pairs]

    _, (total, *sums) = tf.while_loop(
        lambda start, _: start < examples,
        add,
        (start, [term for term in first if term is not None]),
        parallel_iterations=1,
    )
    means = (tf.math.divide_no_nan(one, tf.cast(total, one.dtype)) for one in sums)
    loss, *gradients = [None if term is None else next(means) for term in first[1:]]
    return loss, gradients


def _times(values: Gradient, weight: Tensor) -> Tensor:
    dense = tf.convert_to_tensor(values)
    return dense * tf.cast(weight, dense.dtype)
