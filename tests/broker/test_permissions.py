"""What ``fluffle broker users`` makes, run against a server: who may do what, tried."""

import json
import os
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pika
import pytest
from pika.exceptions import ChannelClosedByBroker, ConnectionClosedByBroker
from typer.testing import CliRunner

from fluffle.broker.admin.definitions import SITE_LIMITS
from fluffle.broker.admin.federation_state import read_last_status
from fluffle.broker.admin.permissions import WATCHED, aggregator_rights
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.topology import EVENTS, UPDATES, Topology
from fluffle.broker.transport import AggregatorPort, Envelope
from fluffle.commands.app import app
from fluffle.monitor.live.broker_reader import BrokerReader
from fluffle.schemas.wire.run_status import RunStatus
from tests.broker.conftest import PATIENCE_S
from tests.broker.users import lines, printed
from tests.node import Node

pytestmark = pytest.mark.rabbitmq

REFUSED, LOCKED, FORGED, NOT_IMPLEMENTED = 403, 405, 406, 540
SITES = ("hospital-7", "hospital-8")
NAMES = Topology("fluffle")
MINE = "fluffle.worker.hospital-7.evil"

Channel = pika.adapters.blocking_connection.BlockingChannel
Action = Callable[[Channel], object]


class Federation:
    """A server with the users that the command makes, and an aggregator that leads."""

    def __init__(self, node: Node, passwords: Path) -> None:
        self.node = node
        self.passwords = passwords
        self.leader = RabbitMQBroker(self.url("aggregator")).aggregator()
        assert self.leader.lead(PATIENCE_S)

    def url(self, user: str) -> str:
        word = (self.passwords / user).read_text().strip()
        return f"amqp://{user}:{word}@127.0.0.1:{self.node.tcp_port}/%2F"

    def connect(self, user: str) -> pika.BlockingConnection:
        return pika.BlockingConnection(pika.URLParameters(self.url(user)))

    def attempt(self, user: str, action: Action) -> int | None:
        """The code that the broker refuses this with; None where it lets it happen."""
        for _ in range(20):
            if (code := self._attempt(user, action)) != LOCKED:
                break
            time.sleep(0.1)  # 4.2 lets a connection end before the queues of its own are gone
        return code

    def _attempt(self, user: str, action: Action) -> int | None:
        connection = self.connect(user)
        try:
            action(connection.channel())
        except (ChannelClosedByBroker, ConnectionClosedByBroker) as error:
            return int(error.reply_code)
        finally:
            if connection.is_open:
                connection.close()
        return None

    def queues(self, what: str = "name") -> list[str]:
        return self.node.ctl("list_queues", "--no-table-headers", what).splitlines()


@pytest.fixture(
    scope="module", params=["users", pytest.param("definitions", marks=pytest.mark.slow)]
)
def federation(
    request: pytest.FixtureRequest, managed: Node, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Federation]:
    folder = tmp_path_factory.mktemp("users")
    passwords, file = folder / "passwords", folder / "definitions.json"
    sites = [part for site in SITES for part in ("--site", site)]
    if request.param == "users":
        managed.sh(lines(passwords, "--helper", "--onlooker", *sites)).check_returncode()
    else:
        more = ("--helper", "--onlooker", *sites)
        printed("definitions", str(file), str(passwords), *more)
        managed.ctl("import_definitions", str(file))
        for site in SITES:
            managed.ctl("set_user_limits", site, json.dumps(SITE_LIMITS))
    made = Federation(managed, passwords)
    made.leader.publish_model(model(1))
    assert made.leader.can_send_states()
    yield made
    made.leader.close()
    managed.clear()


def model(version: int, body: bytes = b"model") -> Envelope:
    order = {"run_started": 1, "epoch": 1, "version": version, "attempt": 0}
    return Envelope(body, "global-model", "m", order)


