"""``fluffle aggregator``: leads a run in its own process."""

from __future__ import annotations

import logging
import os
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fluffle.base.command_lines import shell_command, started_by
from fluffle.base.errors import UserError
from fluffle.commands import options

if TYPE_CHECKING:
    from fluffle.aggregator.run_context import RunContext

_log = logging.getLogger(__name__)

#: The heartbeat with --replicate, in seconds. If a host fails silently, another host replaces it
#: after three times the heartbeat.
_REPLICATED_HEARTBEAT_S = 2


@options.credential_options
def aggregator(
    context: typer.Context,
    file: options.ExperimentFile,
    url: options.BrokerUrl,
    out: Annotated[Path, typer.Option()],
    settings: options.Settings = None,
    federation: str = "fluffle",
    initial: Path | None = None,
    stay: Annotated[bool, typer.Option("--stay")] = False,
    replicate: Annotated[bool, typer.Option("--replicate")] = False,
    shared_state: Annotated[
        bool, typer.Option("--shared-state", envvar="FLUFFLE_SHARED_STATE")
    ] = False,
    connect_timeout: float = 30.0,
    metrics_port: options.MetricsPort = None,
    metrics_address: str = "127.0.0.1",
    tensorboard: Path | None = None,
    mlflow: options.MLflowUri = None,
    wandb: options.WandbDir = None,
    tracker: options.Trackers = None,
    json: options.Json = False,
    accept_changes: options.AcceptChanges = False,
) -> None:
    """Lead a run: collect the clients' updates, and combine them into new versions of the model.

    out: Run folder. If this folder contains a run, the run is resumed.
    stay: After the run, continue to serve metrics until SIGTERM arrives (for Kubernetes).
    replicate: Keep a copy of the run on every host that runs this command. The broker sends the
        copies.
    shared_state: All workers have the same --state folder, so they need not send the clients'
        states. The states are lost with that folder.
    """
    from fluffle.aggregator.ledger.view import read_run_meta
    from fluffle.aggregator.replication.replica import Replica
    from fluffle.aggregator.run_context import RunContext
    from fluffle.aggregator.service import AggregatorService
    from fluffle.base.signals import stop_on_signal
    from fluffle.broker.admin.consumer_timeout import warn_if_too_short
    from fluffle.broker.rabbitmq.broker import HEARTBEAT_S
    from fluffle.broker.trace_settings import traced
    from fluffle.commands.run import command_words
    from fluffle.commands.service import connect, exit_on_sigterm, metrics_endpoint, wait_for_signal
    from fluffle.commands.summary import STOPPED, exit_with_status, print_json
    from fluffle.config.lookup import load_source
    from fluffle.config.task_defaults import require_clients, require_learning_rate
    from fluffle.monitor.prometheus import AggregatorMetrics
    from fluffle.monitor.tracking import tracked, trackers
    from fluffle.organiser.run_at_sites import Federation, check_can_lead, summary_of
    from fluffle.organiser.studies.run_series import check_proposed
    from fluffle.runner.client_names import names_for_aggregator
    from fluffle.runner.current_model import following
    from fluffle.runner.initial_weights import (
        check_same_initial,
        initial_weights,
        with_model_scales,
    )
    from fluffle.runner.launch import warn_of_final_model

    context.with_resource(started_by(command_words(context, without="out")))
    experiment, code = load_source(file, settings or [], os.environ)
    if "experiment" not in read_run_meta(out):  # a run that has begun has these values
        require_learning_rate(experiment, code)
        require_clients(experiment)
    warn_of_final_model(experiment)
    run = RunContext(
        experiment, out, code=code, accept_changes=accept_changes, shared_state=shared_state
    )
    check_can_lead(run)
    followed = trackers(tensorboard, mlflow, tracker or [], wandb)
    if replicate and experiment.aggregation.keep_updates:
        raise UserError(
            "--replicate copies the run through the broker, but the broker cannot keep every "
            "update. Remove --replicate, or set aggregation.keep_updates = false."
        )
    if initial is not None:
        run = replace(run, initial=initial_weights(initial, experiment, code))
        check_same_initial(run)
        if experiment.residents and not read_run_meta(out):
            run = replace(run, experiment=with_model_scales(initial, experiment))
    heartbeat_s = _REPLICATED_HEARTBEAT_S if replicate else HEARTBEAT_S
    broker = connect(url, federation, "aggregator", connect_timeout, heartbeat_s)
    with (
        metrics_endpoint(metrics_address, metrics_port, "aggregator", federation) as (
            registry,
            ready,
        ),
        traced("aggregator", federation) as tracing,
    ):
        if tracing.on and experiment.samples_secretly:
            raise UserError(
                "privacy.sampling keeps the selection of clients secret, but traces would reveal "
                "the selection. Unset OTEL_EXPORTER_OTLP_ENDPOINT, or set OTEL_SDK_DISABLED=true."
            )
        exit_on_sigterm(STOPPED)
        run = replace(run, client_names=names_for_aggregator(run))
        metrics = AggregatorMetrics(registry, out, federation)
        _log.info(
            "connecting to RabbitMQ and preparing its queues. Over a slow network, this can take "
            "a minute."
        )
        port = broker.aggregator(out)
        ready.waits = port.waits
        warn_if_too_short(experiment, port)
        if experiment.has_letters:
            check_proposed([experiment], code, url, federation, may_wait=bool(read_run_meta(out)))
        run = Federation(url, federation).prepared(run)
        replica = Replica(out, port.log) if replicate else None
        run = replace(run, tracing=tracing)
        service = AggregatorService(run, port, replica=replica, observers=[metrics])
        metrics.service = service
        try:
            with stop_on_signal(service.stop), tracked(service, followed), following(service, code):
                outcome = service.run()
            summary = summary_of(service)
            if outcome != "stopped" and not experiment.residents:
                summary = _finish(run, summary, service.coordinator is not None, is_quiet=json)
            elif outcome == "finished" and experiment.task.is_absent:
                from fluffle.results.export import export

                _log.info(f"the model is in {export(out, 'npz', None, None)}")
            elif outcome == "finished" and summary["lacks_test"]:
                summary, _ = _saved(run, summary)
            if stay and outcome != "stopped":
                wait_for_signal(outcome)
            elif outcome in ("finished", "aborted"):
                metrics.wait_for_scrape()
        finally:
            port.close()
            if replica is not None:
                replica.close()
    found_finished = service.coordinator is None and outcome == "finished"
    _log.info("%s: %s", outcome, out)
    if outcome == "finished" and run.has_study and not experiment.task.is_absent:
        command = shell_command("study", "table", out)
        _log.info(f"For the best version's result at each site and validator: {command} --broker …")
    if found_finished:
        _log.info(
            "The run in this folder has already finished, so nothing was done. To continue the "
            "run, increase experiment.versions. To start a new run, choose another --out (with "
            "Compose: RUN=NAME)."
        )
    if json:
        print_json(summary)
    if outcome == "stopped":
        raise typer.Exit(STOPPED)
    exit_with_status(summary)


