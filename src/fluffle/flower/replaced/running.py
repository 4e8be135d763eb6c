"""Makes an experiment of the training that a ServerApp starts, and gives the app its result."""

import json
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from fluffle.aggregator.ledger.facts.history import history
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.ledger.view import open_ledger, updates
from fluffle.aggregator.run_context import RunContext
from fluffle.api import Stopped
from fluffle.config.experiment_file import experiment_of
from fluffle.flower.apps import explain_app_errors, table_at
from fluffle.flower.earlier import stored_configs
from fluffle.flower.generators import repeatable_noise
from fluffle.flower.metrics import split_metrics, unflatten_metrics
from fluffle.flower.privacy import check_client, check_strategy
from fluffle.flower.releases import MetricRecord, RecordDict, Result
from fluffle.flower.replaced.captured_strategy import CapturedStrategy, MessageApiStrategy
from fluffle.flower.replaced.messages import config_as_extras, record_of
from fluffle.flower.replaced.server_app import serve
from fluffle.flower.replaced.strategies import announce, tables
from fluffle.flower.run_options import RunOptions
from fluffle.flower.task_parameters import NAME, TaskParameters
from fluffle.monitor.terminal_display import Display
from fluffle.results.run_folders import run_folder
from fluffle.run_object import Run
from fluffle.runner.launch import launch
from fluffle.schemas import Experiment, Tensors, UserError
from fluffle.schemas.tensors import dtype_name
from fluffle.worker.tasks.named_arrays import arrays_to_tensors, own_arrays
from fluffle.worker.tasks.registry import data_at

#: What a client's reply leaves in the ledger.
_REPLY = ("version", "disposition", "examples", "metrics")


def run_replaced(request: RunOptions, why: str, earlier: Experiment | None) -> Run:
    """Run a Flower app with Fluffle's aggregation. After each run, the ServerApp receives the
    result and continues. Returns the last run, because an app can start several.

    why: what needs this aggregation. earlier: the experiment that the run folder already has.
    Raises: UserError; Stopped after Ctrl-C.
    """
    runs: list[Run] = []

    def on_start(started: CapturedStrategy) -> Any:
        if runs and request.out is not None:
            raise UserError(
                "The ServerApp starts a second run, but --out names the folder of only one run. "
                "Remove --out, and each run gets its own folder."
            )
        check_strategy(started.whole_strategy, request.asked)
        check_client(request.nodes.app)
        first = started.initial(request.nodes)
        sent = _sent(request, started, first, earlier)
        document = {
            "experiment": {"name": request.app.name, "versions": started.rounds},
            "task": {"name": NAME, "clients": request.nodes.count},
            "training": {"keep_state": True},
            **tables(started, request.nodes.count, request.asked, why),
        }
        if table_at(request.asked, "devices").get("preset") == "phones":
            document["devices"] = {"stragglers": 0}  # only the app could shorten its training
        document = request.with_settings(document)
        document["task"]["parameters"] = sent.to_parameters()
        experiment = experiment_of(document, Path(), "settings")
        announce(started, experiment.aggregation.strategy, why)
        runs.append(_launch(request, experiment, arrays_to_tensors(first), started, sent))
        return (
            result_of(runs[-1], started, [*first])
            if isinstance(started, MessageApiStrategy)
            else None
        )

    serve(request.app.serverapp, request.nodes, on_start)
    return runs[-1]


def _sent(
    request: RunOptions,
    started: CapturedStrategy,
    first: Mapping[str, Any],
    earlier: Experiment | None,
) -> TaskParameters:
    return TaskParameters(
        request.app.clientapp,
        request.app.serverapp,
        request.run_config,
        [(name, dtype_name(array), [*array.shape]) for name, array in first.items()],
        stored_configs(earlier),
        asdict(started.format),
        request.node_configs,
    )


def _launch(
    request: RunOptions,
    experiment: Experiment,
    initial: Tensors,
    started: CapturedStrategy,
    sent: TaskParameters,
) -> Run:
    """Only this process runs the ServerApp. So it evaluates, and it tells workers the
    configuration with each turn.
    """

    def extras(version: int) -> Tensors:
        with explain_app_errors("ServerApp", request.app.folder):
            return config_as_extras(started.config(version + 1))

    is_virtual = request.clock == "virtual"
    if is_virtual and request.placement.workers:
        raise UserError(
            "With Fluffle's strategies, a simulation of a Flower app runs in the process of its "
            "ServerApp. Remove --workers, or use --clock real --broker local."
        )
    name = experiment.experiment.name
    with (
        run_folder(request.out, name) as folder,
        data_at(None),
        Display(name, quiet=not request.progress) as display,
        repeatable_noise(is_virtual),
    ):
        run = RunContext(
            experiment,
            folder,
            code=request.app.folder,
            clock=request.clock,
            accept_changes=request.accept_changes,
            for_turns=None if is_virtual or sent.configs else extras,
        )
        placement = replace(request.placement, evaluates_here=True)
        summary = launch(run, display, placement, initial=initial)
        made = Run(folder, code=request.app.folder)
    if summary["status"] == "stopped":
        raise Stopped(made)
    if summary["status"] == "failed":
        raise UserError(f"The run failed: {summary['detail']}")
    return made


def result_of(run: Run, started: CapturedStrategy, names: list[str]) -> Any:
    """Returns what ``strategy.start`` returns: the last arrays, and the metrics of each round."""
    weights = own_arrays(run.weights())
    result = Result()
    result.arrays = record_of({name: weights[name] for name in names})
    with open_ledger(run.folder) as ledger:
        for row in history(ledger):
            metrics = {k.removeprefix("train_"): v for k, v in row.items() if k[:6] == "train_"}
            if metrics:
                result.train_metrics_clientapp[row["version"]] = MetricRecord(
                    unflatten_metrics(metrics)
                )
        result.train_metrics_clientapp |= _app_train_metrics(ledger, started)
        for version, text, *_ in ledger.evaluations():
            stored = map(unflatten_metrics, split_metrics(json.loads(text)))  # without long lists
            server, clients = started.measured.get(version) or stored
            if server:
                result.evaluate_metrics_serverapp[version] = MetricRecord(dict(server))
            if clients and version:  # in Flower, only the server measures the first arrays
                result.evaluate_metrics_clientapp[version] = MetricRecord(dict(clients))
    return result


def _app_train_metrics(ledger: LedgerReader, started: CapturedStrategy) -> dict[int, Any]:
    """Returns the clients' training metrics by version, if the app has its own function for them.
    The run's history already contains what Flower's own function would return.
    """
    combine = getattr(started.strategy, "train_metrics_aggr_fn", None)
    if combine is None or str(getattr(combine, "__module__", "")).startswith("flwr."):
        return {}
    replies: dict[int, list[Any]] = {}
    weight = started.format.weight
    for version, outcome, examples, text in updates(ledger, _REPLY):
        if outcome == "counted" and (metrics := json.loads(text)):
            reply = MetricRecord({weight: examples, **unflatten_metrics(metrics)})
            replies.setdefault(version, []).append(RecordDict({"metrics": reply}))
    return {version: combine(contents, weight) for version, contents in replies.items()}
