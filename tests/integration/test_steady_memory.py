"""Memory stays flat while an aggregator takes updates, and while a worker trains new clients."""

import gc
import logging
import sys
import threading
import tracemalloc
import weakref
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path

import numpy as np
import pytest

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import Assignment, ClientUpdate, Experiment, GlobalModel, Plan, RunStamp
from fluffle.worker.services.shutdown import Shutdown
from fluffle.worker.services.slot_context import SlotContext
from fluffle.worker.services.worker import WorkerService
from fluffle.worker.tasks import registry
from tests.aggregator.scripted import Federation
from tests.integration.processes import PATIENCE_S

pytestmark = pytest.mark.slow

STEPS = 300
#: Less than Python needs to remember a name for each update or client.
BYTES_PER_STEP = 40
TASK = """
import numpy as np
from fluffle import ArrayTask

class Tiny(ArrayTask):
    def weights(self):
        return {"w": np.zeros(10, np.float32)}

    def train(self, weights, client, rng, state):
        return {"w": weights["w"] + 1}, 10, {"loss": 1.0}, None

    def evaluate(self, weights):
        return {"loss": 1.0}
"""

clear_python_caches = getattr(sys, "_clear_internal_caches", None) or sys._clear_type_cache


@pytest.fixture(autouse=True)
def without_log() -> Iterator[None]:
    """pytest would keep every line."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


def used_bytes() -> int:
    """Without dead weak references: sqlite3 drops those to its cursors only now and then."""
    clear_python_caches()
    gc.collect()
    used, _ = tracemalloc.get_traced_memory()
    references = (one for one in gc.get_objects() if type(one) is weakref.ref)
    return used - sum(sys.getsizeof(one) for one in references if one() is None)


def growth_per_step(step: Callable[[], object]) -> float:
    """In bytes, after as many steps have filled the caches.

    A leak shows in both periods. Python may rebuild its table of interned strings in one of them.
    """
    used = []
    tracemalloc.start()
    try:
        for _ in range(3):
            for _ in range(STEPS):
                step()
            used.append(used_bytes())
    finally:
        tracemalloc.stop()
    return min(used[1] - used[0], used[2] - used[1]) / STEPS


def test_the_aggregators_memory_does_not_grow_with_the_updates(tmp_path: Path) -> None:
    aggregation = {"quorum": 4, "keep_updates": False}
    run = Federation(tmp_path, experiment={"versions": 10**6}, aggregation=aggregation)
    run.answer()  # the first weights

    def one_update() -> None:
        run.now += 1
        run.answer()

    growth = growth_per_step(one_update)
    run.die()
    assert run.service.coordinator.version == 3 * STEPS // 4
    assert growth < BYTES_PER_STEP


def test_a_workers_memory_does_not_grow_with_the_clients(tmp_path: Path) -> None:
    (tmp_path / "tiny.py").write_text(TASK)
    registry.set_local_task(f"{tmp_path}/tiny.py:Tiny", None)
    experiment = Experiment.model_validate({"task": {"name": "tiny.py:Tiny", "clients": 10**6}})
    broker = EmbeddedBroker()
    leader = broker.aggregator()
    assert leader.lead(1.0)
    leader.consume(1)
    run = RunStamp(run_id="run", run_started=1, epoch=1)
    weights = {"trainable/w": np.zeros(10, np.float32)}
    model = GlobalModel(run=run, version=0, plan=Plan.of(experiment, "delta"), tensors=weights)
    leader.publish_model(Envelope.of(model))
    port = broker.worker("worker", 1)
    shared = SlotContext(worker_id="worker", port=port, shutdown=Shutdown(port))
    worker = WorkerService(shared, slots=1)
    numbers = count(1000)

    def train(client: str) -> None:
        name = f"turn-{next(numbers)}"
        turn = Assignment(run=run, assignment_id=name, client=client, turn=1, version=0)
        leader.assign([Envelope.of(turn)], PATIENCE_S)
        while (answer := leader.receive(PATIENCE_S)).is_event:
            pass
        assert isinstance(answer.envelope.message(), ClientUpdate)
        leader.ack([answer])

    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        # A worker remembers a fixed number of turns, which these steps do not reach.
        with_one_client = growth_per_step(lambda: train("0"))
        with_new_clients = growth_per_step(lambda: train(str(next(numbers))))
    finally:
        worker.stop()
        thread.join()
    assert with_new_clients - with_one_client < BYTES_PER_STEP
