"""Spreads a simulation over other processes, each of which becomes a slot."""

from functools import partial
from typing import Any

from fluffle.aggregator.ledger.provenance import named_classes
from fluffle.aggregator.run_context import RunContext
from fluffle.base.errors import describe
from fluffle.executors.errors import Broken
from fluffle.executors.interface import RemoteExecutor
from fluffle.schemas import Experiment, GlobalModel, Plan
from fluffle.worker.engines.registry import make_tried_trainer
from fluffle.worker.services.job_slot import open_slot
from fluffle.worker.services.process_set_up import processes_with_task
from fluffle.worker.training.interface import LocalTrainer


def make_run_executor(run: RunContext, processes: int, cluster: Any = None) -> RemoteExecutor:
    """Returns an executor whose processes are slots of this run. The arguments are those of
    ``make_executor``.
    """
    return processes_with_task(
        Plan.of(run.experiment, "delta", code=run.code),
        _clients_classes(run.experiment),
        run.description,
        then=partial(open_slot, _trainer, is_elsewhere=True),
        processes=processes,
        cluster=cluster,
        common=(GlobalModel,),
        reserves=True,
    )


def _clients_classes(experiment: Experiment) -> list[str]:
    """Returns the names of the users' classes, without those that only the aggregator uses."""
    aggregation = experiment.aggregation
    central = {aggregation.strategy, aggregation.trigger, experiment.participation.selection}
    return [name for name in named_classes(experiment) if name not in central]


def _trainer(plan: Plan) -> LocalTrainer:
    """Raises: Broken. If clients failed instead, the result would depend on where they train."""
    try:
        return make_tried_trainer(plan)
    except Exception as error:
        raise Broken(f"a worker cannot train: {describe(error)}") from error
