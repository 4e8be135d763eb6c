"""Leads runs whose workers and sites are other processes, as ``fluffle aggregator`` does."""

import logging
from contextlib import closing
from dataclasses import replace
from typing import Any

from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.aggregator.strategies.divergence_warnings import warn_if_unstable
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.base.memory import peak_memory
from fluffle.base.signals import stop_on_signal
from fluffle.base.sizes import MB
from fluffle.broker.admin.consumer_timeout import warn_if_too_short
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.config.device_files import check_table_sizes
from fluffle.helper.service import check_helper_key
from fluffle.monitor.participation_warnings import participation_warnings
from fluffle.organiser.statistics.standardisation import with_scales
from fluffle.organiser.studies.proposals import has_study, propose_to_late_sites
from fluffle.results.model_loading import last_stage
from fluffle.results.run_folders import check_folder, read_summary
from fluffle.runner.current_model import following
from fluffle.schemas import transforms
from fluffle.schemas.tables.task_and_partition import TaskTable
from fluffle.worker.tasks.registry import check_name

_log = logging.getLogger(__name__)


def check_can_lead(run: RunContext) -> None:
    """Check all that needs neither the broker nor the task."""
    experiment = run.experiment
    make_strategy(experiment, run.code, is_earlier=last_stage(run.folder).data.read_as is not None)
    transforms.check(experiment.update or (), run.code)
    if not experiment.task.is_absent:
        check_name(experiment.task.name)
    check_table_sizes(experiment)
    check_helper_key(experiment)
    check_folder(run.folder)
    warn_if_unstable(experiment, experiment.in_flight)


def summary_of(service: AggregatorService) -> dict[str, Any]:
    """Returns the run's summary, and warns of clients that took little part."""
    led = service.coordinator is not None or service.outcome is not None
    summary = read_summary(service.folder, round(peak_memory() / MB, 1), led)
    for line in participation_warnings(summary):
        _log.warning("%s", line)
    return summary


class Federation:
    """The sites of one federation, for one run after the other. The methods raise UserError."""

    def __init__(self, url: str, name: str) -> None:
        self.url = url
        self.name = name
        #: Runs with the same training examples get the same scales, and the sites are asked once.
        self._scaled: dict[tuple[TaskTable, tuple[str, ...]], TaskTable] = {}

    def prepared(self, run: RunContext) -> RunContext:
        """Returns the run with the scales of its columns, when its sites are ready."""
        experiment = run.experiment
        if not experiment.has_letters:
            return run
        propose_to_late_sites(experiment, run.code, self.url, self.name)
        run = replace(run, has_study=has_study(experiment, self.url, self.name))
        key = experiment.task, experiment.residents
        task = self._scaled.get(key) or with_scales(run, self.url, self.name).task
        if task != experiment.task:
            self._scaled[key] = task
        return replace(run, experiment=experiment.model_copy(update={"task": task}))

    def lead(self, run: RunContext) -> dict[str, Any]:
        """Start or resume a run. Returns its summary."""
        check_can_lead(run)
        broker = RabbitMQBroker(self.url, self.name, "aggregator")
        with closing(broker.aggregator(run.folder)) as port:
            warn_if_too_short(run.experiment, port)
            service = AggregatorService(self.prepared(run), port)
            with stop_on_signal(service.stop), following(service, run.code):
                service.run()
        return summary_of(service)
