"""Decides which checks precede a run with ``[dp_sgd]``, in a simulation and at a site."""

from typing import cast

from fluffle.base.errors import describe
from fluffle.schemas import Experiment, Plan
from fluffle.schemas.consistency.dp_sgd import check_dp_sgd_plan
from fluffle.worker.checks.logger import log
from fluffle.worker.data.reading_context import only_validates
from fluffle.worker.engines.interface import Engine
from fluffle.worker.tasks.array_task import ArrayTask
from fluffle.worker.tasks.registry import load_task, users_code
from fluffle.worker.tasks.task import StreamedTask
from fluffle.worker.training.dp_sgd.checks import unsupported
from fluffle.worker.training.dp_sgd.trainer import DpSgdTrainer
from fluffle.worker.training.interface import LocalTrainer


def check_kind_of_task(plan: Plan) -> None:
    """Raises: UserError if the plan has ``[dp_sgd]``, but would get a trainer without it."""
    if plan.dp_sgd is None:
        return
    check_dp_sgd_plan(plan)
    task = load_task(plan)
    if isinstance(task, ArrayTask):
        raise unsupported(
            "an ArrayTask or a Flower app, which trains with its own code",
            "Use a Keras model or a TorchTask",
        )
    if isinstance(task, StreamedTask):
        raise unsupported(
            "a StreamedTask, from which it cannot draw patients", "Return arrays from dataset()"
        )


def check_private_run(engine: Engine, plan: Plan, experiment: Experiment) -> None:
    """Does the same as ``Engine.check``, and checks that the task suits DP-SGD."""
    task = load_task(plan)
    with users_code(task):
        trainer = cast(DpSgdTrainer, engine.make_trainer(plan))
        trainer.check_data_source()
        engine.check(task, experiment)
        trainer.prepare_steps()
        trainer.check_values()
        trainer.check_random_weights()


def site_trainer(engine: Engine, plan: Plan) -> LocalTrainer:
    """Returns a site's trainer. A check that one patient's values can fail only warns, because
    the organiser sees whether an update comes.
    """
    made = engine.make_trainer(plan)
    if only_validates():
        return made
    trainer = cast(DpSgdTrainer, made)
    trainer.check_data_source()
    trainer.prepare_steps()
    trainer.check_loss()
    trainer.check_random_weights()
    try:
        with trainer.guarded():
            engine.make_tried_trainer(plan)
            trainer.check_values()
    except Exception as error:
        log.warning("With [dp_sgd], the site trains although a check fails: %s", describe(error))
    return made