def _saved(run: RunContext, summary: dict[str, Any]) -> tuple[dict[str, Any], bool]:
    """Save and measure the result. Returns the summary with its figures, and whether it worked."""
    from fluffle.aggregator.ledger.summary import with_result
    from fluffle.runner.final_models import save_in_subprocess

    is_saved = save_in_subprocess(run.folder, run.experiment, run.code)
    return with_result(summary, run.folder), is_saved


def _finish(
    run: RunContext, summary: dict[str, Any], has_trained: bool, is_quiet: bool
) -> dict[str, Any]:
    """End a run of simulated clients as ``fluffle run`` does: with its model and its summary."""
    from rich.console import Console

    from fluffle.aggregator.ledger.client_rows import stored_names
    from fluffle.base.logs import FORMAT
    from fluffle.monitor.terminal_display import print_summary
    from fluffle.worker.engines.model_files import saved_model

    # A file of an earlier end may have the last version.
    is_last = summary["result_version"] == summary["versions"] and not summary["needs_client"]
    is_saved = not has_trained and is_last and saved_model(run.folder) is not None
    if summary["status"] == "finished" and not is_saved:
        summary, is_saved = _saved(run, summary)
    if not is_quiet and os.environ.get(FORMAT) != "json":
        shown = summary | {"peak_rss_mb": None}  # it would lack the workers' memory
        print_summary(
            Console(highlight=False), shown, run.folder, is_saved, names=stored_names(run.folder)
        )
    return summary
