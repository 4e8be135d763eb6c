"""What docs/protocol.md says is enough for clients that share no code with Fluffle."""

import json
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import jsonschema
import msgpack
import numpy as np
import pika
import pytest

import fluffle as fl
from fluffle.commands.status import folder_status
from fluffle.schemas.wire.protocol import PROTOCOL
from tests.broker.users import api as api
from tests.broker.users import printed, url_of
from tests.docs import ROOT, text_of
from tests.integration.endings import ends
from tests.integration.processes import PATIENCE_S, verified, wait_for_version
from tests.left_out import Lack

EXAMPLES = ROOT / "examples" / "protocol"
NODE = ROOT / ".venv" / "node"
SCHEMA = json.loads(text_of("docs/reference/messages.schema.json"))
ROUNDS = """
experiment.versions = 3
participation = {residents = ["north", "south"], mode = "cohort"}
aggregation = {strategy = "fedavg", deadline_s = 600.0, keep_updates = true}
"""


@pytest.fixture
def node():
    if not os.environ.get("FLUFFLE_NO_INSTALL"):
        subprocess.run([ROOT / "scripts" / "provide-node", NODE], check=False)
    if not (NODE / "installed.json").exists():
        pytest.skip(Lack.NODE)
    return NODE / "bin" / "node"


@pytest.fixture
def url(server, api, federation, tmp_path, monkeypatch):
    """Returns the broker's URL for a user, who has only the rights of its role."""
    monkeypatch.chdir(tmp_path)
    sites = [f"--site={name}" for name in ("north", "south", "west")]
    printed("users", "passwords", "--no-pool", "--federation", federation, *sites, "--api", api)
    return lambda user: url_of(server, Path("passwords"), user)


@pytest.fixture
def lead(start, url, federation):
    def begin(*more):
        Path("rounds.toml").write_text(ROUNDS)
        place = ("--broker", url("aggregator"), "--federation", federation)
        centre = start("aggregator", "rounds.toml", "--out=run", *place, *more)
        wait_for_version(Path("run"), 0, centre)
        return centre

    return begin


def federated_average(tables, rounds):
    """Five steps of gradient descent at each client, and their mean by the number of rows."""
    model = np.zeros(4)
    for _ in range(rounds):
        trained = []
        for table in tables:
            x, y = np.column_stack([table[:, :3], np.ones(len(table))]), table[:, 3]
            step, shift = np.eye(4) - 0.1 * x.T @ x / len(y), 0.1 * x.T @ y / len(y)
            powers = [np.linalg.matrix_power(step, n) for n in range(6)]
            trained.append(powers[5] @ model + sum(powers[:5]) @ shift)
        model = np.average(trained, axis=0, weights=[len(table) for table in tables])
    return model


def test_the_examples_are_short_and_the_page_names_the_protocol():
    for example in EXAMPLES.glob("client.*"):
        assert len(example.read_text().splitlines()) < 60
    assert f"which is {PROTOCOL} for this page" in text_of("docs/protocol.md")


