"""Lets a ServerApp wait on the run's clock: for nodes, for threads, and in ``time.sleep``."""

import sys
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from fluffle.flower.grid.interface import FluffleGrid
from fluffle.flower.grid.thread_pool import CONCURRENT
from fluffle.flower.grid.virtual_time import VirtualTime
from fluffle.flower.internals import replace_member
from fluffle.flower.releases import Server, SimpleClientManager, Strategy, strategy_utils

#: How often a client manager with a time limit looks for nodes.
_LOOKS = 100


@contextmanager
def use_grid_clock(grid: FluffleGrid, places: Collection[str]) -> Iterator[None]:
    """Inside this context, Flower and the app wait on the grid. places: as for ``put_into``."""

    def wait_for(manager: Any, num_clients: int, timeout: float | None = None) -> bool:
        began = grid.scheduler.now()
        manager.all()  # registers the nodes that are there
        while len(manager.clients) < num_clients:
            if timeout is None:
                grid.wait_for_another_node()
            elif grid.scheduler.now() < began + timeout:
                grid.sleep(timeout / _LOOKS)
            else:
                return False
            manager.all()
        return True

    def send_and_receive(grid: Any, messages: Any, timeout: float) -> Any:
        return grid.send_and_receive(messages, timeout=timeout)

    with ExitStack() as stack:
        # Strategies of newer releases poll for their replies, on the real clock.
        for module in (strategy_utils, sys.modules[Strategy.__module__]):
            if hasattr(module, "send_and_receive"):
                replace_member(stack, module, "send_and_receive", send_and_receive)
        for owner, name, ours in (
            (sys.modules[Server.__module__], "concurrent", CONCURRENT),
            (SimpleClientManager, "wait_for", wait_for),
            (strategy_utils, "sleep", lambda seconds: grid.wait_for_another_node()),
        ):
            replace_member(stack, owner, name, ours)
        if grid.scheduler.is_virtual:
            virtual = VirtualTime(grid.scheduler.now, grid.sleep)
            virtual.put_into(places, stack)
            grid.unix_time = virtual.time
        yield
