"""The aggregator's service on the embedded broker, with clients that are scripted here.

The clients speak the real protocol through a worker's port; they just do not train.
"""

import dataclasses
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

from fluffle.aggregator import message_intake
from fluffle.aggregator.coordinator.rejection_groups import OF_THEIR_TIME
from fluffle.aggregator.ledger.weights_store import StaleLeader
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.aggregator.verify import verify
from fluffle.broker import Closed, Envelope
from fluffle.broker.admin.consumer_timeout import DEFAULT_S
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import (
    Assignment,
    ClientFailed,
    ClientUpdate,
    Evaluation,
    Experiment,
    GlobalModel,
    Plan,
    RunStamp,
    UserError,
    decode,
)
from tests.aggregator.answering_worker import WEIGHTS, Clients, check, clients, envelope, experiment
from tests.aggregator.scripted import Federation

PLAN = Plan.of(Experiment(), "delta")


def service(broker: EmbeddedBroker, folder: Path, tables: Experiment) -> AggregatorService:
    return AggregatorService(RunContext(tables, folder, run_id="run"), broker.aggregator())


def begun(
    broker: EmbeddedBroker, folder: Path, tables: Experiment, now: Callable[[], float]
) -> tuple[AggregatorService, Any]:
    """A leader that has begun a run from known weights, and its port."""
    port = broker.aggregator()
    assert port.lead(1.0)
    initial = {"trainable/0": np.zeros(3, np.float32)}
    leader = AggregatorService(
        RunContext(tables, folder, run_id="run", initial=initial, now=now), port
    )
    leader.begin()
    return leader, port


def test_a_run_from_nothing_to_its_last_version(tmp_path: Path) -> None:
    broker = EmbeddedBroker()
    with clients(broker):
        assert service(broker, tmp_path, experiment()).run() == "finished"
    summary = check(tmp_path)
    assert (summary["versions"], summary["updates_counted"]) == (10, 30)
    assert summary["train_fraction"] == 0.5
    assert summary["bytes_up"] > 30 * 4000
    assert broker.depths()["unacked"] == 0
    newest = broker.worker("late", 0).newest_model()
    assert newest is not None
    model = decode(newest.body)
    assert isinstance(model, GlobalModel)
    assert model.final
    assert (model.version, model.updates) == (10, 30)


def test_bad_messages_are_rejected_with_a_reason_and_the_run_goes_on(tmp_path: Path) -> None:
    # Given clients that send, beside each update, one of everything that is wrong
    broker = EmbeddedBroker()

    def naughty(update: ClientUpdate) -> list[Any]:
        if update.sends == "initial" or update.turn % 5:
            return [update]
        nan = {"trainable/0": np.full(1000, np.nan, np.float32)}
        short = {"trainable/0": np.ones(999, np.float32)}
        other = RunStamp(run_id="other", run_started=1, epoch=1)
        bad = [
            Envelope(b"\x00garbage" * update.turn, "client-update"),
            envelope(GlobalModel(run=update.run, version=update.turn, plan=PLAN, tensors=WEIGHTS)),
            envelope(update.model_copy(update={"tensors": nan})),
            envelope(update.model_copy(update={"tensors": short})),
            envelope(update.model_copy(update={"run": other})),
        ]
        return [*bad, update, envelope(update)]

    with clients(broker, naughty) as team:
        assert service(broker, tmp_path, experiment()).run() == "finished"
    # Then the good ones are counted once, the bad ones by their reasons, with a copy of each that
    # was not only slow
    summary = check(tmp_path)
    assert summary["versions"] == 10
    reasons = summary["updates_rejected"]
    for reason in ("undecodable", "wrong_type", "not_finite", "wrong_shape", "unknown_run"):
        assert reasons[reason] >= 1, reasons
    assert summary["duplicates"] >= 1
    copies = [e.headers["reason"] for e in broker.rejected()]
    assert len(copies) == sum(n for why, n in reasons.items() if why not in OF_THEIR_TIME)
    assert len(set(team.sent)) == len(team.sent)


