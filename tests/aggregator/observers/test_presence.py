"""Who is here: said once, within bounds, whatever is sent."""

from pathlib import Path

import pytest

from fluffle.aggregator.ledger.experiment_and_environment import training_devices, write_record
from fluffle.aggregator.observers.presence import EVERY_S, LINES, MAX_REMEMBERED, SILENT_S, Presence
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import Event, Experiment, RunStamp
from fluffle.schemas.wire.transfer_progress import QUEUED, TransferProgress

RUN = RunStamp(run_id="run", run_started=0, epoch=1)


def joined(worker: str, slots: int | None = 4) -> Event:
    return Event(run=RUN, kind="joined", worker=worker, slots=slots)


def left(worker: str) -> Event:
    return Event(run=RUN, kind="left", worker=worker)


def test_who_joins_and_leaves_is_said_once(said: list[str]) -> None:
    # Given
    presence = Presence(lambda: 0.0)
    # When: it joins, joins again (another leader), leaves, leaves again, and a stranger leaves
    for event in (joined("a"), joined("a"), joined("b", None), left("a"), left("a"), left("c")):
        presence.hear(event)
    # Then
    assert said == ["worker a joined (4 slots)", "worker b joined (1 slot)", "worker a left"]
    assert (presence.workers, presence.slots) == (1, 1)


def test_who_was_heard_of_last_and_who_says_that_it_trains_whom() -> None:
    # Given three that came, one of which has said since that it trains somebody
    now = 1.0
    presence = Presence(lambda: now)
    for worker in ("a", "b", "c"):
        presence.hear(joined(worker))
    now = 5.0
    presence.hear(Event(run=RUN, kind="training", worker="a", client="7", slots=4))
    # Then it comes first, and is told for a turn that was open then, and no later one
    assert [name for name, _, _ in presence.newest(2)] == ["a", "c"]
    assert (presence.workers, presence.slots) == (3, 12)
    assert presence.trainers({"7": 4.0, "8": 0.0}) == {"7": "a"}
    assert presence.trainers({"7": 6.0}) == {}


def test_a_worker_that_the_broker_counts_no_longer_is_gone_and_trains_nobody() -> None:
    now = 0.0
    presence = Presence(lambda: now, sites={"lab"})
    presence.hear(joined("lab"))
    for worker in ("alive", "killed"):
        presence.hear(Event(run=RUN, kind="training", worker=worker, client=worker, slots=4))
    turns = {"alive": 0.0, "killed": 0.0}
    presence.watch(takers=0)  # a count from before they came
    assert presence.pooled_workers == 2
    now = 1.0
    presence.answered("alive")
    now = 20.0
    presence.watch(takers=1)
    assert (presence.workers, presence.pooled_workers) == (2, 1)
    assert presence.trainers(turns) == {"alive": "alive"}
    presence.watch(takers=0)
    assert [name for name, *_ in presence.newest(9)] == ["lab"]
    assert presence.trainers(turns) == {}


@pytest.mark.parametrize(
    ("takers", "can_hear", "wanted"),
    [(1, True, ["crashed", "killed"]), (9, True, ["crashed"]), (0, False, [])],
)
def test_only_a_worker_whose_silence_has_no_other_cause_is_lost(takers, can_hear, wanted) -> None:
    now, lost = 0, []
    presence = Presence(
        lambda: now,
        sites={"lab"},
        rests=lambda name, _: name == "rests",
        on_lost=lambda name, _: lost.append(name),
    )
    for name in ("lab", "rests", "leaves", "killed", "crashed", "alive"):
        presence.hear(joined(name))
    presence.hear(left("leaves"))
    presence.crashed("crashed")
    for now in range(30):  # noqa: B007 read by the clock
        presence.answered("alive")
        presence.watch(takers, can_hear=can_hear)
    assert lost == sorted(presence.lately_lost(9)) == wanted
    presence.hear(joined("crashed"))
    assert "crashed" not in presence.lately_lost(9)
    now = 86_400
    assert presence.lately_lost(9) == []


def test_turns_without_a_worker_are_reported_once(said: list[str]) -> None:
    # Given turns that no worker takes, for a minute and longer
    now = 0.0
    presence = Presence(lambda: now)
    for now in (0.0, SILENT_S - 1, SILENT_S, 2 * SILENT_S):  # noqa: B007 read by the clock
        presence.watch(0, turns=10)
    # Then the log says it once, and again only after a worker was there
    assert len(said) == 1
    assert said[0].startswith("no worker is connected, and 10 turns wait")
    presence.watch(1, turns=10)
    for now in (0.0, SILENT_S):  # noqa: B007
        presence.watch(0, turns=10)
    assert len(said) == 2


