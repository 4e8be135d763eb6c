"""Curves of a run in TensorBoard, MLflow or W&B, during the run.

A separate thread reads the ledger, so the run does not wait, and the curves show only what is
stored. Each point has a ``tag`` (the curve) and a ``step`` (the version). A tracker knows the
last step of each tag, from its files or its server, and writes only later points. No point is
written twice, even if a run is resumed or tracked again.

    ledger ─(history, every few seconds)─> rows ─> points ─> tracker: those after its last step
"""

from fluffle.monitor.tracking.follower import tracked, trackers
from fluffle.monitor.tracking.tracker import Tracker

__all__ = ["Tracker", "tracked", "trackers"]
