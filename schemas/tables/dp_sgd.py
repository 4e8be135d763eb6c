"""``[dp_sgd]``: differential privacy for each patient, or for each row.

One client may make at most 100 million steps in a run.
"""

from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import Field

from fluffle.schemas.table_base import PlanTable, Positive
from fluffle.schemas.tables.training import TrainingTable
from fluffle.schemas.tables.update_steps import Custom, Noise, Steps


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


def may_add_noise(table: DpSgdTable | None, steps: Steps) -> bool:
    """Returns whether two updates of a turn could differ in their noise, and so reveal more."""
    return table is not None or any(isinstance(step, Noise | Custom) for step in steps)


def with_private_optimizer(document: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns an experiment's tables with the optimizer and the rate that suit DP-SGD. A number as
    the rate belongs to the same optimizer as without DP-SGD.
    """
    training = document.get("training", {})
    if isinstance(training, TrainingTable):
        training = training.model_dump(exclude_unset=True)
    if document.get("dp_sgd") is None or not isinstance(training, Mapping):
        return document
    table = {"optimizer": "sgd", "learning_rate": "auto", **training}
    is_suited = str(table["optimizer"]).lower() == "sgd" and table["learning_rate"] == "auto"
    return {**document, "training": table} if is_suited else document
