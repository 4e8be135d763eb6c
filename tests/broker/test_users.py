"""Users by the management API, one more site, another password; and operators who declare."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pika
import pytest
from typer.testing import CliRunner

from fluffle.broker import Envelope
from fluffle.broker.admin.definitions import SITE_LIMITS
from fluffle.broker.admin.management_api import Management
from fluffle.broker.errors import AccessRefused, BrokerUnreachable
from fluffle.broker.rabbitmq.aggregator_port import RabbitMQAggregatorPort
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.topology import REJECTED_TTL_S, Topology
from fluffle.commands.app import app
from fluffle.schemas import UserError
from tests.broker.conftest import PATIENCE_S, Ports
from tests.broker.far_worker import version
from tests.broker.users import api as api
from tests.broker.users import printed, url_of
from tests.node import Node

FREE_PORT = "http://admin:word@127.0.0.1:1"


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_site_is_added_its_password_redrawn_and_put_out_where_rabbitmqctl_is_out_of_reach(
    server: Node, api: str, federation: str, tmp_path: Path
) -> None:
    # Given a federation whose users were made by the API
    passwords, names = tmp_path / "passwords", ["--no-pool", "--federation", federation]
    make = ["users", str(passwords), *names, "--site", "hospital-7"]
    printed(*make, "--api", api)
    with closing(
        RabbitMQBroker(url_of(server, passwords, "aggregator"), federation).aggregator()
    ) as leader:
        assert leader.lead(PATIENCE_S)
        leader.consume(1)
        before = {user: (passwords / user).read_text() for user in ("aggregator", "hospital-7")}
        # When a site is added, and another's password redrawn, while it leads
        printed(*make, "--site", "hospital-8", "--redraw", "hospital-7", "--api", api)
        # Then the leader's is as it was, both sites are let in, held to their limits
        assert (passwords / "aggregator").read_text() == before["aggregator"]
        assert (passwords / "hospital-7").read_text() != before["hospital-7"]
        for site in ("hospital-7", "hospital-8"):
            with closing(
                RabbitMQBroker(url_of(server, passwords, site), federation).worker(site, 0)
            ) as port:
                port.submit(Envelope(b"hello", "client-update", site))
                delivery = leader.receive(PATIENCE_S)
                assert delivery is not None
                assert delivery.envelope.user_id == site
                leader.ack([delivery])
            (limits,) = Management(api).read(f"user-limits/{site}")
            assert limits["value"] == SITE_LIMITS
    # When the same is said to rabbitmqctl
    script = printed(*make).split("set_permissions")[0].rpartition("rabbitmqctl")[0]
    assert server.sh(script).returncode == 0
    # Then users that are there are none the worse
    RabbitMQBroker(url_of(server, passwords, "aggregator"), federation).aggregator().close()
    # And who is put out is out
    url = url_of(server, passwords, "hospital-7")
    removed = printed("remove", "hospital-7", "--passwords", str(passwords), "--api", api)
    assert "hospital-7 was removed" in removed
    assert not (passwords / "hospital-7").exists()
    with pytest.raises(AccessRefused, match="refused the user 'hospital-7'"):
        RabbitMQBroker(url, federation).worker("hospital-7", 0)
    assert "does not exist" in printed("remove", "hospital-7", "--api", api)
    with pytest.raises(AccessRefused, match=r"management API at \S+ refused the user"):
        Management(url_of(server, passwords, "hospital-8").replace("amqp", "http").replace(
            f":{server.tcp_port}/%2F", f":{urlsplit(api).port}"
        )).read("users")  # fmt: skip


@pytest.mark.nightly
@pytest.mark.rabbitmq
@pytest.mark.parametrize("by", ["api", "rabbitmqctl"])
def test_a_user_of_somebody_else_is_left_alone_unless_asked_for(
    server: Node, api: str, tmp_path: Path, by: str
) -> None:
    def make(*words: str) -> str:
        """What is said; nothing where all went well."""
        if by == "rabbitmqctl":
            done = server.sh(printed(*words))
            return done.stderr if done.returncode else ""
        done = CliRunner().invoke(app, ["broker", *words, "--api", api])
        return str(done.exception or "")

    # Given another application's user, which has the name of one of ours
    server.ctl("add_user", "worker", "theirs")
    server.ctl("set_user_tags", "worker", "monitoring")
    # When our users are made, then it is refused and their user is as it was
    ours = ("users", str(tmp_path / "ours"))
    assert "worker already exists on this broker, with another password" in make(*ours)
    assert "Success" in server.ctl("authenticate_user", "worker", "theirs")
    assert server.ctl("list_user_permissions", "worker", "--no-table-headers").strip() == ""
    # When it is asked for, then it is ours, and has kept its tags
    assert not make(*ours, "--redraw", "worker")
    word = (tmp_path / "ours" / "worker").read_text().strip()
    assert "Success" in server.ctl("authenticate_user", "worker", word)
    assert "worker\t[monitoring]" in server.ctl("list_users")
    # And again all is well from the same folder, and not from another
    assert not make(*ours)
    assert "worker\t[monitoring]" in server.ctl("list_users")
    assert "already exists on this broker" in make("users", str(tmp_path / "others"))


@pytest.mark.nightly
@pytest.mark.rabbitmq
def test_a_server_that_does_not_run_is_not_taken_for_a_user_of_somebody_else(
    tmp_path: Path,
) -> None:
    # Given a server that does not run
    node = Node()
    try:
        # When its users are made
        done = node.sh(printed("users", str(tmp_path / "ours")))
    finally:
        node.stop()
    # Then the script stops, and blames nobody's password
    assert done.returncode == 1
    assert "already exists" not in done.stderr


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_site_with_a_certificate_takes_nobodys_password_away(
    server: Node, api: str, tmp_path: Path
) -> None:
    invite = ["site", "invite", "lab-1", "--certificate", "--broker", "amqps://broker/%2F"]
    invite += ["--out", str(tmp_path / "lab-1.json")]
    script = CliRunner().invoke(app, invite).stdout
    # Given somebody else's user of that name, which logs in by a password
    server.ctl("add_user", "lab-1", "theirs")
    # When the site is invited, then it is refused either way
    done = server.sh(script)
    assert done.returncode == 1
    assert "lab-1 already exists on this broker" in done.stderr
    refused = CliRunner().invoke(app, [*invite, "--api", api]).exception
    assert "lab-1 already exists on this broker" in str(refused)
    assert "Success" in server.ctl("authenticate_user", "lab-1", "theirs")
    # And made where there is none
    server.ctl("delete_user", "lab-1")
    assert server.sh(script).returncode == 0
    assert CliRunner().invoke(app, [*invite, "--api", api]).exit_code == 0


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_an_aggregator_takes_what_the_operators_have_declared(
    server: Node,
    federation: str,
    model: Callable[..., Envelope],
    ports: Ports,
    tmp_path: Path,
    said: list[str],
) -> None:
    # Given a broker whose operators load definitions, and give nobody the right to declare
    passwords, file = tmp_path / "passwords", tmp_path / "definitions.json"
    words = ["definitions", str(file), str(passwords), "--declared", "--federation", federation]
    printed(*words, "--no-pool", "--site", "lab-1", "--helper")
    server.ctl("import_definitions", str(file))
    # When an aggregator leads and a site sends
    leader = ports.aggregator(RabbitMQBroker(url_of(server, passwords, "aggregator"), federation))
    assert leader.lead(PATIENCE_S)
    site = ports.worker(RabbitMQBroker(url_of(server, passwords, "lab-1"), federation), "lab-1", 0)
    leader.publish_model(model(1))
    leader.consume(1)
    site.submit(Envelope(b"hello", "client-update", "u1"))
    # Then everything works as ever
    assert site.wait_model(None, PATIENCE_S) is not None
    delivery = leader.receive(PATIENCE_S)
    assert delivery is not None
    leader.reject(delivery, "forged")
    with closing(pika.BlockingConnection(pika.URLParameters(server.url))) as connection:
        rejected = Topology(federation).rejected.name
        _, properties, _ = connection.channel().basic_get(rejected, auto_ack=True)
        assert properties.expiration == str(int(REJECTED_TTL_S * 1000))  # not for ever
    assert leader.latest_model() is not None
    assert leader.purge_assignments() == 0
    assert any("uses the queues that the broker's operators created" in line for line in said)
    # The helper of secure aggregation is asked, and answers
    leader.ask_helper(Envelope(b"these", "unmask-request", "m1"))
    with closing(
        RabbitMQBroker(url_of(server, passwords, "helper"), federation).helper()
    ) as helper:
        asked = helper.receive(PATIENCE_S)
        assert asked is not None
        helper.answer(Envelope(b"masks", "masks", "m2"))
        helper.ack(asked)
    answer = leader.receive_masks(PATIENCE_S)
    assert answer is not None
    assert answer.body == b"masks"
    # So does the log of a run on several hosts
    assert isinstance(leader, RabbitMQAggregatorPort)
    log = leader.log(after=-1)
    log.append([Envelope(b"entry", "ledger-entry", "m3")])
    assert log.read(PATIENCE_S) is not None
    # And where they have not, it says so
    rest = Topology(f"{federation}-2").aggregator.name
    server.ctl("set_permissions", "aggregator", f"^{rest}$", ".*", ".*")
    other = ports.aggregator(
        RabbitMQBroker(url_of(server, passwords, "aggregator"), f"{federation}-2")
    )
    with pytest.raises(AccessRefused, match="fluffle broker definitions --declared"):
        other.lead(PATIENCE_S)


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["users", "pw", "--api", "ftp://admin@host"], "--api must be like https://"),
        (["users", "pw", "--api", "http://admin@host:15672"], "no password for the user 'admin'"),
        (["users", "pw", "--redraw", "nobody"], "--redraw nobody: choose one of aggregator"),
        (["remove", "a b"], "is not a valid name for a site"),
    ],
)
def test_what_cannot_be_done_is_said_first(
    words: list[str], says: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UserError, match=says):
        CliRunner().invoke(app, ["broker", *words], catch_exceptions=False)


def test_an_api_that_is_not_there_is_told_in_one_line() -> None:
    with pytest.raises(BrokerUnreachable, match="rabbitmq-plugins enable"):
        Management(FREE_PORT).read("users")


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_leader_that_may_not_delete_old_models_still_sends_the_last_one(
    server: Node, ports: Ports, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fluffle.broker.rabbitmq.transfers.model_sender._MANY_PARTS", 2)
    file = tmp_path / "definitions.json"
    printed("definitions", str(file), str(tmp_path), "--declared")
    server.ctl("import_definitions", str(file))
    last = version(2, final=True)
    leader = ports.leader(RabbitMQBroker(url_of(server, tmp_path, "aggregator")))
    leader.publish_model(version(1))
    leader.publish_model(last)
    worker = ports.worker(RabbitMQBroker(server.url))
    assert worker.wait_model(None, PATIENCE_S).sha256() == last.sha256()
