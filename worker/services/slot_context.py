"""What the slots of a worker share."""

import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property

from fluffle.broker import WorkerPort
from fluffle.broker.tracing import OFF, Tracing
from fluffle.schemas import (
    Message,
)
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.crash_reporter import CrashReporter
from fluffle.worker.services.gpu_readiness import GpuReadiness
from fluffle.worker.services.heartbeats import Heartbeats
from fluffle.worker.services.leader_news import LeaderNews
from fluffle.worker.services.redelivered_turns import RedeliveredTurns
from fluffle.worker.services.shutdown import Shutdown
from fluffle.worker.services.standby import Standby
from fluffle.worker.services.threads import Threads
from fluffle.worker.services.turn_limiter import TurnLimiter


@dataclass(frozen=True, kw_only=True)
class SlotContext:
    """The objects that all slots of a worker share."""

    worker_id: str
    port: WorkerPort
    shutdown: Shutdown
    #: Stores the states that clients keep for their next turns. The code that made this object must
    #: close it.
    states: ClientStates = field(default_factory=ClientStates)
    returned: RedeliveredTurns = field(default_factory=RedeliveredTurns)
    at_work: Heartbeats = field(default_factory=Heartbeats)
    gpu: GpuReadiness = field(default_factory=GpuReadiness)
    #: A function that is called after each turn with the turn's answer, or with None if the answer
    #: was lost or the run had ended.
    on_turn: Callable[[Message | None], None] = lambda answer: None
    #: A function that returns how many bytes of models arrived since its previous call.
    take_received: Callable[[], int] = lambda: 0
    #: Whether to simulate the devices that the plan describes. A run's own workers simulate
    #: devices. On all other workers, a plan cannot switch the simulation on.
    simulate_devices: bool = False
    #: Divides the places for trainings among several runs.
    turn_limiter: TurnLimiter = field(default_factory=lambda: TurnLimiter(sys.maxsize))
    #: None: this worker takes turns whatever other workers its machine has.
    standby: Standby | None = None
    #: None: this worker is only a thread of the run's process.
    crashes: CrashReporter | None = None
    #: Receives the spans of turns that the aggregator traces.
    tracing: Tracing = OFF
    threads: Threads = field(default_factory=Threads)

    @cached_property
    def news(self) -> LeaderNews:
        """What the newest model says to this worker."""
        return LeaderNews(self.port, self.worker_id, self.threads)