def snapshot_of(leader: AggregatorPort, version: int) -> RunStatus:
    """What this leader shows of a run at this version."""
    shown = RunStatus(
        **{"run_id": "run", "epoch": 1, "at": time.time(), "name": "n", "task": "t"},
        **{"strategy": "fedbuff", "mode": "concurrent", "clients": 1, "phase": "running"},
        **{"version": version, "of_versions": 9, "counted": 0, "elapsed_s": 1.0},
        **{"trigger": "updates", "filled": 0, "goal": 1, "buffered": 0, "workers": 0, "slots": 0},
        **{"in_flight": None, "concurrency": None, "turns": [], "present": []},
    )
    leader.show(shown.body())
    return shown


def publish(exchange: str, key: str = "", user: str = "hospital-7") -> Action:
    """A publish that waits for the broker's answer."""

    def act(channel: Channel) -> None:
        channel.confirm_delivery()
        channel.basic_publish(exchange, key, b"evil", pika.BasicProperties(user_id=user))

    return act


def declare(**arguments: Any) -> Action:
    """A queue of one's own that hands what it drops on to somebody else."""
    return lambda channel: channel.queue_declare(MINE, exclusive=True, arguments=arguments)


def bind_mine(exchange: str, key: str) -> Action:
    def act(channel: Channel) -> None:
        channel.queue_declare(MINE, exclusive=True)
        channel.queue_bind(MINE, exchange, key)

    return act


def exchange_of_mine(**arguments: Any) -> Action:
    return lambda c: c.exchange_declare(MINE, "fanout", auto_delete=True, arguments=arguments)


FORBIDDEN: dict[str, Action] = {
    "publish a model": publish(NAMES.global_model),
    "hand out turns": publish(NAMES.assign, "assignments"),
    "reject what others sent": publish(NAMES.dead_letter, "rejected"),
    "write to a queue past its exchange": publish("", NAMES.updates.name),
    "write to a mailbox past its exchange": publish("", "fluffle.worker.hospital-8.1"),
    "use RabbitMQ's own exchanges": publish("amq.topic", "updates"),
    "take a turn": lambda c: c.basic_get(NAMES.assignments.name),
    "purge the turns": lambda c: c.queue_purge(NAMES.assignments.name),
    "delete the turns": lambda c: c.queue_delete(NAMES.assignments.name),
    "read updates": lambda c: c.basic_get(NAMES.updates.name),
    "purge updates": lambda c: c.queue_purge(NAMES.updates.name),
    "delete updates": lambda c: c.queue_delete(NAMES.updates.name),
    "read events": lambda c: c.basic_get(NAMES.events.name),
    "read what was rejected": lambda c: c.basic_get(NAMES.rejected.name),
    "delete what was rejected": lambda c: c.queue_delete(NAMES.rejected.name),
    "delete the store of models": lambda c: c.queue_delete(NAMES.latest_model.name),
    "delete the fanout exchange": lambda c: c.exchange_delete(NAMES.global_model),
    "delete where updates go": lambda c: c.exchange_delete(NAMES.submit),
    "listen to updates": bind_mine(NAMES.submit, "updates"),
    "listen to turns": bind_mine(NAMES.assign, "assignments"),
    "listen to the states of simulated clients": bind_mine(NAMES.states, "any"),
    "make a queue for states": lambda c: c.queue_declare(f"{NAMES.states}.worker-1.evil"),
    "listen to the rejected": bind_mine(NAMES.dead_letter, "rejected"),
    "send models where updates go": lambda c: c.queue_bind(NAMES.updates.name, NAMES.global_model),
    "unbind updates": lambda c: c.queue_unbind(NAMES.updates.name, NAMES.submit, UPDATES),
    "let dead letters write for it": declare(**{"x-dead-letter-exchange": ""}),
    "let dead letters publish models": declare(**{"x-dead-letter-exchange": NAMES.global_model}),
    "let an alternate exchange write for it": exchange_of_mine(
        **{"alternate-exchange": NAMES.global_model}
    ),
    "feed models from an exchange of its own": lambda c: c.exchange_bind(
        NAMES.global_model, NAMES.submit
    ),
    "take the lead": lambda c: c.basic_consume(NAMES.aggregator.name, print),
    "make a mailbox for another": lambda c: c.queue_declare("fluffle.worker.hospital-8.1"),
    "make a mailbox for who is named like it": lambda c: c.queue_declare(f"{MINE[:-5]}1.evil"),
    "make a queue of any other name": lambda c: c.queue_declare("mine"),
    "make an exchange of any other name": lambda c: c.exchange_declare("mine"),
}


