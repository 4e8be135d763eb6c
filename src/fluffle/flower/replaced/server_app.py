"""Runs a ServerApp up to the call that starts its strategy."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from fluffle.flower.apps import explain_app_errors, load
from fluffle.flower.generators import exclusive_rng
from fluffle.flower.internals import replace_member
from fluffle.flower.nodes import Nodes, server_context
from fluffle.flower.privacy import SECURE_AGGREGATION, is_secure_workflow
from fluffle.flower.releases import DefaultWorkflow, FedAvg, Strategy
from fluffle.flower.replaced.captured_strategy import (
    CapturedStrategy,
    LegacyStrategy,
    ListOfNodes,
    MessageApiStrategy,
)
from fluffle.schemas import UserError

#: What the ServerApp of this process has started.
_current: CapturedStrategy | None = None


class _Reached(BaseException):
    """Ends a ServerApp that has started its strategy. ``except Exception`` does not catch this."""


def serve(serverapp: str, nodes: Nodes, on_start: Callable[[CapturedStrategy], Any]) -> None:
    """Run a ServerApp. Its call of ``strategy.start`` returns the result of ``on_start``.

    Raises: UserError if the ServerApp never starts a strategy. Errors of the app are raised too.
    """
    global _current
    app = load(nodes.folder, serverapp)
    failure: BaseException | None = UserError(
        "The ServerApp has ended without calling strategy.start(…), so there was nothing to replace"
    )

    def begin(started: CapturedStrategy) -> Any:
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

    grid = ListOfNodes(nodes.count)
    try:
        with exclusive_rng(nodes.seed):
            pass  # so that the first arrays are the same each time
        with _intercepted(app, grid, begin), explain_app_errors("ServerApp", nodes.folder):
            app(grid, server_context(nodes.run_config))
    finally:
        _current = None
    if failure is not None:  # the app may have caught this error
        raise failure


def started_strategy(serverapp: str, nodes: Nodes) -> CapturedStrategy:
    """Returns the strategy that this process's ServerApp has started.

    If necessary, as in an evaluator, the ServerApp first runs up to ``strategy.start``.
    """
    global _current
    if _current is not None:
        return _current
    found: list[CapturedStrategy] = []

    def stop(started: CapturedStrategy) -> Any:
        found.append(started)
        raise _Reached

    try:
        serve(serverapp, nodes, stop)
    except _Reached:
        _current = found[0]
    return found[0]


@contextmanager
def _intercepted(
    app: Any, grid: ListOfNodes, begin: Callable[[CapturedStrategy], Any]
) -> Iterator[None]:
    """Inside this context, the ServerApp calls ``begin`` instead of Flower's training loop."""

    def start(strategy: Any, *args: Any, **options: Any) -> Any:
        return begin(MessageApiStrategy(strategy, *args, **options))

    def start_grid(*, server: Any, config: Any, strategy: Any, **more: Any) -> None:
        begin(
            LegacyStrategy(server, strategy or FedAvg(), grid, config, more.get("client_manager"))
        )

    def run_workflow(workflow: Any, *_: Any, **__: Any) -> None:
        # A workflow starts a thread, which would keep the process alive after a later refusal.
        if is_secure_workflow(workflow.fit_workflow):
            raise UserError(SECURE_AGGREGATION)
        raise UserError(
            "The ServerApp runs a workflow, which Fluffle's strategies cannot replace. To run the "
            "app as it is, set no key of [aggregation]."
        )

    flower = sys.modules[type(app).__module__]
    with ExitStack() as stack:
        replace_member(stack, flower, "start_grid", start_grid)
        replace_member(stack, DefaultWorkflow, "__call__", run_workflow)
        for kind in (Strategy, *_all_subclasses(Strategy)):
            if "start" in vars(kind):
                replace_member(stack, kind, "start", start)
        yield


def _all_subclasses(kind: Any) -> Iterator[Any]:
    for one in kind.__subclasses__():
        yield one
        yield from _all_subclasses(one)
