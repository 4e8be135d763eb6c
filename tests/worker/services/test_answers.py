"""Answers to a turn."""

import numpy as np
import pytest

from fluffle.schemas import Assignment, Experiment, GlobalModel, Plan, RunStamp, Tensors, UserError
from fluffle.worker.services.turn import TrainClient
from fluffle.worker.services.turn_answers import make_update
from fluffle.worker.training.interface import TrainingResult

RUN = RunStamp(run_id="r", run_started=0, epoch=1)
MODEL: Tensors = {"trainable/0": np.zeros(3, np.float32)}


def test_weights_that_are_not_finite_are_no_update_even_if_the_loss_is_finite() -> None:
    # Given a training that ended with a finite loss, but with an infinite weight
    plan = Plan.of(Experiment(), "weights")
    model = GlobalModel(run=RUN, version=0, plan=plan, tensors=MODEL)
    turn = Assignment(run=RUN, assignment_id="r:1:0", client="0", turn=1, version=0)
    local: Tensors = {"trainable/0": np.array([0, np.inf, 0], np.float32)}
    trained = TrainingResult(local, 10, {"loss": 0.5})
    # Then it is an error that names the weight
    with pytest.raises(UserError, match="trainable/0 is not finite"):
        make_update(TrainClient(turn, model), trained, None, {"worker": "w"}, np.random.default_rng)
