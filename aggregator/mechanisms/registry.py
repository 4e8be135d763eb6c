"""Fluffle's own mechanisms by name, and the noise of an experiment."""

from collections.abc import Mapping, Sequence
from math import sqrt
from pathlib import Path

import numpy as np

from fluffle.aggregator.mechanisms.banded import BandedMf
from fluffle.aggregator.mechanisms.base import Mechanism
from fluffle.plugins.registry import MECHANISM, call_plugin
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.tables.participation import separation_of


class Gaussian:
    """Independent noise in every version."""

    def column(self, versions: int, separation: int) -> Sequence[float]:
        """Returns the first column of the identity matrix, because here C = I."""
        return [1.0]


MECHANISMS: Mapping[str, type[Mechanism]] = {"gaussian": Gaussian, "banded-mf": BandedMf}


def column_of(experiment: Experiment, code: Path | None = None) -> tuple[float, ...]:
    """Returns the first column of the matrix C for an experiment with ``[privacy]``. The column is
    scaled to length 1, so that the noise multiplier z means the same for every mechanism.

    code: the folder of users' files. Default: the current folder.
    """
    table = experiment.privacy
    assert table is not None
    name = table.mechanism
    versions = experiment.experiment.versions
    made = MECHANISM.make(name, table.parameters, code or Path())
    separation = separation_of(experiment.participation)
    found = call_plugin(f"mechanism {name}", made, lambda: list(made.column(versions, separation)))
    column = np.array(found, np.float64)
    if not (column.ndim == 1 and len(column) and np.isfinite(column).all()):
        raise UserError(f"The mechanism {name} did not return a list of numbers.")
    if column[0] <= 0 or column.min() < 0:
        raise UserError(
            f"The mechanism {name} must return a list that begins with a number above 0 and "
            "contains no negative numbers."
        )
    return tuple(float(c) for c in column / sqrt(float(np.square(column).sum())))
