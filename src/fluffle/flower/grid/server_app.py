"""Runs a ServerApp from its start to its end, and sets up the parts of its grid."""

import logging
import signal
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.aggregator.run_context import RunContext
from fluffle.api import Stopped
from fluffle.base import global_random
from fluffle.base.errors import describe
from fluffle.base.signals import stop_on_signal
from fluffle.base.sizes import MIB
from fluffle.config.experiment_file import experiment_of
from fluffle.flower.apps import explain_app_errors, load
from fluffle.flower.generators import seed_for_import
from fluffle.flower.grid.broker_transport import BrokerTransport
from fluffle.flower.grid.interface import Fatal, FluffleGrid
from fluffle.flower.grid.journal import JOURNAL
from fluffle.flower.grid.message_scheduler import MessageScheduler
from fluffle.flower.grid.rounds import Rounds
from fluffle.flower.grid.run_folder import RunFolder
from fluffle.flower.grid.strategy_observer import StrategyObserver
from fluffle.flower.grid.transports import InlineTransport, ProcessTransport, Transport
from fluffle.flower.grid.waiting import use_grid_clock
from fluffle.flower.nodes import server_context
from fluffle.flower.run_options import RunOptions
from fluffle.flower.task_parameters import NAME, NO_MODEL, TaskParameters
from fluffle.monitor.terminal_display import Display
from fluffle.results.export import save_models
from fluffle.results.run_folders import check_folder, read_summary, run_folder, save_summary
from fluffle.run_object import Run
from fluffle.runner.peak_memory import MemoryWatch
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.tables.aggregation import DEADLINE_S
from fluffle.simulation.restart import reconcile_stopped_runs

_log = logging.getLogger(__name__)

#: A finished run keeps a journal up to this size, so that it can go on for more rounds.
_KEPT_BYTES = 256 * MIB


def run_on_grid(request: RunOptions) -> Run:
    """Run or resume the app with its own aggregation. Raises: UserError; Stopped after Ctrl-C."""
    experiment = _experiment_of(request)
    request.placement.check(experiment, request.clock)
    name = experiment.experiment.name
    with run_folder(request.out, name) as path, Display(name, quiet=True):  # the log goes to stderr
        check_folder(path)
        run = RunContext(
            experiment,
            path,
            code=request.app.folder,
            clock=request.clock,
            accept_changes=request.accept_changes,
        )
        try:
            with ExitStack() as stack:
                host = _Host(request, run, stack)
                host.run()
        except KeyboardInterrupt:
            if "experiment" not in read_run_meta(path):
                raise
            raise Stopped(Run(path)) from None
        host.save_results()
        return Run(path, code=request.app.folder)


def _experiment_of(request: RunOptions) -> Experiment:
    app = request.app
    sent = TaskParameters(
        app.clientapp,
        app.serverapp,
        request.run_config,
        NO_MODEL,
        node_configs=request.node_configs,
    )
    server_file = app.serverapp.partition(":")[0].replace(".", "/")
    document: dict[str, Any] = {
        "experiment": {"name": app.name},
        "task": {"name": NAME, "clients": request.nodes.count},
        "training": {"keep_state": True},
        "participation": {"mode": "cohort"},
        # The ServerApp has its own time-outs. Stored runs have this deadline, and must continue.
        "aggregation": {"strategy": f"{server_file}.py:app", "deadline_s": DEADLINE_S},
        "evaluation": {"every_updates": 1},
    }
    document = request.with_settings(document)
    document["task"]["parameters"] = sent.to_parameters()
    return experiment_of(document, Path(), "settings")


class _Host:
    """One start of a ServerApp."""

    def __init__(self, request: RunOptions, run: RunContext, stack: ExitStack) -> None:
        self._request = request
        self._stack = stack
        self._started = time.perf_counter()
        self._memory = stack.enter_context(closing(MemoryWatch()))
        self._folder = RunFolder(run, stack)
        self._scheduler = MessageScheduler(self._folder, self._app_transport)
        self._rounds = Rounds(self._folder, self._scheduler, request.progress)
        self._versions = request.number("experiment", "versions")
        self._watcher = StrategyObserver(self._rounds, self._folder, self._versions)

    def run(self) -> None:
        """Run the ServerApp, and record how it has ended. Raises: UserError, KeyboardInterrupt."""
        folder = self._folder
        if self._has_nothing_to_do():
            _log.info(f"The run in {folder.run.folder} has finished. The ServerApp is not started.")
            return
        try:
            with stop_on_signal(partial(signal.raise_signal, signal.SIGINT)):
                self._serve()
        except UserError as error:
            cause = self._rounds.why_no_result
            if folder.is_changed:
                self._rounds.finish("failed", cause or describe(error))
            if cause:
                raise UserError(f"{cause}. Then {error}") from error
            raise
        if self._versions and not self._watcher.has_seen_loop:
            _log.warning("experiment.versions had no effect, because the app has its own loop.")
        if cause := self._rounds.why_no_result:
            self._rounds.finish("failed", cause)
        elif folder.is_changed or folder.earlier.get("status") != "finished":
            self._rounds.finish("finished", "the ServerApp has ended")
            # Replies are more private than a model with noise.
            if self._watcher.has_seen_privacy or folder.journal.size > _KEPT_BYTES:
                folder.journal.delete()

    def save_results(self) -> None:
        """After the ledger is closed, write the model's file and a simulation's summary."""
        run = self._folder.run
        if not self._folder.is_changed:
            return
        if read_run_meta(run.folder)["status"] == "finished":
            reconcile_stopped_runs(run.folder)
        if self._rounds.model:
            save_models(run.folder, run.code)
        if self._folder.is_virtual:
            wall_s = time.perf_counter() - self._started
            summary = read_summary(run.folder, self._memory.peak_mb)
            slots = max(1, self._request.placement.workers)
            save_summary(run.folder, summary, wall_s, self._scheduler.busy_s / (wall_s * slots))

    def _has_nothing_to_do(self) -> bool:
        """Without the journal, a finished run would be trained again."""
        folder = self._folder
        if folder.earlier.get("status") != "finished" or (folder.run.folder / JOURNAL).exists():
            return False
        return (self._versions or 0) < len(folder.earlier_versions)

    def _serve(self) -> None:
        app = self._request.app
        nodes = self._request.nodes
        with seed_for_import(nodes.seed):
            server_app = load(app.folder, app.serverapp)
        restore = global_random.save_rng_states()
        nodes.app  # noqa: B018 an error in its import ends the run now
        restore()
        grid = FluffleGrid(self._scheduler, self._rounds, self._folder.run.experiment)
        try:
            with (
                self._watcher.watching(),
                use_grid_clock(grid, [app.serverapp, app.clientapp]),
                explain_app_errors("ServerApp", app.folder),
            ):
                server_app(grid, server_context(nodes.run_config))
        except Fatal as fatal:
            raise fatal.error from None

    def _app_transport(self) -> Transport:
        placement = self._request.placement
        if not self._folder.is_virtual:
            return BrokerTransport(self._folder, placement, self._stack)
        if not placement.workers:
            return InlineTransport(self._request.nodes)
        return self._stack.enter_context(
            closing(ProcessTransport(self._request.nodes, placement.workers))
        )
