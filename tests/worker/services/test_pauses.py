"""A plan's pauses bind a worker as long as the plan's run does, and no longer."""

import threading
from pathlib import Path
from typing import Any

import pytest

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import Experiment
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.shutdown import Shutdown
from fluffle.worker.services.slot import Slot
from fluffle.worker.services.slot_context import SlotContext
from tests.plugins.users_trainer import WEIGHTS, UsersTrainer

pytestmark = pytest.mark.slow

YEARS = 1e9


@pytest.mark.nightly
@pytest.mark.parametrize(
    "tables",
    [
        {"participation": {"pause_s": [YEARS, YEARS]}},
        {"devices": {"delay": "constant", "delay_s": YEARS}},
    ],
    ids=["pause", "device"],
)
def test_what_takes_years_ends_with_its_run(tables: dict[str, Any], tmp_path: Path) -> None:
    # Given a worker of one slot, and a run that has it rest for years after its first turn, or
    # whose devices take as long for one
    broker = EmbeddedBroker()
    port = broker.worker("w", 1)
    shutdown = Shutdown(port)
    context = SlotContext(
        worker_id="w", port=port, shutdown=shutdown, states=ClientStates(), simulate_devices=True
    )
    trainer = UsersTrainer(None)
    slot = Slot(context, lambda plan: trainer)  # type: ignore[arg-type,return-value]
    thread = threading.Thread(target=slot.run)
    thread.start()

    def lead(name: str, minutes: float, **tables: Any) -> int:
        experiment = Experiment.model_validate(
            {
                "experiment": {"versions": 1, "max_minutes": minutes},
                "task": {"clients": 1},
                "evaluation": {"every_updates": 0},
                **tables,
            }
        )
        leader, folder = broker.aggregator(), tmp_path / name
        AggregatorService(
            RunContext(experiment, folder, run_id=name, initial=WEIGHTS), leader
        ).run()
        leader.close()
        return LedgerReader(folder).latest_version()

    lead("slow", 0.05, **tables)
    # When another run follows
    made = lead("next", 0.5)
    shutdown.stop()
    thread.join()
    # Then the worker trains for it
    assert made == 1
