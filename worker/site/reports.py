"""Tells the aggregator that a site is at work, so that its answer does not count as overdue."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from fluffle.broker import Closed
from fluffle.schemas import Event, RunStamp, UserError
from fluffle.worker.services.at_work import LONG_S, OFTEN_S
from fluffle.worker.site.gate import Gate


@contextmanager
def reporting(gate: Gate, run: RunStamp, client: str) -> Iterator[threading.Event]:
    """Inside this context, a thread reports the site's work, unless the work is short.

    Set the yielded event when the weights are here. Until then, only a download that moves counts
    as work, so that the aggregator publishes a lost model again.
    """
    event = Event(run=run, kind="training", worker=client, client=client, slots=1)
    has_weights = threading.Event()
    done = threading.Event()

    def report() -> None:
        pause_s = LONG_S
        is_logged = False
        with suppress(Closed, UserError):  # the site's own thread meets the same error
            while not done.wait(pause_s):
                if has_weights.is_set() or gate.progress():
                    is_logged |= gate.report(event, is_logged)
                pause_s = OFTEN_S

    thread = threading.Thread(target=report, name="reports", daemon=True)
    thread.start()
    try:
        yield has_weights
    finally:
        done.set()
        thread.join()