def test_an_aggregator_that_dies_is_followed_by_one_that_resumes(tmp_path: Path) -> None:
    # Given a run whose aggregator loses its port every few versions
    broker = EmbeddedBroker()
    tables = experiment(experiment={"versions": 30}, aggregation={"quorum": 4})
    deaths = 0
    with clients(broker) as team:
        while True:
            port = broker.aggregator()
            one = AggregatorService(RunContext(tables, tmp_path, run_id="run"), port)
            at = len(team.sent) + 15
            killer = threading.Thread(target=_close_when, args=(port, team, at), daemon=True)
            killer.start()
            try:
                assert one.run() == "finished"
                break
            except Closed:
                deaths += 1
    # Then nothing is lost and nothing counted twice
    summary = check(tmp_path)
    assert deaths >= 3
    assert (summary["versions"], summary["updates_counted"]) == (30, 120)


def _close_when(port: Any, team: Clients, sent: int) -> None:
    done = threading.Event()
    while len(team.sent) < sent and not done.wait(0.001):
        pass
    port.close()


def test_stopping_saves_the_open_buffer_and_the_next_start_goes_on_with_it(tmp_path: Path) -> None:
    # Given a buffer that is far from its quorum
    broker = EmbeddedBroker()
    tables = experiment(
        experiment={"versions": 1},
        task={"clients": 20},
        aggregation={"quorum": 20, "deadline_s": 1000},
    )

    def only_ten(update: ClientUpdate) -> ClientUpdate | None:
        return update if update.sends == "initial" or update.turn <= 10 else None

    first = service(broker, tmp_path, tables)
    with clients(broker, only_ten) as team:
        thread = threading.Thread(target=first.run)
        thread.start()
        while len(team.sent) < 11 or broker.depths()["updates"]:
            threading.Event().wait(0.01)
        first.stop()
        thread.join()
    ledger = Ledger(tmp_path)
    assert ledger.count("updates WHERE disposition = 'buffered'") >= 8
    assert ledger.meta["status"] == "running"
    # When it is started again on a broker that knows nothing any more
    broker = EmbeddedBroker()
    with clients(broker):
        assert service(broker, tmp_path, tables).run() == "finished"
    assert check(tmp_path)["updates_counted"] == 20


def test_large_updates_are_held_until_their_version_and_recorded_once(tmp_path: Path) -> None:
    # Given a model of which few updates fit into memory, and a buffer that lacks one of many
    broker = EmbeddedBroker()
    large = {"trainable/0": np.zeros(1_500_000, np.float32)}
    tables = experiment(
        experiment={"versions": 1},
        task={"clients": 20},
        aggregation={"quorum": 20, "deadline_s": 1000},
    )

    def all_but_one(update: ClientUpdate) -> ClientUpdate | None:
        return update.model_copy(update={"tensors": large}) if update.turn < 20 else None

    one = service(broker, tmp_path, tables)
    with clients(broker, all_but_one):
        thread = threading.Thread(target=one.run)
        thread.start()
        deadline = time.monotonic() + 60
        while broker.depths()["unacked"] < 19 and time.monotonic() < deadline:
            threading.Event().wait(0.01)
        # Then all are in hand, and none has cost a record of the buffer
        assert broker.depths()["unacked"] >= 19
        ledger = Ledger(tmp_path)
        assert ledger.count("updates WHERE disposition = 'buffered'") == 0
        one.stop()
        thread.join()
    # And a stop records them as ever
    assert Ledger(tmp_path).count("updates WHERE disposition = 'buffered'") == 19


def test_large_updates_are_recorded_before_the_broker_takes_them_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given updates of which few fit into memory, which may be held for five minutes and longer
    monkeypatch.setattr(message_intake, "MAX_PREFETCH_BYTES", 1)
    rules = {"quorum": 5, "deadline_s": 1e6, "hold_s": 300.0}
    federation = Federation(tmp_path, aggregation=rules)
    federation.answer(2)
    federation.answer()
    # When one has been held for almost as long as the broker lets it be unacked
    federation.wait(DEFAULT_S - 1)
    # Then it is recorded
    assert Ledger(tmp_path).count("updates WHERE disposition = 'buffered'") == 1


