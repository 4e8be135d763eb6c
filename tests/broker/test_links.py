"""Slow and breaking links, through a relay that counts the bytes."""

import threading
import time
from contextlib import closing

import numpy as np
import pytest

from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.base.sizes import MIB
from fluffle.broker import Envelope, MessageTooLarge
from fluffle.broker.parts import NAME, OFFSET, PLACE, Parts, is_large, notice_of
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.rabbitmq.transfers.slow_downloads import POSITION
from fluffle.broker.topology import Topology
from fluffle.schemas import Assignment, Experiment, Plan, tensors_sha256
from fluffle.schemas.messages import model_order
from fluffle.schemas.tables.secure_aggregation import SecurePlan
from fluffle.schemas.weights.rounded_model import as_received
from fluffle.schemas.wire.worker_news import WorkerNews
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.gate import Gate
from fluffle.site.service.service import SiteService
from fluffle.worker.services.evaluator import EvaluatorService
from fluffle.worker.services.shutdown import Shutdown
from fluffle.worker.services.slot_context import SlotContext
from fluffle.worker.services.worker import WorkerService
from tests.broker.conftest import PATIENCE_S, STARTED
from tests.broker.far_worker import PLAN, RUN, SIZE, TABLES, TASK, answer, running, version
from tests.broker.far_worker import announce as announce
from tests.broker.far_worker import far as far
from tests.broker.far_worker import leader as leader
from tests.broker.sized_updates import update_of

pytestmark = pytest.mark.rabbitmq

SECURE = SecurePlan(helper_key="ab" * 32, min_clients=2, max_weight=1, max_value=1.0, scale=1.0)
MASKED = PLAN.model_copy(update={"secure": SECURE})


