"""What is dangerous for a federation on a server is named, on a server that is set up so."""

import json
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import pytest

from fluffle.broker.admin.definitions import policies_of
from fluffle.broker.admin.management_api import Management
from fluffle.broker.admin.unsafe_settings import (
    api_of,
    find_unsafe_settings,
    old_cluster,
    old_machines,
)
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.schemas import UserError
from tests.node import Node

pytestmark = pytest.mark.rabbitmq

#: Of 3.10 and later; where a server requires one more it enables it by itself.
FLAGS = "implicit_default_bindings,quorum_queue,stream_queue,virtual_host_metadata"


class HalfUpgraded(Node):
    """A server that was not told to use what is new in it."""

    def _environment(self) -> dict[str, str]:
        return {**super()._environment(), "RABBITMQ_FEATURE_FLAGS": FLAGS}


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with HalfUpgraded(management=True) as node:
        broker = RabbitMQBroker(node.url)
        port = broker.aggregator()
        assert port.lead(30)
        wait_for_overview(node)
        yield node
        port.close()


def wait_for_overview(node: Node) -> None:
    """Just after its start, RabbitMQ 4.3 answers 500, because it has no figures of its node yet."""
    deadline = time.monotonic() + 30
    while True:
        try:
            Management(api(node)).read("overview")
            return
        except UserError:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.1)


def api(node: Node, user: str = "") -> str:
    """Where the node's API is, for its own user or another."""
    owner = urlsplit(node.url).netloc.rpartition("@")[0]
    return node.management_url.replace("http://", f"http://{user or owner}@")


def seen(node: Node, *expected: str, federation: str = "fluffle") -> list[str]:
    """What is found once the API, which collects its figures, tells of all of these."""
    until = time.monotonic() + 30
    while True:
        found = find_unsafe_settings(Management(api(node)), federation, "/")
        missing = [text for text in expected if not any(text in line for line in found)]
        if not missing:
            return found
        assert time.monotonic() < until, (missing, found)
        time.sleep(0.2)


@pytest.mark.slow
def test_feature_flags_that_are_off_are_named_and_nothing_else(node: Node, until) -> None:
    # For some seconds, the API still shows the policy or the alarm of an earlier test.
    until(lambda: len(seen(node, "feature flags")) == 1)
    (line,) = seen(node, "feature flags")
    assert line.startswith("these feature flags are off: ")
    off = line.removeprefix("these feature flags are off: ").partition(". ")[0].split(", ")
    listed = node.ctl("list_feature_flags", "name", "state", "--no-table-headers").splitlines()
    disabled = {name for name, state in map(str.split, listed) if state == "disabled"}
    assert set(off) <= disabled
    assert off


@pytest.mark.nightly
def test_policies_that_take_away_what_is_relied_on_are_named(node: Node) -> None:
    # Given policies of somebody who meant all queues
    limits = '{"message-ttl": 60000, "overflow": "drop-head", "max-length-bytes": 1000000}'
    node.ctl("set_policy", "tidy", ".*", limits, "--apply-to", "queues")
    node.ctl("set_operator_policy", "short", "updates$", '{"delivery-limit": 3}')
    try:
        # Then each queue that loses by them is named with the policy and the key, and no other
        found = seen(
            node,
            *("message-ttl = 60000 on fluffle.updates:", "message-ttl = 60000 on fluffle.assign"),
            "tidy sets message-ttl = 60000 on fluffle.updates.rejected: the broker drops messages",
            "delivery-limit = 3 on fluffle.updates: the broker drops a message after",
            "overflow = drop-head on fluffle.updates: when the queue is full, the broker drops",
            "max-length-bytes = 1000000 on fluffle.updates: when the queue is full, the broker",
            "max-length-bytes = 1000000 on fluffle.assignments: when the queue is full, turns are",
        )
        assert not [line for line in found if "fluffle.events" in line]
    finally:
        node.ctl("clear_policy", "tidy")
        node.ctl("clear_operator_policy", "short")