def test_a_finished_run_started_again_just_says_so(tmp_path: Path) -> None:
    broker = EmbeddedBroker()
    with clients(broker):
        first = service(broker, tmp_path, experiment())
        assert first.run() == "finished"
    before = check(tmp_path)
    assert service(EmbeddedBroker(), tmp_path, experiment()).run() == "finished"
    assert check(tmp_path) == before


def test_a_finished_run_that_may_go_on_does(tmp_path: Path) -> None:
    for versions in (3, 7):
        broker = EmbeddedBroker()
        with clients(broker):
            tables = experiment(experiment={"versions": versions})
            assert service(broker, tmp_path, tables).run() == "finished"
    assert check(tmp_path)["versions"] == 7


def test_two_runs_on_one_broker_do_not_mix(tmp_path: Path) -> None:
    broker = EmbeddedBroker()
    for name in ("a", "b"):
        with clients(broker):
            port = broker.aggregator()
            one = AggregatorService(RunContext(experiment(), tmp_path / name, run_id=name), port)
            assert one.run() == "finished"
            port.close()
    assert check(tmp_path / "b")["updates_counted"] == 30


def test_the_folder_of_another_experiment_is_refused(tmp_path: Path) -> None:
    broker = EmbeddedBroker()
    with clients(broker):
        service(broker, tmp_path, experiment()).run()
    other = experiment(task={"clients": 7})
    with pytest.raises(UserError, match=r"task\.clients"):
        service(EmbeddedBroker(), tmp_path, other).run()


def test_a_leader_that_was_replaced_says_so_and_commits_nothing(tmp_path: Path) -> None:
    # Given a leader whose ledger has entered another epoch
    broker = EmbeddedBroker()
    tables = experiment(experiment={"versions": 1000})
    caught: list[BaseException] = []

    def lead() -> None:
        try:
            service(broker, tmp_path, tables).run()
        except UserError as error:
            caught.append(error)

    thread = threading.Thread(target=lead)
    with clients(broker) as team:
        thread.start()
        while len(team.sent) < 5:
            threading.Event().wait(0.01)
        usurper = Ledger(tmp_path)
        usurper.lead()
        thread.join()
    assert "Another aggregator now" in str(caught[0])
    assert verify(usurper) == []


def test_a_leader_that_was_replaced_does_not_publish_its_old_model_again(tmp_path: Path) -> None:
    # Given a leader that publishes its model again, since nobody answers
    broker, now = EmbeddedBroker(), 0.0
    tables = experiment(aggregation={"deadline_s": 5.0})
    leader, port = begun(broker, tmp_path, tables, lambda: now)
    now = 5.0
    assert leader.pump(0.0)
    published = port.latest_model()
    assert published is not None
    assert published.headers["attempt"] == 1
    # When another has begun an epoch, and it is time to publish again
    Ledger(tmp_path).lead()
    now = 10.0
    # Then it notices before anybody hears of its model
    with pytest.raises(StaleLeader):
        leader.pump(0.0)
    assert port.latest_model() == published


def test_a_message_that_keeps_coming_back_is_taken_alone(tmp_path: Path) -> None:
    # Given updates that have come back three times already, as after three crashes
    broker = EmbeddedBroker()
    tables = experiment(aggregation={"quorum": 3}, experiment={"versions": 4})
    team = Clients(broker)
    port = broker.aggregator()
    first = AggregatorService(RunContext(tables, tmp_path, run_id="run"), port)
    thread = threading.Thread(target=_ignore_closed, args=(first.run,))
    thread.start()
    while len(team.sent) < 4:
        threading.Event().wait(0.01)
    port.close()
    thread.join()
    for _ in range(3):
        again = broker.aggregator()
        assert again.lead(1.0)
        again.consume(64)
        while again.receive(0.2):
            pass
        again.close()
    # When the run goes on
    assert service(broker, tmp_path, tables).run() == "finished"
    team.close()
    # Then nothing was lost over it
    assert check(tmp_path)["versions"] == 4


def _ignore_closed(run: Callable[[], object]) -> None:
    with suppress(Closed):
        run()


