"""The metrics of a regression that a ``TorchTask`` can name, with the values of scikit-learn."""

from typing import Any

import numpy as np

from fluffle.schemas import UserError

REGRESSION = ("mae", "rmse", "r2")


def regression_metric(name: str, ignored: int | None, outputs: Any, y: Any) -> float:
    """Returns the mean over the columns of the targets.

    ignored: a target that does not count, like NaN.
    """
    outputs = np.asarray(getattr(outputs, "logits", outputs), np.float64)
    y = np.asarray(y, np.float64)
    if outputs.squeeze().shape != y.squeeze().shape:
        raise UserError(
            f"the metric {name} needs a target for each output, but the outputs have the shape "
            f"{list(outputs.shape)} and the targets {list(y.shape)}"
        )
    if not np.isfinite(outputs).all():
        return np.nan
    columns = y.shape[1] if y.ndim == 2 else 1
    truth: Any = np.ma.masked_where(np.isnan(y) | (y == ignored), y).reshape(-1, columns)
    errors = outputs.reshape(-1, columns) - truth
    squares = (errors**2).mean(0)
    if name == "r2":  # a constant column has 1 if it is predicted exactly, and otherwise 0
        return float((1 - squares / truth.var(0)).filled(squares == 0).mean())
    return float((abs(errors).mean(0) if name == "mae" else squares**0.5).mean())