@pytest.mark.slow
@pytest.mark.parametrize("what", FORBIDDEN)
def test_a_resident_site_may_not(federation: Federation, what: str) -> None:
    assert federation.attempt("hospital-7", FORBIDDEN[what]) == REFUSED


#: Publishes are tried below, under its own name.
OF_HELPER = [
    what for what in FORBIDDEN if not what.startswith(("publish", "hand", "reject", "write", "use"))
]


@pytest.mark.slow
@pytest.mark.parametrize("what", OF_HELPER)
def test_a_helper_may_not(federation: Federation, what: str) -> None:
    assert federation.attempt("helper", FORBIDDEN[what]) == REFUSED


@pytest.mark.slow
@pytest.mark.parametrize("what", OF_HELPER)
def test_an_onlooker_may_not(federation: Federation, what: str) -> None:
    assert federation.attempt("onlooker", FORBIDDEN[what]) == REFUSED


@pytest.mark.slow
def test_an_onlooker_follows_a_run_and_sends_nothing(federation: Federation) -> None:
    # Given a leader that shows how its run stands
    shown = [snapshot_of(federation.leader, version) for version in range(3)]
    # When somebody looks who has come later, and somebody after him
    for _ in range(2):
        onlooker = BrokerReader(federation.url("onlooker"))
        onlooker.start()
        while (seen := onlooker.look())["version"] < 2 or len(seen["depths"]) < len(WATCHED):
            assert seen["broker"]["state"] != "refused", seen
            time.sleep(0.05)
        # Then he sees the newest, and what waits
        assert seen["run_id"] == shown[-1].run_id
        assert seen["broker"]["state"] == "there"
        assert onlooker._missing() == []
        assert set(seen["depths"]) == {*WATCHED}
        onlooker.end()
    # And so does an aggregator's user, for fluffle status
    newest = read_last_status(federation.url("aggregator"))
    assert newest is not None
    assert newest.run_id == shown[-1].run_id
    # And he publishes nowhere, and nobody else reads the board or writes on it
    keys = (
        (NAMES.submit, "updates"),
        (NAMES.submit, "events"),
        (NAMES.assign, "status"),
        ("", "x"),
    )
    for exchange, key in keys:
        assert federation.attempt("onlooker", publish(exchange, key, user="onlooker")) == REFUSED
    board = NAMES.status.name
    for user in ("hospital-7", "worker", "evaluator", "helper"):
        assert federation.attempt(user, publish(NAMES.assign, "status", user=user)) == REFUSED
        assert federation.attempt(user, lambda c: c.basic_consume(board, print)) == REFUSED
    assert federation.attempt("onlooker", lambda c: c.queue_delete(board)) == REFUSED
    assert federation.attempt("onlooker", lambda c: c.queue_purge(board)) == NOT_IMPLEMENTED


@pytest.mark.slow
def test_an_onlooker_is_told_why_he_sees_nothing(federation: Federation) -> None:
    urls = {
        "refused": federation.url("onlooker").replace(":", ":wrong", 2).replace(":wrong//", "://"),
        "away": "amqp://onlooker:secret@127.0.0.1:1/%2F",
        "there": federation.url("onlooker"),
    }
    for state, url in urls.items():
        onlooker = BrokerReader(url, "another")
        onlooker.start()
        while (seen := onlooker.look())["broker"]["state"] == "connecting":
            time.sleep(0.05)
        broker = seen["broker"]
        assert broker["state"] == state
        assert bool(broker["why"]) == (state != "there")
        assert "secret" not in broker["why"]
        onlooker.end()