def test_a_flood_of_names_is_neither_printed_nor_remembered(said: list[str]) -> None:
    # Given
    now = 0.0
    presence = Presence(lambda: now)
    # When
    for number in range(2 * MAX_REMEMBERED):
        presence.hear(joined(f"w{number}"))
    now = EVERY_S
    presence.flush()
    # Then
    assert len(said) == LINES + 1
    more = f"Workers joined or left {MAX_REMEMBERED - LINES} more times"
    here = f"{MAX_REMEMBERED} workers, with {4 * MAX_REMEMBERED} slots in total"
    assert said[-1] == f"{more}. The log does not show these events. Now there are {here}."


def test_the_service_says_who_joined_this_run(tmp_path: Path, said: list[str]) -> None:
    # Given: an aggregator that leads, and a worker that heard of its run
    broker = EmbeddedBroker()
    port = broker.aggregator()
    port.lead(0.0)
    tables = Experiment.model_validate({"task": {"clients": 2}})
    service = AggregatorService(RunContext(tables, tmp_path, run_id="run"), port)
    service.begin()
    worker = broker.worker("w", 4)
    # When
    for run_id in ("run", "another"):
        event = Event(run=RUN.model_copy(update={"run_id": run_id}), kind="joined", worker=run_id)
        worker.emit(Envelope.of(event))
    while service.pump(0.0):
        pass
    # Then
    assert said[1:] == ["worker run joined (1 slot)"]
    assert service.presence is not None
    assert service.presence.workers == 1
    service.close()


def test_a_transfer_is_shown_until_the_next_message_or_for_a_while() -> None:
    now = [0.0]
    presence = Presence(lambda: now[0])
    progress = TransferProgress.of(TransferProgress("downloading", 40, 225_000).headers())
    for name in "ab":
        presence.hear(joined(name), "", progress)
    presence.saw("b")
    assert [*map(presence.transfer_of, "ab")] == ["downloading, 40 %, 1.8 Mbit/s", ""]
    now[0] = 60.0
    assert presence.transfer_of("a") == ""


def test_the_devices_that_workers_name_are_recorded_within_bounds(tmp_path: Path) -> None:
    broker = EmbeddedBroker()
    port = broker.aggregator()
    port.lead(0.0)
    tables = Experiment.model_validate({"task": {"clients": 2}})
    service = AggregatorService(RunContext(tables, tmp_path, run_id="run"), port)
    service.begin()
    worker = broker.worker("w", 4)

    def hear(name: str, device: str | None) -> None:
        worker.emit(Envelope.of(joined(name), {"trained_on": device} if device else None))
        while service.pump(0.0):
            pass

    for name, device in (("a", "GPU 1 (L4)"), ("b", "CPU"), ("c", "CPU"), ("old", None)):
        hear(name, device)
    write_record(tmp_path, tables)  # as a resumed run does
    assert training_devices(tmp_path) == ["CPU", "GPU 1 (L4)"]
    assert service.presence is not None
    assert service.presence.trained_on == {"a": "GPU 1 (L4)", "b": "CPU", "c": "CPU"}
    for number in range(40):
        hear("liar", f"{number}\x07" + "x" * 400)
    assert len(training_devices(tmp_path)) == 32
    assert all(len(name) <= 100 and name.isprintable() for name in training_devices(tmp_path))
    service.close()


@pytest.mark.parametrize(
    ("progress", "busy_s", "is_slow"),
    [
        (TransferProgress("uploading", 5, 9), 40, True),
        (TransferProgress("uploading", 5, 9), 15, False),
        (QUEUED, 40, False),
    ],
)
def test_the_key_is_named_if_transfers_take_most_of_the_time(progress, busy_s, is_slow, said):
    now = 0
    presence = Presence(lambda: now)
    for now in range(0, 300, 5):
        presence.hear(joined("far"), progress=progress if now % 50 < busy_s else None)
        advice = presence.slow_links.advice(now, ["far"])
        assert not presence.slow_links.advice(now, sites=())
    assert ("far spends 80 %" in advice) == is_slow
    assert sum('transfer.bits = "auto"' in line for line in said) == is_slow
