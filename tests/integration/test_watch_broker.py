"""The live page of a folder and of a broker, while the broker fails. Also for RabbitMQ 4."""

import json
import time
from pathlib import Path

import pytest

from fluffle.broker.admin.permissions import monitor_rights
from fluffle.broker.topology import Topology
from fluffle.schemas.wire.run_status import LIVE
from tests.browser import Browser
from tests.forked import fluffle
from tests.integration.processes import Start, version, wait_for_version, wait_until
from tests.live_page import SHOWN, seen, served, texts
from tests.live_page import browser as browser
from tests.live_page import window as window
from tests.monitor.named_wards import NAMES, write_wards
from tests.node import Node

pytestmark = [pytest.mark.slow, pytest.mark.rabbitmq]


def test_the_page_names_clients_then_the_result_and_the_broker_when_it_fails(
    start: Start, browser: Browser, tmp_path: Path
) -> None:
    folder = tmp_path / "run"
    experiment = write_wards(tmp_path, 4, "versions = 100000")
    (tmp_path / "slow").touch()
    task = ("--task", f"{tmp_path / 'wards.py'}:Wards", "--stay")

    def names_the_broker(why: str) -> None:
        wait_until(lambda: why in " ".join(texts(browser, "#notices p")), watch, aggregator)
        since = time.time()  # the aggregator waits inside a call, and must still be heard
        wait_until(lambda: json.loads((folder / LIVE).read_bytes())["at"] > since + 2, aggregator)
        assert browser.evaluate(SHOWN)[1] == "running"
        assert texts(browser, "#health span")[0] == "aggregator without a broker"
        assert why in " ".join(fluffle("status", folder).stdout.split())

    with Node(users={"onlooker": ("only-looks", monitor_rights(Topology("fluffle")))}) as node:
        where = ("--broker", node.url)
        reads = ("--broker", node.url_with_login("onlooker", "only-looks"))
        watch = start("watch", folder, *reads, "--port", 0)
        short = ("--set", "experiment.patience=3", "--set", "partition.kind=iid")
        first = start("aggregator", experiment, *where, *short, "--out", tmp_path / "short")
        team = [start(role, *where, *task) for role in ("worker", "evaluator")]
        # The broker alone tells the result of a run that patience has stopped
        browser.open(f"{served(watch)}/#federation%20fluffle")
        wait_until(lambda: browser.evaluate(SHOWN)[1] == "finished", watch, *team)
        tile = ["validation accuracy", "90.62%", "in version 3, the result"]
        assert texts(browser, ".tile:nth-child(2) > *") == tile
        assert first.wait() == 0, first.output
        assert "43.75" not in first.output
        # Clients have their names while the next run goes on
        aggregator = start("aggregator", experiment, *where, "--out", folder)
        browser.open(f"{served(watch)}/#run")
        for table in ("#turns td", "#recent td"):
            wait_until(lambda t=table: NAMES[3] in texts(browser, t), watch, aggregator, *team)
        assert "aggregator at work · RabbitMQ " in seen(browser)
        # The broker accepts nothing for a while
        node.run_out_of_memory()
        names_the_broker("waits for RabbitMQ: the broker has no memory or disk space left")
        node.ctl("set_vm_memory_high_watermark", "0.9")
        wait_for_version(folder, version(folder) + 2, aggregator, *team)
        wait_until(lambda: "waits for RabbitMQ" not in seen(browser), watch, aggregator)
        node.kill()
        names_the_broker("waits for RabbitMQ: there is no connection to the broker at 127.0.0.1")
    assert browser.console() == []