@pytest.mark.slow
def test_an_aggregator_without_the_right_to_a_board_leads_all_the_same(
    federation: Federation, said: list[str]
) -> None:
    # Given the rights of a federation that was set up by an older release
    node, old = federation.node, Topology("old")
    rights = aggregator_rights(old)
    node.ctl("add_user", "older", "word")
    least = [text.replace("|status", "") for text in (rights.configure, rights.write, rights.read)]
    node.ctl("set_permissions", "older", *least)
    leader = RabbitMQBroker(f"amqp://older:word@127.0.0.1:{node.tcp_port}/%2F", "old").aggregator()
    # When it leads, and shows how its run stands
    with closing(leader):
        assert leader.lead(PATIENCE_S)
        snapshot_of(leader, 1)
        leader.publish_model(model(1))
        while not any("has no right to create the stream old.status" in line for line in said):
            time.sleep(0.05)
        # Then nothing is lost but that
        snapshot_of(leader, 2)
        leader.publish_model(model(2))
        assert "old.status" not in federation.queues()


@pytest.mark.slow
def test_a_helper_answers_its_aggregator_and_reaches_nothing_else(federation: Federation) -> None:
    # Given a helper that is there before anything was ever asked
    port = RabbitMQBroker(federation.url("helper")).helper()
    with closing(port):
        # When the aggregator asks
        federation.leader.ask_helper(Envelope(b"which masks?", "unmask-request"))
        asked = port.receive(PATIENCE_S)
        assert asked is not None
        assert asked.envelope.body == b"which masks?"
        port.answer(Envelope(b"these", "masks"))
        port.ack(asked)
        # Then it has the answer
        answer = federation.leader.receive_masks(PATIENCE_S)
        assert answer is not None
        assert (answer.body, answer.user_id) == (b"these", "helper")
    # And who was away is not asked what was asked too long ago
    federation.leader.ask_helper(Envelope(b"late", "unmask-request"), 0.01)
    time.sleep(0.5)
    federation.leader.ask_helper(Envelope(b"again", "unmask-request"), 60.0)
    port = RabbitMQBroker(federation.url("helper")).helper()
    with closing(port):
        asked = port.receive(PATIENCE_S)
        assert asked is not None
        assert asked.envelope.body == b"again"
        port.ack(asked)
    # And the helper publishes nowhere else, and nobody else where it does, or reads what it reads
    for exchange, key in ((NAMES.submit, "updates"), (NAMES.global_model, ""), ("", "x")):
        assert federation.attempt("helper", publish(exchange, key, user="helper")) == REFUSED
    for user in ("hospital-7", "worker", "evaluator"):
        assert federation.attempt(user, publish(NAMES.helper, "masks", user=user)) == REFUSED
        for queue in (NAMES.unmask, NAMES.masks):
            assert federation.attempt(user, lambda c, q=queue: c.basic_get(q.name)) == REFUSED
    assert federation.attempt("helper", lambda c: c.basic_get(NAMES.masks.name)) == REFUSED
    assert federation.attempt("aggregator", lambda c: c.basic_get(NAMES.unmask.name)) == REFUSED


@pytest.mark.slow
def test_a_site_speaks_as_itself_and_as_nobody_else(federation: Federation) -> None:
    for key in (UPDATES, EVENTS):
        for name, answer in (("hospital-7", None), ("hospital-8", FORGED), ("aggregator", FORGED)):
            said = publish(NAMES.submit, key, user=name)
            assert federation.attempt("hospital-7", said) == answer


