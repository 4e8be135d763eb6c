"""A worker under the real clock lives its clients' devices: it waits, and it loses turns."""

import threading
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import pytest

from fluffle.aggregator.ledger.facts.lost_states import LostStates, lost_states
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import ClientUpdate, Experiment, Message, Plan
from fluffle.worker.devices import Devices
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.worker import WorkerService
from fluffle.worker.tasks import registry as tasks
from tests.toy import write_toy
from tests.worker.sharing import shared

#: A task in NumPy: what is tried here is the devices.
CLOUDS = "clouds.py:Clouds"


@pytest.fixture(autouse=True)
def clouds(tmp_path: Path) -> None:
    tasks.set_local_task(f"{write_toy(tmp_path / 'toy').parent}/{CLOUDS}", None)


def run(
    folder: Path, simulate_devices: bool = True, forgets: bool = False, **tables: Any
) -> tuple[Ledger, list[Message | None], Plan]:
    """A whole run with one slot in this process; its ledger, and what its turns brought.

    forgets: the worker uses the run's folder, and loses each state that a client keeps.
    """
    tables = {
        "task": {"name": CLOUDS, "clients": 6},
        "partition": {"examples_per_client": 50},
        "evaluation": {"every_updates": 0},
        **tables,
    }
    experiment = Experiment.model_validate(tables)
    broker, turns = EmbeddedBroker(), []
    states = ClientStates(folder / "clients" if forgets else None)

    def on_turn(brought: Message | None) -> None:
        turns.append(brought)
        if forgets and isinstance(brought, ClientUpdate):
            for name in states.names("run", brought.client):
                states.drop("run", brought.client, name)

    how: dict[str, Any] = {"simulate_devices": simulate_devices, "on_turn": on_turn}
    worker = WorkerService(shared(broker.worker("w", 1), "w", states=states, **how), 1)
    thread = threading.Thread(target=worker.run)
    thread.start()
    service = AggregatorService(RunContext(experiment, folder, run_id="run"), broker.aggregator())
    assert service.run() == "finished"
    thread.join()
    return Ledger(folder), turns, Plan.of(experiment, "delta")


@pytest.mark.slow
def test_delays_and_pauses_are_waited_out(tmp_path: Path) -> None:
    ledger, _, _ = run(
        tmp_path,
        experiment={"versions": 4},
        aggregation={"quorum": 1, "deadline_s": 60.0},
        participation={"pause_s": [0.2, 0.2]},
        devices={"delay": "constant", "delay_s": 0.3, "latency_s": 0.1},
    )
    made = [at for (at,) in ledger.query("SELECT elapsed_s FROM versions ORDER BY version")]
    # One turn takes at least two latencies and the delay; the next begins after the pause. A busy
    # machine may count the first of two updates late.
    assert min(b - a for a, b in pairwise(made[1:])) >= 0.8 * (0.1 + 0.3 + 0.1 + 0.2)


@pytest.mark.slow
def test_devices_follow_the_runs_clock_and_not_the_date(tmp_path: Path, monkeypatch) -> None:
    # Given a date that jumps by a week at each reading, into an age in which all devices are away
    monkeypatch.setattr("time.time", count(1.8e9, 7 * 86400.0).__next__)
    trace = "; ".join(f"{client} 1.5 86400; {client} 1e12 2e12" for client in range(6))
    ledger, _, _ = run(
        tmp_path,
        experiment={"versions": 3},
        aggregation={"quorum": 1, "deadline_s": 60.0},
        devices={"availability": "trace", "trace": trace},
    )
    ((first_s,),) = ledger.query("SELECT elapsed_s FROM versions WHERE version = 1")
    assert first_s >= 1.5
    assert ledger.count("dropouts") == 0


