"""Runs a ServerApp up to the call that starts its strategy."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from fluffle.flower.apps import load, naming
from fluffle.flower.messages import alone
from fluffle.flower.privacy import SECURE_AGGREGATION, is_secure_workflow
from fluffle.flower.releases import Context, DefaultWorkflow, FedAvg, RecordDict, Strategy
from fluffle.flower.started import Components, Nodes, Records, Started
from fluffle.schemas import UserError

#: What the ServerApp of this process has started.
_current: Started | None = None


class _Reached(BaseException):
    """Ends a ServerApp that has started its strategy. ``except Exception`` does not catch this."""


def serve(
    folder: Path,
    serverapp: str,
    config: Mapping[str, Any],
    clients: int,
    seed: int,
    on_start: Callable[[Started], Any],
) -> None:
    """Run a ServerApp. Its call of ``strategy.start`` returns the result of ``on_start``.

    Raises: UserError if the ServerApp never starts a strategy. Errors of the app are raised too.
    """
    global _current
    app = load(folder, serverapp)
    failure: BaseException | None = UserError(
        "The ServerApp has ended without calling strategy.start(…), so there was nothing to train"
    )

    def begin(started: Started) -> Any:
        nonlocal failure
        global _current
        _current = started
        try:
            result = on_start(started)
        except BaseException as error:
            failure = error
            raise
        failure = None
        return result

    context = Context(
        run_id=1, node_id=1, node_config={}, state=RecordDict(), run_config=dict(config)
    )
    grid = Nodes(clients)
    try:
        with alone(seed):
            pass  # so that the first arrays are the same each time
        with _intercepted(app, grid, begin), naming("ServerApp", folder):
            app(grid, context)
    finally:
        _current = None
    if failure is not None:  # the app may have caught this error
        raise failure


def started_here(
    folder: Path, serverapp: str, config: Mapping[str, Any], clients: int, seed: int
) -> Started:
    """Returns the strategy that this process's ServerApp has started.

    If necessary, as in an evaluator, the ServerApp first runs up to ``strategy.start``.
    """
    global _current
    if _current is not None:
        return _current
    found: list[Started] = []

    def stop(started: Started) -> Any:
        found.append(started)
        raise _Reached

    try:
        serve(folder, serverapp, config, clients, seed, stop)
    except _Reached:
        _current = found[0]
    return found[0]


@contextmanager
def _intercepted(app: Any, grid: Nodes, begin: Callable[[Started], Any]) -> Iterator[None]:
    """Inside this context, the ServerApp calls ``begin`` instead of Flower's training loop."""

    def start(strategy: Any, *args: Any, **options: Any) -> Any:
        return begin(Records(strategy, *args, **options))

    def start_grid(*, server: Any, config: Any, strategy: Any, **_: Any) -> None:
        begin(Components(server, strategy or FedAvg(), grid, config))

    def run_workflow(workflow: Any, *_: Any, **__: Any) -> None:
        # A workflow starts a thread, which would keep the process alive after a later refusal.
        if is_secure_workflow(workflow.fit_workflow):
            raise UserError(SECURE_AGGREGATION)
        raise UserError(
            "The ServerApp runs a workflow, which Fluffle does not support. The ServerApp must "
            "call strategy.start(…), or have a server_fn."
        )

    flower = sys.modules[type(app).__module__]
    with ExitStack() as stack:
        stack.enter_context(patch.object(flower, "start_grid", start_grid))
        stack.enter_context(patch.object(DefaultWorkflow, "__call__", run_workflow))
        for kind in (Strategy, *_below(Strategy)):
            if "start" in vars(kind):
                stack.enter_context(patch.object(kind, "start", start))
        yield


def _below(kind: Any) -> Iterator[Any]:
    for one in kind.__subclasses__():
        yield one
        yield from _below(one)