@pytest.mark.slow
def test_a_site_does_not_touch_the_mailbox_of_another(federation: Federation) -> None:
    # Given a site with its mailbox
    port = RabbitMQBroker(federation.url("hospital-8")).worker("hospital-8", 0)
    with closing(port):
        assert port.wait_model(None, PATIENCE_S) is not None
        (mailbox,) = (q for q in federation.queues() if ".worker.hospital-8." in q)
        # When another site goes for it in every way
        for action in (
            lambda c: c.basic_get(mailbox),
            lambda c: c.basic_consume(mailbox, print),
            lambda c: c.queue_purge(mailbox),
            lambda c: c.queue_delete(mailbox),
            lambda c: c.queue_bind(mailbox, NAMES.global_model),
            lambda c: c.queue_unbind(mailbox, NAMES.global_model),
            publish("", mailbox),
        ):
            assert federation.attempt("hospital-7", action) in (REFUSED, LOCKED)
        # Then it is as it was
        assert mailbox in federation.queues()


@pytest.mark.slow
def test_the_store_of_models_can_be_read_but_not_emptied(federation: Federation) -> None:
    purge = federation.attempt("hospital-7", lambda c: c.queue_purge(NAMES.latest_model.name))
    assert purge == NOT_IMPLEMENTED  # nobody empties a stream


@pytest.mark.slow
def test_queues_that_a_site_leaves_behind_hold_one_model_each(federation: Federation) -> None:
    # Given a site that declares a queue that stays, and lets it have every model
    def hoard(channel: Channel) -> None:
        channel.queue_declare(MINE, durable=True)
        channel.queue_bind(MINE, NAMES.global_model)

    assert federation.attempt("hospital-7", hoard) is None
    # When models are published
    for version in range(2, 7):
        federation.leader.publish_model(model(version))
    # Then the broker's operator has said how many it keeps
    assert f"{MINE}\t1" in federation.node.ctl("list_queues", "name", "messages")
    federation.attempt("hospital-7", lambda c: c.queue_delete(MINE))


@pytest.mark.slow
def test_a_stream_that_a_site_makes_for_itself_fills_no_disk(federation: Federation) -> None:
    # Given a site that declares a stream that is to keep everything, in one huge segment
    huge = {"x-max-length-bytes": 10**13, "x-stream-max-segment-size-bytes": 3 * 10**9}

    def hoard(channel: Channel) -> None:
        kept = {"x-queue-type": "stream", **huge}
        channel.queue_declare(MINE, durable=True, arguments=kept)
        channel.queue_bind(MINE, NAMES.global_model)

    assert federation.attempt("hospital-7", hoard) is None
    # When models are published
    for version in range(10, 70):
        federation.leader.publish_model(model(version, bytes(1024**2)))
    # Then the disk has a few of them
    folders = [p for p in federation.node.folder.rglob("*evil*") if p.is_dir()]
    assert folders
    kept = sum(p.stat().st_size for one in folders for p in one.rglob("*") if p.is_file())
    assert kept < 24 * 1024**2
    federation.attempt("hospital-7", lambda c: c.queue_delete(MINE))


@pytest.mark.slow
def test_events_of_any_size_fill_no_disk(federation: Federation) -> None:
    # Given nobody who reads events just now
    # When a site sends fifty of a megabyte
    def flood(channel: Channel) -> None:
        channel.confirm_delivery()
        for _ in range(50):
            channel.basic_publish(NAMES.submit, EVENTS, bytes(1024**2))

    assert federation.attempt("hospital-7", flood) is None
    # Then the broker has kept the last few
    with closing(pika.BlockingConnection(pika.URLParameters(federation.node.url))) as connection:
        seen = connection.channel().queue_declare(NAMES.events.name, passive=True)
    assert 0 < seen.method.message_count <= 16


