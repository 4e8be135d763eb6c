"""The broker shows an aggregator which users are sites, so that none can act as an evaluator."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pika
import pytest
from typer.testing import CliRunner

from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.service import AggregatorService
from fluffle.broker import Envelope
from fluffle.broker.rabbitmq.amqp.message_properties import properties
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.commands.app import app
from fluffle.schemas import ClientUpdate, Experiment
from tests.aggregator.scripted import MODEL
from tests.broker.conftest import PATIENCE_S
from tests.broker.users import api, printed, url_of  # noqa: F401

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]


@pytest.fixture
def broker_of(server, tmp_path):
    return lambda user, name="fluffle": RabbitMQBroker(url_of(server, tmp_path, user), name)


@pytest.fixture
def tables():
    return {"task": {"clients": 0}, "participation": {"residents": ["north"]}}


@pytest.fixture
def makes_version_0(server, broker_of, ports, tmp_path, said, until, tables):
    """Starts a run. Returns whether a user's weights count."""
    server.sh(printed("users", str(tmp_path), "--no-pool")).check_returncode()
    experiment = Experiment(**tables)
    port = ports.leader(broker_of("aggregator"))
    service = AggregatorService(RunContext(experiment, tmp_path / "run", run_id="run"), port)

    def send(user, is_named=True):
        turn = {"update_id": "run:0:0", "client": "0", "turn": 0, "base_version": 0, "worker": "e"}
        run = service.coordinator.run
        first = ClientUpdate(run=run, sends="initial", examples=0, tensors=MODEL, **turn)
        name = "evaluator-1" if user == "evaluator" else user
        envelope = Envelope.of(first)
        if is_named:
            ports.worker(broker_of(user), name, 0).submit(envelope)
        else:
            with pika.BlockingConnection(pika.URLParameters(url_of(server, tmp_path, user))) as own:
                sent_as = properties(envelope, user=None)
                own.channel().basic_publish("fluffle.submit", "updates", envelope.body, sent_as)

        reason = f"of {user} (forged" if is_named else "(no_identity"

        def is_judged():
            service.pump(0.1)
            is_rejected = any(reason in line for line in said)
            return is_rejected or service.coordinator.phase == "running"

        until(is_judged)
        return service.coordinator.phase == "running"

    with closing(service):
        service.begin()
        yield send


@pytest.mark.parametrize("by", ["api", "rabbitmqctl"])
def test_a_site_that_is_invited_during_a_run_cannot_make_version_0(
    makes_version_0, server, request, tmp_path, by
):
    invite = ["site", "invite", "east", str(tmp_path), "--broker", "amqp://localhost/%2F"]
    invite += ["--out", str(tmp_path / "east.json")]
    if by == "api":
        invite += ["--api", request.getfixturevalue("api")]
    done = CliRunner().invoke(app, invite, catch_exceptions=False)
    if by == "rabbitmqctl":
        server.sh(done.stdout).check_returncode()
    assert not makes_version_0("east")
    assert makes_version_0("evaluator")


@pytest.mark.parametrize("tables", [{"task": {"clients": 3}}])
def test_a_site_cannot_act_as_a_worker_in_a_run_without_sites(makes_version_0, server, tmp_path):
    server.sh(printed("users", str(tmp_path), "--site", "east")).check_returncode()
    assert not makes_version_0("east")
    assert not makes_version_0("east", is_named=False)
    assert makes_version_0("evaluator")


def test_a_user_without_a_mark_counts_with_a_warning(makes_version_0, server, tmp_path, said):
    (tmp_path / "centre").write_text("word")
    server.ctl("add_user", "centre", "word")
    server.ctl("set_permissions", "centre", ".*", ".*", ".*")
    assert makes_version_0("centre")
    assert any("user centre" in line and "trusted_users" in line for line in said)


@pytest.mark.parametrize("by", ["users", "definitions"])
def test_a_site_is_marked_in_each_of_its_federations(server, broker_of, ports, tmp_path, by):
    words = [str(tmp_path), "--site", "east", "--federation", "one,two"]
    if by == "users":
        server.sh(printed("users", *words)).check_returncode()
    else:
        file = str(tmp_path / "definitions.json")
        printed("definitions", file, *words, "--declared")
        server.ctl("import_definitions", file)
    leader = ports.leader(broker_of("aggregator", "two"))
    users = ["west", "east", "CN=centre.example.org", "x" * 255]
    assert [user for user in users if leader.is_site(user)] == ["east"]


def test_an_outage_does_not_hide_a_mark(rabbit, proxy, ports, federation, until):
    with closing(rabbit.connect()) as connection:
        connection.channel().exchange_declare(rabbit.topology.site_mark("east"))
    leader = ports.leader(RabbitMQBroker(proxy.url, federation))
    proxy.refuse(True)
    proxy.reset()
    until(leader.waits)
    with ThreadPoolExecutor(1) as threads:
        answer = threads.submit(leader.is_site, "east")
        proxy.refuse(False)
        assert answer.result(2 * PATIENCE_S)