@pytest.mark.slow
def test_exactly_the_turns_that_the_devices_lose_bring_nothing(tmp_path: Path) -> None:
    ledger, turns, plan = run(
        tmp_path,
        experiment={"versions": 8},
        aggregation={"quorum": 2, "deadline_s": 60.0},
        participation={"assignment_deadline_s": 1.0},
        devices={"dropout": 0.4},
    )
    devices = Devices(plan)
    counted = ledger.query("SELECT client, turn FROM updates WHERE turn > 0")
    assert len(counted) == 16
    assert all(devices.outcome(client, turn).lost_at is None for client, turn in counted)
    assert None in turns
    assert ledger.count("dropouts") > 0
    lost = ledger.query("SELECT assignment_id FROM dropouts")
    outcomes = [
        devices.outcome(client, int(turn)) for _, turn, client in (i.split(":") for (i,) in lost)
    ]
    assert any(outcome.lost_at for outcome in outcomes)


def test_a_plan_cannot_make_a_worker_simulate_that_was_not_told_to(
    tmp_path: Path, said: list[str]
) -> None:
    # Given a run of whose turns most would be lost, and whose clients lie and wait for an hour
    devices = {"dropout": 0.9, "byzantine": 1.0, "delay": "constant", "delay_s": 3600.0}
    tables = {"experiment": {"versions": 2}, "aggregation": {"quorum": 2, "deadline_s": 60.0}}
    # When a worker of its own trains it
    ledger, turns, _ = run(tmp_path / "with", False, **tables, devices=devices)
    # Then it says so once, and everything is as in a run without devices
    (line,) = [line for line in said if "--simulate-devices" in line]
    assert "run run describes simulated devices" in line
    assert None not in turns[:4]
    plain, _, _ = run(tmp_path / "without", False, **tables)
    of_updates = "SELECT client, turn, examples FROM updates WHERE turn > 0 ORDER BY turn"
    assert ledger.query(of_updates) == plain.query(of_updates)
    assert len([line for line in said if "--simulate-devices" in line]) == 1


@pytest.mark.slow
def test_a_client_that_lies_does_so_where_devices_are_simulated_alone(tmp_path: Path) -> None:
    # Given runs of one client, which is hostile, and of one which is not
    tables = {
        "experiment": {"versions": 1},
        "task": {"name": CLOUDS, "clients": 1},
        "aggregation": {"strategy": "fedavg", "quorum": 1, "deadline_s": 60.0},
    }
    lying = {"devices": {"byzantine": 1.0}}
    honest, _, _ = run(tmp_path / "honest", **tables)
    untold, _, _ = run(tmp_path / "untold", False, **tables, **lying)
    told, _, _ = run(tmp_path / "told", **tables, **lying)
    # Then they differ where a run has attached the devices
    of_version = "SELECT weights_sha256 FROM versions WHERE version = 1"
    assert untold.query(of_version) == honest.query(of_version) != told.query(of_version)


@pytest.mark.slow
@pytest.mark.parametrize("keeps", [False, True])
def test_a_missing_state_is_reported_only_if_the_task_keeps_one(
    tmp_path: Path, said: list[str], keeps: bool
) -> None:
    # Given a task that may keep a state
    if keeps:
        path = write_toy(tmp_path / "keeps").parent / "clouds.py"
        code = path.read_text()
        path.write_text(code.replace(".mean())}, {}", '.mean())}, {"turns": np.ones(1)}'))
        tasks.set_local_task(f"{path.parent}/{CLOUDS}", None)
    # When a worker has lost what its clients kept
    ledger, _, _ = run(
        tmp_path / "run",
        forgets=True,
        experiment={"versions": 12},
        aggregation={"quorum": 3, "deadline_s": 60.0},
        training={"keep_state": True},
    )
    # Then it reports this only if there was something
    assert any("does not find its state" in line for line in said) == keeps
    # And the run counts all updates but each client's first one
    firsts = ledger.count("(SELECT DISTINCT client FROM updates WHERE version > 0)")
    assert lost_states(ledger) == (LostStates(36 - firsts, 0) if keeps else None)