@pytest.mark.slow
def test_a_site_has_no_more_connections_than_it_needs(federation: Federation) -> None:
    held = []
    with suppress(pika.exceptions.AMQPError):
        while len(held) < 20:
            held.append(federation.connect("hospital-7"))
    for connection in held:
        connection.close()
    assert len(held) == 16  # four in each of four federations


@pytest.mark.slow
def test_everybody_can_do_their_work(federation: Federation) -> None:
    # Given a worker of the pool, a site and an evaluator with the users that the command makes
    for user, name, slots in (("worker", "worker-1", 1), ("hospital-8", "hospital-8", 0),
                              ("evaluator", "evaluator-1", 0)):  # fmt: skip
        port = RabbitMQBroker(federation.url(user)).worker(name, slots)
        with closing(port):
            # Then each gets the model, and is heard
            assert port.wait_model(None, PATIENCE_S) is not None
            port.submit(Envelope(b"hello", "client-update", name))
            if slots:
                assert port.receive_assignment(0.2) is None


@pytest.mark.slow
def test_definitions_say_what_the_commands_do(federation: Federation, tmp_path: Path) -> None:
    def told() -> list[Any]:
        """Rights and limits, as the server knows them."""
        text = federation.node.ctl("export_definitions", "-")
        server = json.loads(text[text.index("{") : text.rindex("}") + 1])
        for policy in server["parameters"]:
            policy["value"]["definition"] = dict(policy["value"]["definition"])
        return [
            sorted(json.dumps(one, sort_keys=True) for one in server[kind])
            for kind in ("permissions", "policies", "parameters")
        ]

    # Given a server whose users were made by commands
    before, file = told(), tmp_path / "definitions.json"
    # When it loads the definitions of the same users
    more = [part for site in SITES for part in ("--site", site)]
    printed("definitions", str(file), str(federation.passwords), "--helper", "--onlooker", *more)
    federation.node.ctl("import_definitions", str(file))
    # Then nothing has changed
    assert len(before[0]) > len(SITES)
    assert told() == before


def test_passwords_are_drawn_once_for_ones_own_eyes_and_never_printed(tmp_path: Path) -> None:
    folder = tmp_path / "passwords"
    script = lines(folder, "--site", "hospital-7")
    words = {path.name: path.read_text().strip() for path in folder.iterdir()}
    assert set(words) == {"aggregator", "evaluator", "worker", "hospital-7"}
    assert len({*words.values()}) == 4
    assert not any(word in script for word in words.values())
    for path in (folder, *folder.iterdir()):
        assert not stat.S_IMODE(os.stat(path).st_mode) & 0o077
    assert lines(folder, "--site", "hospital-7") == script
    assert {path.name: path.read_text().strip() for path in folder.iterdir()} == words


@pytest.mark.parametrize("name", ["a.b", "", "worker", "a b", "x" * 65, "../x"])
def test_a_site_needs_a_name_that_rights_can_be_written_for(tmp_path: Path, name: str) -> None:
    done = CliRunner().invoke(app, ["broker", "users", str(tmp_path), "--site", name])
    assert "is not a valid name for a site" in str(done.exception)


@pytest.mark.slow
def test_definitions_have_no_password_and_take_what_the_environment_gives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a folder for the worker's password, as a volume is, and another one in the environment
    (tmp_path / "worker").mkdir()
    monkeypatch.setenv("EVALUATOR_PASSWORD", "lettuce")
    # When
    file = tmp_path / "definitions.json"
    said = printed("definitions", str(file), str(tmp_path), "--admin")
    # Then what was drawn is in its file alone, and what was given is kept
    words = [(tmp_path / name).read_text().strip() for name in ("worker/password", "evaluator")]
    assert words[1] == "lettuce"
    for word in words:
        assert word not in said + file.read_text()
    users = {user["name"]: user["tags"] for user in json.loads(file.read_text())["users"]}
    assert users == dict.fromkeys(("aggregator", "evaluator", "worker"), "") | {
        "admin": "administrator"
    }
