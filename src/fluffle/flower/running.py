"""Runs a Flower app, with its own aggregation or with Fluffle's."""

import logging

from fluffle.aggregator.ledger.provenance import is_led_by_app
from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.flower.apps import table_at
from fluffle.flower.grid.server_app import run_on_grid
from fluffle.flower.replaced.running import run_replaced
from fluffle.flower.replaced.strategies import NAMED
from fluffle.flower.run_options import RunOptions
from fluffle.run_object import Run
from fluffle.runner.launch import expect_run_in
from fluffle.schemas import Experiment
from fluffle.schemas.tables.training import ENGINE_NAMES
from fluffle.worker.engines.runtime import configure

_log = logging.getLogger(__name__)


def run_app(request: RunOptions) -> Run:
    """Run or resume a Flower app. Raises: UserError; Stopped after Ctrl-C."""
    engine = table_at(request.asked, "training").get("engine")
    # The ServerApp may use the engine before the run begins.
    expect_run_in(request.out)
    configure(1, engine if engine in ENGINE_NAMES else None)
    for key in request.keys_that_are("idle"):
        _log.warning(f"{key} has no effect on a Flower app. For its own keys, use --run-config.")
    earlier = _experiment_in(request)
    if keys := request.keys_that_are("ours"):
        return run_replaced(request, NAMED if NAMED in keys else keys[0], earlier)
    if earlier is not None and not is_led_by_app(earlier):
        return run_replaced(request, f"The run in {request.out}", earlier)
    return run_on_grid(request)


def _experiment_in(request: RunOptions) -> Experiment | None:
    """Returns the experiment of the Flower run that the run folder already contains."""
    if request.out is None or "experiment" not in read_run_meta(request.out):
        return None
    experiment = Run(request.out).experiment
    return experiment if experiment.task.name == "flower" else None
