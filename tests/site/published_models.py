"""Models as a site receives them, also after the aggregator's restart."""

from typing import Any

import numpy as np

from fluffle.schemas import GlobalModel, Plan, RunStamp
from fluffle.schemas.experiment import Experiment

RUN = RunStamp(run_id="run", run_started=1, epoch=1)
RESTARTED = RunStamp(run_id="run", run_started=1, epoch=2)
PLAN = Plan.of(Experiment(), "delta").model_copy(update={"residents": "north south"})


def model_of(version: int, **changes: Any) -> GlobalModel:
    fields = {"run": RUN, "plan": PLAN, "site_states": ",", "tensors": {"w": np.zeros(1)}}
    return GlobalModel(version=version, **fields | changes)