@pytest.mark.slow
@pytest.mark.rabbitmq
@pytest.mark.skipif(not hasattr(pika, "Connection"), reason="the example needs pika 1.5")
def test_both_examples_train_one_model_and_say_why_they_are_refused(
    node, url, lead, start, federation, request
):
    draw = np.random.default_rng(0)
    tables = {"north": draw.normal(size=(30, 4)), "south": draw.normal(0.5, size=(50, 4))}
    for name, table in (tables | {"west": tables["north"]}).items():
        np.savetxt(f"{name}.csv", table, delimiter=",")
    np.savez("first.npz", w=np.zeros(3, "float32"), b=np.zeros(1, "float32"))
    centre = lead("--initial=first.npz")
    programs = [(sys.executable, EXAMPLES / "client.py"), (node, EXAMPLES / "client.js")]

    def run(*names):
        clients = [
            subprocess.Popen(
                [*program, url(name), f"{name}.csv", federation],
                env=os.environ | {"NODE_PATH": str(NODE / "node_modules")},
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            for program, name in zip(programs, names, strict=True)
        ]
        for client in clients:
            request.addfinalizer(client.kill)
        return [(one.communicate(timeout=PATIENCE_S)[0], one.returncode) for one in clients]

    refused = "not_allowed: the client is not in participation.residents\n"
    assert run("west", "west") == [(refused, 1)] * 2
    assert run("north", "south") == [("", 0)] * 2
    ends(centre)
    weights = fl.load("run").weights()
    got = np.concatenate([weights["trainable/w"], weights["trainable/b"]])
    np.testing.assert_allclose(got, federated_average(tables.values(), 3), atol=1e-6)
    verified(start, Path("run"), "--replay")


@pytest.mark.nightly
@pytest.mark.rabbitmq
def test_the_example_trains_again_after_a_lost_update(url, lead, server, federation, request):
    np.savetxt("rows.csv", np.random.default_rng(0).normal(size=(30, 4)), delimiter=",")
    np.savez("first.npz", w=np.zeros(3, "float32"), b=np.zeros(1, "float32"))
    keys = "versions=1000000", 'residents=["north"]', "deadline_s=2.0", "keep_updates=false"
    centre = lead("--initial=first.npz", *[f"--set={key}" for key in keys])
    words = [sys.executable, EXAMPLES / "client.py", url("north"), "rows.csv", federation]
    request.addfinalizer(subprocess.Popen(words).kill)
    for _ in range(3):  # a deletion may hit no update
        wait_for_version(Path("run"), folder_status(Path("run"))["versions"] + 10, centre)
        server.ctl("delete_queue", f"{federation}.updates")
    wait_for_version(Path("run"), folder_status(Path("run"))["versions"] + 10, centre)


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_client_reads_a_large_model_and_hears_of_each_mistake(url, lead, federation):
    first = np.arange(300_000, dtype="float32") / 300_000
    np.savez("first.npz", w=first)
    centre = lead("--initial=first.npz", "--set=quorum=1", "--set=versions=1")
    with closing(pika.BlockingConnection(pika.URLParameters(url("north")))) as connection:

        def messages(queue, **arguments):
            channel = connection.channel()
            channel.basic_qos(prefetch_count=1)  # on closing, pika would nack further ones
            arriving = channel.consume(queue, arguments=arguments, inactivity_timeout=PATIENCE_S)
            for method, properties, body in arriving:
                assert method is not None, centre.output
                yield properties.headers, body
                channel.basic_ack(method.delivery_tag)

        def stream(name, offset):
            return messages(f"{federation}.{name}", **{"x-stream-offset": offset})

        # Without a mailbox, "last" can miss a model that is published at this moment.
        notice, _ = next(stream("latest-model", 0))
        parts, places = stream("model-parts", notice["parts_offset"]), {}
        while sum(map(len, places.values())) < notice["parts_size"]:
            headers, body = next(parts)
            if body and headers["parts"] == notice["parts"]:
                places[headers["parts_place"]] = body
        model = msgpack.unpackb(b"".join(places[place] for place in sorted(places)))
        jsonschema.validate(model, SCHEMA)
        assert model["data"] == first.tobytes()

        channel, mailbox = connection.channel(), f"{federation}.worker.north.{uuid4().hex}"
        channel.queue_declare(mailbox, exclusive=True)
        channel.queue_bind(mailbox, f"{federation}.to-sites", "mine")
        replies = messages(mailbox)
        ones = np.ones_like(first).tobytes()
        good = {"run": model["run"], "base_version": 0, "sends": model["plan"]["sends"]}
        good |= {"data": ones, "tensors": model["tensors"], "examples": 5}
        jsonschema.validate(good, SCHEMA)

        def send(body, user="north", **properties):
            sent_as = pika.BasicProperties(user_id=user, reply_to="mine", **properties)
            channel.basic_publish(f"{federation}.submit", "updates", body, sent_as)

        def rejection(body, **properties):
            send(msgpack.packb(good | body) if isinstance(body, dict) else body, **properties)
            reply = msgpack.unpackb(next(replies)[1])
            jsonschema.validate(reply, SCHEMA)
            return f"{reply['reason']}: {reply['detail']}"

        assert rejection(b"{}").startswith("undecodable")
        assert "example: Extra inputs" in rejection({"example": 5})
        assert rejection({"client": "north"}, user=None).startswith("no_identity")
        assert rejection({"client": "south"}).startswith("forged")
        assert rejection({"base_version": 7}).startswith("unknown_version")
        assert rejection(bytes(40 * len(ones))).startswith("too_large")
        shape = {"tensors": [["trainable/w", "float32", [1]]], "data": bytes(4)}
        assert "trainable/w is ('float32', (1,)), but must be" in rejection(shape)
        send(msgpack.packb(good), content_type="application/octet-stream", message_id="any")
        ends(centre)
    expected = first + 1 if good["sends"] == "delta" else np.ones_like(first)
    np.testing.assert_allclose(fl.load("run").weights()["trainable/w"], expected)
