"""What the slots of a test's worker share."""

from typing import Any

from fluffle.broker import WorkerPort
from fluffle.worker.services.shutdown import Shutdown
from fluffle.worker.services.slot_context import SlotContext


def shared(port: WorkerPort, name: str, **more: Any) -> SlotContext:
    return SlotContext(worker_id=name, port=port, shutdown=Shutdown(port, has_turns=True), **more)
