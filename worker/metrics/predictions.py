"""A batch's outputs and targets in the one form from which the named metrics are computed."""

from typing import NamedTuple

import numpy as np

from fluffle.schemas import UserError
from fluffle.schemas.tensors import Array

#: Why a batch whose ``are_logits`` is None has no predicted classes.
NO_THRESHOLD = (
    "the loss does not show from which value on an output means yes. If a PyTorch model returns "
    "logits or probabilities, state outputs='logit' or outputs='probability' in the task"
)


class Predictions(NamedTuple):
    """A row for each target that counts, such as an example, a token or a pixel."""

    #: Shape (rows, classes or labels).
    scores: Array
    #: Each row's class, shape (rows,). For yes-or-no labels: truth values, shaped like the scores.
    truth: Array
    #: Whether the scores are logits or logarithms of probabilities, and not probabilities. None:
    #: it is not known.
    are_logits: bool | None

    @property
    def are_classes(self) -> bool:
        """Whether each row has exactly one class."""
        return self.truth.ndim == 1


def class_predictions(
    outputs: Array, y: Array, are_logits: bool | None, axis: int = -1, ignored: int | None = None
) -> Predictions:
    """Returns the predictions of a model with an output for each class.

    y: the numbers of classes, or their probabilities. axis: that of the classes. ignored: a target
    that does not count. If ``are_logits`` is None, outputs are logits unless they are shares of 1.
    """
    if outputs.ndim < 2 or outputs.shape[axis] < 2:
        raise UserError(f"it needs an output for each class, but {_shapes(outputs, y)}")
    if y.shape == outputs.shape:
        y = y.argmax(axis)
    elif y.ndim == outputs.ndim and y.shape[axis] == 1:
        y = y.squeeze(axis)
    scores = np.moveaxis(outputs, axis, -1)
    if y.shape != scores.shape[:-1]:
        raise UserError(f"it needs a class for each prediction, but {_shapes(outputs, y)}")
    classes = scores.shape[-1]
    counts = y != ignored
    truth = y[counts]
    if not np.isin(truth, np.arange(classes)).all():
        raise UserError(f"it needs targets that are classes from 0 to {classes - 1}")
    if are_logits is None:
        are_logits = not ((scores >= 0).all() and np.allclose(scores.sum(axis=-1), 1, atol=0.01))
    return Predictions(scores[counts], truth.astype(np.int64), are_logits)


def label_predictions(outputs: Array, y: Array, are_logits: bool | None) -> Predictions:
    """Returns the predictions of a model with an output for each yes-or-no label. The values of a
    picture or a sequence are rows of one label.
    """
    if outputs.squeeze().shape != y.squeeze().shape:
        raise UserError(f"it needs a label for each output, but {_shapes(outputs, y)}")
    if not np.isin(y, (0, 1)).all():
        raise UserError("it needs targets that are 0 or 1")
    labels = outputs.shape[1] if outputs.ndim == 2 else 1
    return Predictions(outputs.reshape(-1, labels), y.reshape(-1, labels) == 1, are_logits)


def _shapes(outputs: Array, y: Array) -> str:
    return f"a batch has outputs of shape {list(outputs.shape)} and targets of {list(y.shape)}"