@pytest.mark.nightly
def test_a_policy_is_named_before_the_queues_that_it_will_hold_for_are_there(
    node: Node, federation: str
) -> None:
    # Given policies for all, for streams alone, beneath another, and the operators' own
    policies = {
        "tidy": (".*", {"message-ttl": 60000, "max-length": 9}, "all", 1),
        "young": ("model", {"max-age": "1m"}, "queues", 0),
        "hidden": ("updates", {"expires": 600000}, "queues", 0),
        "else": ("submit$", {"alternate-exchange": "amq.fanout"}, "exchanges", 2),
    }
    short = json.dumps({"message-ttl": 5000, "delivery-limit": 3})
    for name, (pattern, limits, kind, priority) in policies.items():
        more = ("--apply-to", kind, "--priority", str(priority))
        node.ctl("set_policy", name, pattern, json.dumps(limits), *more)
    node.ctl("set_operator_policy", "short", "updates$", short, "--apply-to", "queues")
    try:
        # When somebody asks before the first run
        found = find_unsafe_settings(Management(api(node)), federation, "/")
        before = {line for line in found if line.startswith("policy")}
        with closing(RabbitMQBroker(node.url, federation).aggregator()) as port:
            assert port.lead(30)
        # Then that is what is found once the queues are there
        after = seen(node, *before, federation=federation)
        assert {line for line in after if line.startswith("policy")} == before
        assert any("tidy and short sets message-ttl = 5000" in line for line in before)
        assert any("young sets max-age = 1m" in line for line in before)
        assert not any("hidden" in line for line in before)
    finally:
        node.ctl("clear_operator_policy", "short")
        for name in policies:
            node.ctl("clear_policy", name)


@pytest.mark.parametrize("more", [{}, {"delivery-limit": -1}], ids=["ours", "no-limit"])
def test_the_limits_that_we_set_ourselves_are_no_danger(more: dict[str, int]) -> None:
    def read(path: str) -> dict[str, Any] | None:
        kind, _, queue = path.rpartition("/")
        ours = [policy for policy in policies_of(["fluffle"]) if re.search(policy.pattern, queue)]
        limits = {key: value for policy in ours for key, value in policy.limits.items()}
        return {"effective_policy_definition": limits | more} if kind == "queues/%2F" else None

    assert find_unsafe_settings(SimpleNamespace(read=read), "fluffle", "/") == []  # type: ignore[arg-type]


@pytest.mark.slow
def test_an_alarm_is_named(node: Node) -> None:
    node.ctl("set_vm_memory_high_watermark", "absolute", "1MB")
    try:
        seen(node, " has no memory left, so the broker accepts no messages")
    finally:
        node.ctl("set_vm_memory_high_watermark", "0.4")


@pytest.mark.slow
def test_an_alternate_exchange_is_named(node: Node) -> None:
    node.ctl("set_policy", "else", "submit$", '{"alternate-exchange": "amq.fanout"}')
    try:
        found = seen(node, "policy else gives fluffle.submit an alternate exchange")
        assert not [line for line in found if "fluffle.assign " in line]
    finally:
        node.ctl("clear_policy", "else")


def test_a_consumer_timeout_below_hold_s_is_named(node: Node) -> None:
    try:
        node.ctl("set_policy", "hurry", "updates$", '{"consumer-timeout": 5000}')
    except subprocess.CalledProcessError:
        pytest.skip("this server's policies have no consumer-timeout")
    try:
        seen(node, "consumer-timeout = 5000 on fluffle.updates: the aggregator may need more time")
    finally:
        node.ctl("clear_policy", "hurry")


@pytest.mark.slow
def test_who_may_not_look_hears_so(node: Node) -> None:
    node.ctl("add_user", "nobody", "secret")
    with pytest.raises(UserError, match="refused the user 'nobody'"):
        find_unsafe_settings(Management(api(node, "nobody:secret")), "fluffle", "/")
    nowhere = api_of("amqp://a:b%2F@127.0.0.1:9/")
    assert nowhere == "http://a:b%2F@127.0.0.1:15672"
    with pytest.raises(UserError, match="does not answer"):
        find_unsafe_settings(Management("http://a:b@127.0.0.1:9"), "fluffle", "/")


def test_replicas_at_an_older_machine_version_are_named() -> None:
    # As 4.3's quorum_status tells of a queue that an upgrade has left behind
    assert old_machines({"q on a": 8, "q on b": 8}, "4.3") == []
    (line,) = old_machines({"q on a": 8, "q on b": 7}, "4.2")
    assert "q on b (7)" in line
    (line,) = old_machines({"q on a": 4}, "4.3")
    assert "(the newest is 8): q on a (4)" in line
    assert old_machines({}, "3.10") == []


def test_several_nodes_of_a_release_that_does_not_outlive_one_are_named() -> None:
    (line,) = old_cluster("3.13", 3)
    assert "3 nodes of RabbitMQ 3.13" in line
    assert old_cluster("3.13", 1) == old_cluster("4.1", 3) == []