@pytest.mark.slow
@pytest.mark.parametrize("plan", [PLAN, MASKED], ids=["plain", "secure"])
def test_a_download_continues_after_resets(far, proxy, announce, plan):
    model = version(1, 8 * MIB, plan)
    proxy.reset_at(down=[model.size // 3, model.size * 4 // 5])
    announce(model)
    assert far.wait_model(None, PATIENCE_S).sha256() == model.sha256()
    assert proxy.resets == 2
    assert far.bytes_down < 1.01 * model.size


def test_an_upload_continues_after_a_reset(leader, far, proxy):
    update = update_of(32 * MIB)
    proxy.reset_at(up=[update.size * 4 // 5])
    far.submit(update)
    assert leader.receive(PATIENCE_S).envelope.sha256() == update.sha256()
    assert proxy.resets == 1
    assert proxy.up < 1.3 * update.size


def test_an_upload_that_may_be_forgotten_starts_again_at_once(
    leader, far, proxy, monkeypatch, said
):
    # Given an upload that stands still for too long near its beginning
    def may_send():
        limit_s = 600.0 if any("starts again" in line for line in said) else 0.0
        monkeypatch.setattr(
            "fluffle.broker.rabbitmq.transfers.update_sender.STOOD_STILL_S", limit_s
        )
        return True

    update = update_of(16 * MIB)
    far.submit_only_if(may_send)
    far.submit(update)
    # Then its first attempt was not finished in vain, and the second has shorter parts
    received = leader.receive(PATIENCE_S)
    assert received.envelope.sha256() == update.sha256()
    assert received.receipt.gathered.parts.length == MIB // 4
    assert proxy.up < 1.4 * update.size


@pytest.mark.slow
def test_a_site_fetches_one_model_for_each_training(leader, far, proxy, announce, tmp_path, until):
    may_go_on = threading.Semaphore(0)
    site = SiteService(
        Gate(far),
        "far",
        models_folder=tmp_path,
        on_turn=lambda _: may_go_on.acquire(timeout=PATIENCE_S),
    )
    with running(site):
        announce(version(1))
        updates = [answer(leader)]
        # When versions pass while the site is busy, and it connects again
        for number in (2, 3, 4):
            announce(version(number))
        proxy.reset()
        may_go_on.release(3)
        updates.append(answer(leader))
        # And when the same weights come as the last version
        announce(version(4, attempt=1, final=True))
        until((tmp_path / "run/report.json").exists)
    assert [update.base_version for update in updates] == [1, 4]
    assert tensors_sha256(version(4).content.tensors) in (tmp_path / "run/report.json").read_text()
    assert 2 * SIZE < sum(update.received_bytes for update in updates) < proxy.down < 2.1 * SIZE


def test_a_pools_worker_fetches_only_for_a_turn(leader, far, proxy, announce):
    with running(WorkerService(SlotContext(worker_id="w", port=far, shutdown=Shutdown(far)), 1)):
        for number in (1, 2, 3):
            announce(version(number))
        turn = Assignment(run=RUN, assignment_id="run:1:0", client="0", turn=1, version=3)
        leader.assign([Envelope.of(turn)], 600.0)
        update = answer(leader)
    assert update.base_version == 3
    assert SIZE < update.received_bytes < proxy.down < 1.1 * SIZE


#: A training says that it has begun, and ends when the test lets it.
GATED = TASK.replace(
    '        return {"w": weights["w"] + 1}',
    """        import pathlib, time
        folder = pathlib.Path(__file__).parent
        (folder / f"{client}.began").touch()
        time.sleep(0.1)
        while (folder / f"{client}.held").exists():
            time.sleep(0.01)
        return {"w": weights["w"] + 1}""",
)


@pytest.fixture
def slow_worker(leader, far, proxy, tmp_path):
    """A worker with one slot, whose transfers take a quarter of a second."""
    (tmp_path / "plain.py").write_text(GATED)
    proxy.limit(4 * SIZE)
    with running(WorkerService(SlotContext(worker_id="w", port=far, shutdown=Shutdown(far)), 1)):
        yield
        proxy.limit(1e9)
        for gate in tmp_path.glob("*.held"):
            gate.unlink()


def assign(leader, *turns, **fields):
    for n in turns:
        ids = {"assignment_id": f"run:{n}:{n % 2}", "client": str(n % 2), "turn": n}
        leader.assign([Envelope.of(Assignment(run=RUN, version=1, **ids, **fields))], 600.0)


def with_news(model, **news):
    return Envelope.of(model.content, WorkerNews(**news).headers())


@pytest.mark.slow
def test_a_worker_trains_its_next_turn_while_it_uploads(
    leader, proxy, announce, slow_worker, tmp_path, until, rabbit
):
    # Given a worker that knows how long an upload takes, and trains its second turn
    announce(version(1))
    assign(leader, 2)
    answer(leader)
    (tmp_path / "0.began").unlink()
    (tmp_path / "1.held").touch()
    assign(leader, 3, 4)
    until((tmp_path / "1.began").exists)
    # Then it holds no further turn
    until(lambda: rabbit.ready("assignments") == 1)
    # When this turn's upload would take minutes
    proxy.limit(SIZE / 100)
    sent = proxy.up
    (tmp_path / "1.held").unlink()
    # Then the next training begins
    until((tmp_path / "0.began").exists)
    assert proxy.up - sent < SIZE
    proxy.limit(1e9)
    second, third = answer(leader), answer(leader)
    assert (second.turn, third.turn) == (3, 4)
    assert min(second.upload_s, third.upload_s) > 0


@pytest.mark.nightly
@pytest.mark.parametrize(("own", "base"), [(None, 2), ({"extra/own": np.ones(1)}, 3)])
def test_a_worker_fetches_the_next_model_while_it_trains(
    leader, far, proxy, announce, slow_worker, tmp_path, until, own, base
):
    announce(with_news(version(1), prefetch=True))
    assign(leader, 2)
    answer(leader)
    (tmp_path / "1.held").touch()
    assign(leader, 3)
    until((tmp_path / "1.began").exists)
    # When a version is made during a training, then it is fetched
    announce(with_news(version(2), prefetch=True))
    until(lambda: model_order(far.wait_model(None, 0).headers).version == 2)
    # When another one is made, whose download would take long
    proxy.limit(SIZE / 5)
    announce(with_news(version(3), prefetch=True))
    assign(leader, 4, tensors=own)
    (tmp_path / "0.began").unlink()
    (tmp_path / "1.held").unlink()
    until((tmp_path / "0.began").exists)
    proxy.limit(1e9)
    # Then the next turn does not wait for it, unless it has arrays of its own
    assert [answer(leader).base_version for _ in range(2)] == [1, base]


@pytest.mark.slow
def test_a_worker_sends_nothing_for_a_turn_that_another_has_finished(
    leader, announce, slow_worker, tmp_path, until
):
    announce(version(1))
    (tmp_path / "1.held").touch()
    assign(leader, 1, 3, 4)
    until((tmp_path / "1.began").exists)
    announce(with_news(version(2), finished_turns=[1, 3]))
    (tmp_path / "1.held").unlink()
    assert answer(leader).turn == 4


def test_dropped_weights_are_downloaded_again(leader, far, proxy, announce):
    model = version(1)
    announce(model)
    assert far.wait_model(None, PATIENCE_S)
    far.drop_download()
    assert far.wait_model(None, PATIENCE_S).sha256() == model.sha256()
    assert proxy.down > 2 * SIZE


def test_an_evaluator_fetches_only_what_it_evaluates(leader, far, proxy, announce):
    with running(EvaluatorService(far, "evaluator")):
        announce(version(1))
        assert answer(leader).version == 1
        for number in (2, 3, 10):
            announce(version(number, updates=number))
        assert answer(leader).version == 10
    assert proxy.down < 2.1 * SIZE


@pytest.mark.slow
def test_with_8_bits_a_site_transfers_a_quarter_and_the_evaluator_gets_the_exact_model(
    leader, far, proxy, announce, ports, rabbit, tmp_path, until
):
    plan = Plan.of(Experiment.model_validate(TABLES | {"transfer": {"bits": 8}}), "delta")
    model, evaluator = version(1, plan=plan), ports.worker(rabbit.broker, "evaluator")
    evaluator.want_exact_models()
    with running(SiteService(Gate(far), "far", models_folder=tmp_path)):
        announce(model)
        update = answer(leader)
        assert max(proxy.down, proxy.up) < 0.3 * SIZE
        assert evaluator.wait_model(None, PATIENCE_S).sha256() == model.sha256()
        # The site has the weights that a simulated client would have
        bases = [as_received(one.model()).tensors for one in (far.wait_model(None, 0), model)]
        assert tensors_sha256(bases[0]) == tensors_sha256(bases[1])
        announce(version(1, plan=plan, attempt=1, final=True))
        until((tmp_path / "run/report.json").exists)
    # The delta has no trace of the model's rounding, and the site keeps the exact model
    assert update.tensors["range/trainable/w"] == pytest.approx([1, 1], abs=1e-6)
    kept = np.load(tmp_path / "run/model.npz")["w"]
    assert np.array_equal(kept, model.content.tensors["trainable/w"])


@pytest.fixture
def short_stream(monkeypatch):
    """The stream keeps six models of 8 MiB."""
    short = property(lambda names: names._stream("model-parts", names.assign, 48 * MIB, 2 * MIB))
    monkeypatch.setattr(Topology, "model_parts", short)
    monkeypatch.setattr("fluffle.broker.rabbitmq.transfers.model_receiver._POSITION_S", 0.0)


def test_the_leader_forgets_a_download_that_has_ended(leader):
    downloads = leader._models.slow_downloads
    leader.publish_model(version(1))
    (parts,) = (model.parts for model in downloads._models.values())
    for number, (received, wanted) in enumerate([(1, [parts.name]), (parts.size, [])], 2):
        downloads.hear(Envelope(b"", POSITION, "far", {NAME: parts.name, PLACE: received}))
        leader.publish_model(version(number))
        assert [*downloads._wanted] == wanted


@pytest.mark.slow
def test_a_download_ends_although_its_stream_has_moved_on(
    short_stream, leader, far, proxy, announce, until
):
    # Given a download of which the leader has heard, and then an outage
    model = version(1, 8 * MIB)
    announce(model)
    proxy.hold_at(down=model.size // 2)
    assert far.wait_model(None, 0.0) is None
    until(lambda: leader.receive(0.0) or leader._models.slow_downloads._wanted)
    until(lambda: str(far.progress()).startswith("downloading, 43 %"))
    proxy.refuse(True)
    proxy.reset()
    # When twice as many versions pass as the stream keeps
    for number in range(2, 14):
        leader.receive(0.0)
        leader.publish_model(version(number, 8 * MIB))
    proxy.hold_at(down=np.inf)
    proxy.refuse(False)
    # Then the worker gets the rest of its model
    assert far.wait_model(None, 2 * PATIENCE_S).sha256() == model.sha256()
    assert far.bytes_down < 1.2 * model.size


def test_a_download_across_segments_repeats_no_part_after_a_reset(
    short_stream, far, proxy, announce
):
    model = version(1, 24 * MIB)
    proxy.reset_at(down=[model.size * 9 // 10])
    announce(model)
    assert far.wait_model(None, PATIENCE_S).sha256() == model.sha256()
    assert proxy.resets == 1
    assert far.bytes_down < 1.01 * model.size


def test_after_a_long_run_the_broker_keeps_only_the_last_version(
    leader, far, announce, ports, rabbit, monkeypatch, said
):
    # Given a long stream, and a download that is under way
    monkeypatch.setattr("fluffle.broker.rabbitmq.transfers.model_sender._MANY_PARTS", 2)
    announce(version(1, 8 * MIB))
    last = version(2, final=True)
    with far._changed:  # which pauses the download
        assert far.wait_model(None, 0.0) is None
        assert far._changed.wait_for(lambda: far.bytes_down > MIB, PATIENCE_S)
        # When the last version is published
        leader.send_ahead(last)
        leader.publish_model(last)
    # Then it begins the stream, and reaches this worker and a later one
    for worker in (far, ports.worker(rabbit.broker, "late")):
        assert worker.wait_model((STARTED, 1, 1, 0), PATIENCE_S).sha256() == last.sha256()
    assert far.newest_model().headers[OFFSET] == 0
    assert not [line for line in said if "ended a subscription" in line]
    # And it stays when the best version follows
    announce(version(2, attempt=1, final=True))
    assert far.newest_model().headers[OFFSET] > 0


@pytest.mark.slow
def test_with_default_keys_a_model_whose_parts_are_lost_is_published_again(
    leader, far, rabbit, tmp_path, monkeypatch, until
):
    # Given a run on a fast clock, whose stream is deleted before the site has its weights
    monkeypatch.setattr("fluffle.broker.transfer_meter._STALLED_S", 0.2)
    for pause in ("LONG_S", "OFTEN_S"):
        monkeypatch.setattr(f"fluffle.site.service.progress_reports.{pause}", 0.02)
    experiment = Experiment.model_validate(TABLES | {"task": {**TABLES["task"], "clients": 0}})
    initial = version(0).content.tensors
    run = RunContext(
        experiment, tmp_path / "run", initial=initial, now=lambda: 50 * time.monotonic()
    )
    with closing(AggregatorService(run, leader)) as service:
        service.begin()
        with closing(rabbit.connect()) as connection:
            connection.channel().queue_delete(rabbit.topology.model_parts.name)

        def has_version():
            while service.coordinator.version == 0 and service.pump(0.0):
                pass
            return service.coordinator.version > 0

        # Then the site's reports do not hold up the deadline
        with running(SiteService(Gate(far), "far")):
            until(lambda: far._models._fetch)
            until(has_version)


@pytest.mark.nightly
@pytest.mark.timeout(3600)
def test_700_mb_at_30_mbit_pass_an_outage_of_six_minutes_each_way(
    leader, far, proxy, announce, tmp_path
):
    size = 700_000_000
    (tmp_path / "plain.py").write_text(TASK.replace(str(SIZE // 4), str(size // 4)))
    answers = []

    def lead_until(has_happened):
        while not has_happened():
            if (delivery := leader.receive(0.5)) and not delivery.is_event:
                answers.append(delivery.envelope.message())

    def outage(versions):
        ends_at = time.monotonic() + 360
        proxy.refuse(True)
        proxy.swallow()
        for number in versions:
            leader.publish_model(version(number, size))
        lead_until(lambda: time.monotonic() > ends_at)
        proxy.refuse(False)

    proxy.limit(30e6 / 8)
    site = SiteService(Gate(far), "far", on_turn=lambda _: site.stop())
    with running(site):
        announce(version(1, size))
        lead_until(lambda: proxy.down > size / 2)
        outage(versions=range(2, 10))  # more than the stream keeps
        lead_until(lambda: answers or proxy.up > size / 2)
        assert not answers
        outage(versions=())
        lead_until(lambda: answers)
    assert answers[0].base_version == 1
    assert np.allclose(answers[0].tensors["trainable/w"], 1)
    assert max(proxy.down, proxy.up) < 1.05 * size


@pytest.mark.slow
def test_a_secure_run_is_refused_if_the_helpers_answer_would_not_fit(fragile, federation, ports):
    leader = ports.leader(RabbitMQBroker(fragile.url, federation))
    with pytest.raises(MessageTooLarge, match="increase max_message_size"):
        leader.publish_model(version(1, plan=MASKED))


def test_parts_and_a_notice_that_are_sent_again_give_no_second_update(leader, far, rabbit, until):
    update = update_of(SIZE)
    parts = Parts.anew(update.size)
    notice = notice_of(update, parts.headers())
    publisher, names = far._publisher, rabbit.topology
    publisher.stream(names.parts.route, parts.cut(update))
    publisher.publish(names.updates.route, [notice])
    received = leader.receive(PATIENCE_S)
    # When the parts come again before the ack, and the notice after it
    count = len(received.receipt.parts)
    publisher.stream(names.parts.route, parts.cut(update))
    until(lambda: leader.receive(0.0) is None and len(received.receipt.parts) == 2 * count)
    assert received.envelope.sha256() == update.sha256()
    leader.ack([received])
    publisher.publish(names.updates.route, [notice])
    # Then the next message is another update
    far.submit(following := update_of(16))
    assert leader.receive(PATIENCE_S).envelope.sha256() == following.sha256()


@pytest.mark.slow
def test_a_model_that_the_server_refuses_whole_travels_in_parts(
    fragile, federation, ports, monkeypatch
):
    monkeypatch.setattr("fluffle.broker.parts.LARGE_FOR_SITES_BYTES", 2**24)
    model = version(1)
    assert not is_large(model)
    broker = RabbitMQBroker(fragile.url, federation)
    ports.leader(broker).publish_model(model)
    assert ports.worker(broker).wait_model(None, PATIENCE_S).sha256() == model.sha256()


def test_a_model_that_is_downloaded_twice_is_audited_once(far, announce, tmp_path):
    announce(version(1))
    with closing(AuditLog(tmp_path / "audit.jsonl")) as audit:
        gate = Gate(far, audit=audit)
        first = gate.wait_model(None, PATIENCE_S)
        far.drop_download()
        assert gate.wait_model(None, PATIENCE_S).sha256() == first.sha256()
        assert [entry["what"] for entry in audit.entries()].count("received") == 1
