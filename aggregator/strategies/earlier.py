"""What strategies need only for runs and workers of earlier releases."""

from __future__ import annotations

from fluffle.aggregator.strategies.base import Strategy
from fluffle.aggregator.strategies.extras import methods_of

#: Before 0.3.0, Fluffle called only these optional methods, and only if the strategy had ``asks``.
_OF_ASKING = ("broadcast", "wants")


def needs_new_workers(strategy: Strategy) -> bool:
    """Returns whether the strategy exchanges something in a way that 0.2.0 did not have."""
    methods = set(methods_of(strategy)) - {"due_at"}
    if hasattr(strategy, "asks"):
        methods -= set(_OF_ASKING)
    return bool(methods)


def methods_before_0_3(methods: list[str], is_asking: bool) -> list[str]:
    """Returns those of a strategy's optional methods that a run of these releases uses."""
    return list(_OF_ASKING) if is_asking and set(_OF_ASKING) <= set(methods) else []