def test_evaluations_are_recorded_and_end_the_run_at_its_target(tmp_path: Path) -> None:
    broker = EmbeddedBroker()
    tables = experiment(
        experiment={"versions": 1000, "target_accuracy": 0.5}, evaluation={"every_updates": 1}
    )

    def measured(run: RunStamp, version: int) -> Evaluation:
        metrics = {"accuracy": min(1.0, version / 10)}
        return Evaluation(run=run, version=version, worker="e", metrics=metrics, examples=10)

    def with_evaluation(update: ClientUpdate) -> list[Any]:
        initial = update.sends == "initial"
        return [update] if initial else [update, measured(update.run, update.base_version)]

    with clients(broker, with_evaluation):
        one = service(broker, tmp_path, tables)
        thread = threading.Thread(target=one.run)
        thread.start()
        while one.coordinator is None or one.coordinator.phase not in ("finishing", "done"):
            threading.Event().wait(0.01)
        last = one.coordinator.version
        broker.worker("e", 0).submit(envelope(measured(one.coordinator.run, last)))
        thread.join()
    summary = check(tmp_path)
    assert summary["status"] == "finished"
    assert summary["accuracy"] == min(1.0, last / 10)
    assert summary["evaluated_version"] == summary["versions"] == last


def test_what_says_it_is_another_kind_or_is_too_long_is_rejected(tmp_path: Path) -> None:
    # Given clients that also send their updates under the name of an event, and one far too long
    broker = EmbeddedBroker()

    def odd(update: ClientUpdate) -> list[Any]:
        if update.turn != 3:
            return [update]
        good = envelope(update)
        long = Envelope(bytes(8 * 1024**2), "client-update")
        return [dataclasses.replace(good, type="event"), long, update]

    with clients(broker, odd):
        assert service(broker, tmp_path, experiment()).run() == "finished"
    # Then these are rejected, and nothing stays in anybody's hands
    summary = check(tmp_path)
    assert summary["updates_rejected"].items() >= {"wrong_type": 1, "too_large": 1}.items()
    assert broker.depths()["unacked"] == 0


def test_a_message_that_does_not_fit_into_memory_is_rejected_before_the_first_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    # Given a machine with 32 MiB, and a message of 9 MiB in the queue before the run begins
    machine = psutil.virtual_memory()._replace(total=32 * 1024**2)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: machine)
    broker = EmbeddedBroker()
    broker.worker("w", 0).submit(Envelope(bytes(9 * 1024**2), "client-update"))
    with clients(broker):
        assert service(broker, tmp_path, experiment()).run() == "finished"
    # Then its length is what it is rejected for, and the log names the limit
    assert check(tmp_path)["updates_rejected"] == {"too_large": 1}
    assert "until the first model has arrived, a message may have at most 8.39 MB" in caplog.text


def test_parts_that_never_came_are_missed_only_where_the_ledger_lacks_their_update(
    tmp_path: Path,
) -> None:
    # Given an update whose parts are lost, and later one whose parts were acked when it counted
    broker = EmbeddedBroker()
    kept: list[Envelope] = []

    def without_parts(update: ClientUpdate) -> list[Any]:
        good = envelope(update)
        if update.turn == 3:
            kept.append(dataclasses.replace(good, incomplete=True))
            return [dataclasses.replace(kept[0], message_id="lost"), good]
        return [good, *kept] if update.turn == 15 else [good]

    with clients(broker, without_parts):
        assert service(broker, tmp_path, experiment()).run() == "finished"
    # Then the first is rejected, and the second is a duplicate
    summary = check(tmp_path)
    assert summary["updates_rejected"].get("incomplete") == 1
    assert summary["duplicates"] == 1
    assert broker.depths()["unacked"] == 0


def test_a_held_update_sent_again_and_again_does_not_fill_our_hands(tmp_path: Path) -> None:
    # Given a client that sends its update a hundred times into a buffer that waits for others
    broker = EmbeddedBroker()

    def insistent(update: ClientUpdate) -> list[Any]:
        return [update] * (100 if update.turn == 1 else 1)

    tables = experiment(
        experiment={"versions": 2}, aggregation={"quorum": 3, "deadline_s": 60.0, "hold_s": 60.0}
    )
    started = time.monotonic()
    with clients(broker, insistent):
        assert service(broker, tmp_path, tables).run() == "finished"
    # Then the others are received at once: no timer had to make room
    assert time.monotonic() - started < 50
    assert check(tmp_path)["duplicates"] == 99


