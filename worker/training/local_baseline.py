"""Trains one client without a federation: each turn continues from the client's own weights."""

from collections.abc import Callable
from dataclasses import replace

from fluffle.schemas import Plan, Tensors
from fluffle.worker.training.interface import Job, LocalTrainer, TrainingResult


def plan_alone(plan: Plan) -> Plan:
    """Returns the plan without the clients' algorithm, which needs a global model, and without
    DP-SGD, because nothing leaves.
    """
    plain = dict.fromkeys(("algorithm", "algorithm_parameters", "proximal_mu"))
    plan = plan.without_dp_sgd()
    training = plan.training.model_copy(update=plain)
    without = dict.fromkeys(("asks", "extras"))
    return plan.model_copy(update={"training": training, **without})


def train_alone(
    trainer: LocalTrainer,
    start: Tensors,
    job: Job,
    turns: int,
    versions: int,
    before_turn: Callable[[], None] = lambda: None,
) -> TrainingResult:
    """Returns the result of the last turn. Raises: the errors of the trainer.

    versions: those of the run. The turns are spread over them, so that a schedule of the learning
    rate runs to the same end. before_turn: may raise an error to end the training.
    """
    result = TrainingResult(start, 0, {})
    for turn in range(turns):
        before_turn()
        job = replace(job, turn=turn + 1, version=turn * versions // turns, state=result.state)
        result = trainer.train(result.tensors, job)
    return result
