"""Before a run begins, tries its task with one batch of two examples, the loss and the metrics.

If the task cannot be trained, or if the run would ignore a part of it, the user gets one line with
the reason.
"""

from pathlib import Path

from fluffle.schemas import Experiment, Plan
from fluffle.worker.checks.client_data import check_client_data
from fluffle.worker.checks.logger import log
from fluffle.worker.engines.dp_sgd_checks import check_private_run
from fluffle.worker.engines.gpu_faults import blaming_gpu
from fluffle.worker.engines.registry import TORCH, engine_for
from fluffle.worker.tasks.registry import load_task


def check(experiment: Experiment, code: Path | None = None) -> None:
    """Check that the task can be trained, and that its examples can be divided as the experiment
    says.

    code: the folder of the experiment's files. Default: ``FLUFFLE_TASK``.
    """
    plan = Plan.of(experiment, "delta", code=code)
    engine = engine_for(plan)
    if experiment.evaluation.examples_at_once and engine is not TORCH:
        log.warning("evaluation.examples_at_once has no effect, because the task is no TorchTask")
    with blaming_gpu(engine):
        if plan.dp_sgd:
            check_private_run(engine, plan, experiment)
        else:
            engine.check(load_task(plan), experiment)
    check_client_data(load_task(plan), experiment)
