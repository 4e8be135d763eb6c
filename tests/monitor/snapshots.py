"""A leader's snapshot, as tests of its readers need it."""

from typing import Any

from fluffle.schemas.wire.run_status import OpenTurn, QueueDepth, RunStatus

IDLE = [OpenTurn(client=str(n), version=1, for_s=90.0) for n in range(3)]


def snapshot(**what: Any) -> RunStatus:
    """A run with three turns, of which worker w trains the oldest."""
    busy = OpenTurn(client="0", version=1, for_s=90.0, worker="w")
    usual = {
        **{"run_id": "run", "epoch": 1, "at": 0.0, "name": "n", "task": "t", "strategy": "fedbuff"},
        **{"mode": "concurrent", "clients": 9, "phase": "running", "version": 1, "of_versions": 9},
        **{"counted": 3, "elapsed_s": 99.0, "trigger": "updates", "filled": 0, "goal": 3},
        **{
            "buffered": 0,
            "in_flight": 3,
            "concurrency": 3,
            "workers": 1,
            "slots": 1,
            "present": [],
        },
        "depths": {"assignments": QueueDepth(ready=2, consumers=1)},
        "turns": [busy, *IDLE[1:]],
    }
    return RunStatus(**{**usual, **what})