def test_a_failure_in_another_clients_name_closes_no_turn(tmp_path: Path) -> None:
    # Given clients that say of others that they have failed
    broker = EmbeddedBroker()

    def slander(update: ClientUpdate) -> list[Any]:
        said = {"run": update.run, "update_id": update.update_id, "turn": update.turn + 1}
        other = {"client": "0", "base_version": 0, "worker": "scripted", "reason": "slander"}
        return [ClientFailed(**said, **other), update] if update.turn else [update]

    with clients(broker, slander):
        assert service(broker, tmp_path, experiment()).run() == "finished"
    # Then none of it counts
    summary = check(tmp_path)
    assert summary["failures"] == 0
    assert summary["updates_rejected"]["forged"] >= 30


@pytest.mark.parametrize("deadline_s", [0.6, 1.5])
def test_a_standby_does_not_go_on_with_a_run_that_was_aborted(
    tmp_path: Path, deadline_s: float
) -> None:
    # Given a run that is to be aborted at its deadline, and an aggregator that stands by, if only
    # for so short a time that it never says so
    broker = EmbeddedBroker()
    tables = experiment(
        aggregation={
            "on_deadline": "abort", "deadline_s": deadline_s, "quorum": 6, "min_updates": 6,
        }
    )  # fmt: skip

    def initial_only(update: ClientUpdate) -> ClientUpdate | None:
        return update if update.sends == "initial" else None

    ends: list[str] = []

    def lead() -> None:
        port = broker.aggregator()
        try:
            ends.append(AggregatorService(RunContext(tables, tmp_path, run_id="run"), port).run())
        finally:
            port.close()

    threads = [threading.Thread(target=lead) for _ in range(2)]
    with clients(broker, initial_only):
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    # Then it says the same, and has begun nothing
    assert ends == ["aborted", "aborted"]
    ledger = Ledger(tmp_path)
    assert (ledger.meta["status"], ledger.meta["epoch"]) == ("aborted", "1")
    # And a person who starts it again has it go on
    with clients(broker):
        assert service(broker, tmp_path, tables).run() == "finished"


@pytest.mark.parametrize("finishes", [True, False])
def test_who_waited_begins_another_run_only_when_the_one_that_was_led_is_finished(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, finishes: bool
) -> None:
    caplog.set_level("INFO", "fluffle")
    # Given a run that is led, and an aggregator of another folder that waits
    broker = EmbeddedBroker()
    port = broker.aggregator()
    assert port.lead(0.0)
    led = AggregatorService(RunContext(experiment(), tmp_path / "led", run_id="led"), port)
    led.begin()
    assert led.coordinator is not None
    ends: list[str] = []

    def wait() -> None:
        other = broker.aggregator()
        try:
            waiting = AggregatorService(
                RunContext(experiment(), tmp_path / "other", run_id="other"), other
            )
            ends.append(waiting.run())
        except UserError as error:
            ends.append(str(error))
        finally:
            other.close()

    thread = threading.Thread(target=wait)
    with clients(broker):
        thread.start()
        while "Another aggregator leads" not in caplog.text:
            time.sleep(0.01)
        # When the leader has come to the end, or is gone before
        while led.outcome is None and (finishes or led.coordinator.version < 2):
            led.pump(0.1)
        led.close()
        port.close()
        thread.join()
        # Then the other one begins its run, or says what can be done
        if finishes:
            assert ends == ["finished"]
            return
        assert "is not the folder of that run" in ends[0]
        # And begins when it is started again, as nobody leads
        assert service(broker, tmp_path / "other", experiment()).run() == "finished"


