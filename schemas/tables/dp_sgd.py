"""``[dp_sgd]``: differential privacy for each patient, or for each row.

One client may make at most 100 million steps in a run.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from fluffle.schemas.table_base import PlanTable, Positive
from fluffle.schemas.tables.training import TrainingTable


class DpSgdTable(PlanTable):
    """Differential privacy for each patient, by DP-SGD at the clients; see docs/privacy.md."""

    newer = ("rows_per_patient",)

    #: The epsilon of one run, for each patient. A patient is a group of the data, or a row if the
    #: data have no groups. Fluffle chooses the noise so that all trainings stay within it.
    epsilon: Annotated[float, Field(ge=0.05, le=1000)]
    #: Choose a value well below 1 / number of patients.
    delta: Annotated[float, Field(ge=1e-15, le=0.1)] = 1e-5
    #: The largest L2 norm of one patient's gradient. Larger gradients are scaled down to this norm.
    #: Too small a norm distorts the predicted risks. For scaled columns of a table, start with 3,
    #: or with 4.2 if the model has two outputs.
    clip_norm: Positive
    #: The probability with which each patient is in a step's batch. It replaces
    #: training.batch_size, and an epoch has 1 / sampling_rate steps.
    sampling_rate: Annotated[float, Field(ge=1e-6, le=1)] = 0.1
    #: How often each client may train in one run. More trainings need more noise. Default: a
    #: client's share of the updates that experiment.versions needs.
    trainings: int | None = Field(None, ge=1, le=10**9)
    #: Set this to the usual number of a patient's rows, to give each row the same weight. The sum
    #: of a patient's gradients is divided by it before clipping. Default: the patient's own number
    #: of rows, so that each patient has the same weight.
    rows_per_patient: float | None = Field(None, ge=1, le=10**6)

    def steps(self, training: TrainingTable) -> int:
        """Returns the number of steps of one training. It does not depend on a client's data."""
        return training.steps or round(training.epochs / self.sampling_rate)
