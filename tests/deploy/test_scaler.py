"""The rule that scales workers, on recorded runs: benchmarks/scaler with the manifests' values."""

import importlib.util
import json
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import pika
import pytest
import yaml

from fluffle.broker.admin.management_api import Management
from fluffle.broker.topology import Topology
from tests.docs import ROOT
from tests.node import Node

FOLDER = ROOT / "benchmarks" / "scaler"
PATIENCE_S = 60.0


@pytest.fixture
def scaler(monkeypatch: pytest.MonkeyPatch) -> Any:
    """The script as a module; it finds the files beside it as when it is run."""
    monkeypatch.setattr(sys, "path", [str(FOLDER), *sys.path])
    spec = importlib.util.spec_from_file_location("scaler_measure", FOLDER / "measure.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "scaler_measure", module)
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize("stretch", [0.2, 1.0, 2.0])
@pytest.mark.parametrize("run", ["concurrent", "rounds"])
def test_workers_go_from_0_to_10_to_0_and_no_turn_is_cut_off(
    scaler: Any, run: str, stretch: float
) -> None:
    # Given a recorded run, its turns as long as they were, shorter and longer
    turns = scaler.turns_of(run)
    for turn in turns:
        turn.took_s *= stretch
        turn.gap_s *= stretch
    rules, grace = scaler.rules_of_manifest(), scaler.grace_of_manifest()
    assert max(turn.took_s for turn in turns) < grace
    # When workers come and go by the manifests' values
    outcome = scaler.Replay(turns, rules, grace_s=grace).run()
    # Then there were none, ten, and none, and nobody was called back who had been sent away
    numbers = [number for _, number in outcome.replicas]
    assert (numbers[0], max(numbers), numbers[-1]) == (0, 10, 0)
    assert outcome.returns == 0
    # And no turn was lost, and the last worker left when the queue had been empty for a while
    assert outcome.cut == 0
    assert rules.cooldown_s <= outcome.zero_s - outcome.ended_s <= rules.cooldown_s + 20
    # And it took hardly longer than with ten workers from the start
    fixed = scaler.Replay(turns, rules, grace_s=grace, fixed=10).run()
    assert fixed.ended_s <= outcome.ended_s <= fixed.ended_s + 300


@pytest.mark.parametrize(
    ("change", "grace_s"),
    [
        ({"window_s": 300}, 3600),  # the HPA's default
        ({"count_unacked": False}, 3600),
        ({"largest": 4}, 3600),
        ({"window_s": 300}, 30),  # Kubernetes' default grace period
    ],
)
def test_values_that_are_wrong_show(scaler: Any, change: dict[str, Any], grace_s: float) -> None:
    # Given synchronous rounds, and one value other than in the manifests
    turns = scaler.turns_of("rounds")
    rules = replace(scaler.rules_of_manifest(), **change)
    # When they are replayed
    outcome = scaler.Replay(turns, rules, grace_s=grace_s).run()
    # Then it is not 0, 10, 0 without a turn cut off
    once = outcome.returns == 0 and outcome.replicas[-1][1] == 0
    assert not (once and outcome.peak == 10 and outcome.cut == 0)
    if grace_s < 3600:
        assert outcome.cut > 0


def test_a_worker_is_not_taken_for_idle_before_its_longest_turn_is_over(scaler: Any) -> None:
    rules = scaler.rules_of_manifest()
    # The HPA takes no window beyond an hour
    assert rules.window_s == scaler.grace_of_manifest() == 3600


def test_the_arithmetic_is_the_documented_one(scaler: Any) -> None:
    # Given one message a replica, up to 100, scaling down at once
    rules = replace(scaler.rules_of_manifest(), largest=100, window_s=0, cooldown_s=300)
    autoscaler = sys.modules["replay"].Autoscaler(rules)
    # Then KEDA wakes it up, and the HPA adds four or doubles in 15 s, and divides and rounds up
    assert autoscaler.sync(0, 50, 0) == 0
    assert autoscaler.poll(0, 50, 0) == 1
    assert [autoscaler.sync(15, 50, 1), autoscaler.sync(30, 50, 5)] == [5, 10]
    assert [autoscaler.sync(45, 50, 10), autoscaler.sync(60, 50, 20)] == [20, 40]
    assert autoscaler.sync(75, 50, 40) == 50
    # And 10 % more or less is nothing, and the HPA leaves one
    assert autoscaler.sync(90, 46, 50) == 50
    assert autoscaler.sync(105, 44, 50) == 44
    assert autoscaler.sync(120, 0, 44) == 1
    # And KEDA sends the last away when it was idle for the cooldown, not before
    assert autoscaler.poll(130, 1, 1) == 1
    assert [autoscaler.poll(430, 0, 1), autoscaler.poll(431, 0, 1)] == [1, 0]


def test_what_is_not_known_is_not_replayed_as_if_it_were(scaler: Any) -> None:
    text = (ROOT / "deploy" / "kubernetes" / "components" / "keda" / "scaler.yaml").read_text()
    (manifest,) = [one for one in yaml.safe_load_all(text) if one["kind"] == "ScaledObject"]
    manifest["spec"]["idleReplicaCount"] = 0
    with pytest.raises(ValueError, match="idleReplicaCount"):
        scaler.Rules.of(manifest)


@pytest.mark.nightly
@pytest.mark.rabbitmq
def test_who_may_only_look_is_told_of_turns_that_are_being_trained(
    server: Node, tmp_path: Path
) -> None:
    # Given the user of docs/kubernetes.md, who has no rights but to look
    rights = {"configure": "^$", "write": "^$", "read": "^$"}
    admin = urlsplit(server.url)
    where = urlsplit(server.management_url).netloc
    Management(f"http://{admin.username}:{admin.password}@{where}").take(
        {
            "users": [{"name": "keda", "password": "secret", "tags": "monitoring"}],
            "permissions": [{"user": "keda", "vhost": "/", **rights}],
        }
    )
    # And three turns, one of them in a worker's hands
    queue = Topology().assignments
    with pika.BlockingConnection(pika.URLParameters(server.url)) as connection:
        channel = connection.channel()
        channel.queue_declare(queue.name, durable=True, arguments=dict(queue.arguments))
        channel.confirm_delivery()
        for number in range(3):
            channel.basic_publish("", queue.name, json.dumps(number).encode())
        assert channel.basic_get(queue.name)[0] is not None
        # When it asks what KEDA asks (with protocol http)
        keda = Management(f"http://keda:secret@{where}")
        path = f"queues/{quote('/', safe='')}/{queue.name}"
        deadline = time.monotonic() + PATIENCE_S
        while (answer := keda.read(path)).get("messages_ready") != 2:
            assert time.monotonic() < deadline, answer
            connection.sleep(0.5)
        # Then it counts all three
        assert answer["messages"] == 3