def test_the_same_update_in_another_message_is_acked_only_once_it_is_recorded(
    tmp_path: Path,
) -> None:
    # Given one update of an open buffer that comes in two messages
    def twice(update: ClientUpdate) -> list[ClientUpdate] | None:
        if update.sends == "initial":
            return [update]
        return [update, update] if update.turn == 1 else None

    broker = EmbeddedBroker()
    port = broker.aggregator()
    assert port.lead(0.0)
    one = AggregatorService(RunContext(experiment(), tmp_path, run_id="run"), port)
    one.begin()
    with clients(broker, twice) as team:
        while len(team.sent) < 2 or broker.depths()["updates"]:
            one.pump(0.05)
    # Then both are acked, and the update is recorded: the first message may be gone by now
    assert broker.depths()["unacked"] == 0
    one.close()
    ledger = Ledger(tmp_path)
    assert ledger.count("updates WHERE disposition = 'buffered'") == 1
    assert ledger.meta["duplicates"] == "1"


def test_what_was_rejected_as_late_is_not_counted_once_the_run_goes_on_after_all(
    tmp_path: Path,
) -> None:
    # Given a run that is about to end as aborted, and waits for the evaluation of its last version
    broker, now = EmbeddedBroker(), 0.0
    tables = experiment(
        aggregation={"on_deadline": "abort", "deadline_s": 5.0, "quorum": 3, "min_updates": 3},
        participation={"concurrency": 3},
        evaluation={"every_updates": 1},
    )

    def led() -> tuple[AggregatorService, Any]:
        return begun(broker, tmp_path, tables, lambda: now)

    leader, port = led()
    worker = broker.worker("w", 10)
    turn = worker.receive_assignment(0.0)
    assert turn is not None
    assignment = turn.envelope.message()
    assert isinstance(assignment, Assignment)
    now = 5.0
    leader.pump(0.0)
    # When an update comes too late, and the aggregator is killed before the run has ended
    late = ClientUpdate(
        run=assignment.run, update_id=assignment.assignment_id, client=assignment.client,
        turn=assignment.turn, base_version=0, worker="w", sends="delta", examples=1,
        tensors={"trainable/0": np.ones(3, np.float32)},
    )  # fmt: skip
    worker.submit(envelope(late))
    assert leader.pump(0.0)
    leader.close()
    port.close()
    # And the next one goes on with the run, when the same message comes in another copy
    leader, port = led()
    worker.submit(envelope(late))
    assert leader.pump(0.0)
    leader.pause()
    leader.close()
    # Then it is as late as it was
    ledger = Ledger(tmp_path)
    assert ledger.query("SELECT reason, times FROM rejections") == [("unused", 2)]
    assert broker.rejected() == []  # ordinary lateness does not push out what is worth a look
    assert not broker.depths()["updates"]
    assert ledger.count("updates WHERE update_id = ?", late.update_id) == 0
    assert verify(ledger) == []


def test_what_was_rejected_and_comes_back_is_not_counted_by_bounds_that_have_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given an update that claims too much, and an aggregator that is killed before its ack
    federation = Federation(tmp_path, admission={"max_examples": 5})
    federation.answer()

    def killed(*_: object) -> None:
        raise Closed

    monkeypatch.setattr(federation.port, "reject", killed)
    with pytest.raises(Closed):
        federation.answer()
    federation.die()
    # When the next one allows more, and the same message comes back
    admission = federation.experiment.admission.model_copy(update={"max_examples": 1000})
    federation.experiment = federation.experiment.model_copy(update={"admission": admission})
    federation.start()
    federation.settle()
    federation.service.pause()
    # Then it is as rejected as it was
    ledger = Ledger(tmp_path)
    assert ledger.query("SELECT reason, times FROM rejections") == [("too_many_examples", 1)]
    assert ledger.count("updates WHERE turn > 0") == 0


def test_a_message_that_came_back_often_does_not_keep_others_from_coming(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given an update in an open buffer
    federation = Federation(tmp_path)
    federation.answer()
    federation.answer()
    # When something of no use has come back three times
    receive = federation.port.receive

    def came_back(timeout_s: float) -> Any:
        delivery = receive(timeout_s)
        if delivery is not None and delivery.envelope.message_id == "often":
            return dataclasses.replace(delivery, delivery_count=3)
        return delivery

    monkeypatch.setattr(federation.port, "receive", came_back)
    federation.worker.submit(Envelope(b"nothing", "client-update", "often"))
    federation.settle()
    # Then the next update is taken in at once, and no timer has to make room
    federation.answer()
    coordinator = federation.service.coordinator
    assert coordinator is not None
    assert coordinator.buffer.size == 2
