"""The live page in a real browser, beside real processes on RabbitMQ."""

import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest

from fluffle.broker.admin.permissions import monitor_rights
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.topology import Topology
from fluffle.commands.status import folder_status
from fluffle.schemas.wire.run_status import OpenTurn, Participant, RunStatus
from tests.aggregator.scripted_sites import SiteFederation
from tests.browser import Browser
from tests.integration.processes import Start, verified, wait_for_version, wait_until
from tests.live_page import CUT_OFF, SHOWN, WIDER, seen, served, texts
from tests.live_page import browser as browser
from tests.live_page import window as window
from tests.monitor.crowded_run import MARKUP, write_crowd
from tests.node import Node
from tests.runs import write_run
from tests.toy import write_toy

pytestmark = pytest.mark.rabbitmq

#: What only the leader knows.
IN_HAND = ("at work", "open buffer", " of 6", "assignments", "last heartbeat", "In flight")
BY_VERSION = """
const along = document.getElementById('along');
along.value = 'version';
along.dispatchEvent(new Event('change'));
"""
AXIS = "return document.querySelector('#site-charts svg').textContent"
LEFT_OF_CHART = """
const svg = document.querySelector('#site-charts svg');
svg.scrollIntoView({block: 'center'});
const box = svg.getBoundingClientRect();
return [box.left + 5, box.top + box.height / 2];
"""


@pytest.mark.nightly
def test_the_page_moves_with_a_run_and_through_the_aggregators_kill(
    start: Start, browser: Browser, rabbitmq: Node, federation: str, tmp_path: Path
) -> None:
    # Given a run on RabbitMQ, and a page that was opened before there was one
    runs = tmp_path / "runs"
    runs.mkdir()
    experiment = write_toy(tmp_path / "toy")
    watch = start("watch", runs, "--port", 0)
    browser.open(served(watch))
    wait_until(lambda: "no run yet" in seen(browser), watch)
    where = ("--broker", rabbitmq.url, "--federation", federation)
    lead = (
        *("aggregator", experiment, *where, "--out", runs / "toy"),
        *("--set", "experiment.versions=40", "--set", "devices.delay_s=0.2"),
        *("--set", "evaluation.every_updates=0"),
    )
    aggregator = start(*lead)
    task = f"{tmp_path / 'toy' / 'clouds.py'}:Clouds"
    worker = start("worker", *where, "--task", task, "--slots", 2, "--simulate-devices")
    # Then the buffer that fills is seen, who is in flight, on whom, what waits, and who works
    wait_until(lambda: all(one in seen(browser) for one in IN_HAND), watch, aggregator, worker)
    # When it goes on, is killed, and started again
    wait_until(lambda: browser.evaluate(SHOWN)[0] >= 5, watch, aggregator, worker)
    aggregator.kill()
    aggregator.wait()
    wait_until(lambda: "The aggregator is gone since" in seen(browser), watch)
    wait_for_version(runs / "toy", 5)
    aggregator = start(*lead)
    # Then the page, which nobody has loaded again, shows it to its end
    wait_until(lambda: browser.evaluate(SHOWN) == [40, "finished"], watch)
    assert aggregator.wait() == 0, aggregator.output
    text = seen(browser)
    assert "started 2 times" in text
    assert str(folder_status(runs / "toy")["updates_counted"]) in text
    assert browser.console() == []


@pytest.mark.slow
def test_a_crowd_with_hostile_names_is_text_and_fits_a_phone(
    start: Start, browser: Browser, tmp_path: Path
) -> None:
    # Given a run of a thousand clients, whose workers have markup for names, in a folder that does
    write_crowd(tmp_path / "runs" / "<b>crowd", name=MARKUP)
    watch = start("watch", tmp_path / "runs", "--port", 0)
    url = served(watch)
    for width, scheme, paper in (
        (1280, "light", "rgb(246, 246, 247)"),
        (390, "dark", "rgb(22, 22, 24)"),
    ):
        size = {"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": width == 390}
        browser.command("Emulation.setDeviceMetricsOverride", **size)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        browser.command("Emulation.setEmulatedMedia", features=features)
        # When it is opened
        browser.open(url)
        wait_until(lambda: browser.evaluate(SHOWN) == [499, "stopped"], watch)
        # Then names are what they are, nothing is wider than the screen, and nothing was refused
        assert browser.evaluate("return document.querySelectorAll('img, h1 b').length") == 0
        names = browser.evaluate("return document.querySelector('#workers td').textContent")
        assert names.startswith(MARKUP)
        names = browser.evaluate("return document.querySelector('#machines td').textContent")
        assert names.startswith(MARKUP)
        assert browser.evaluate("return document.getElementById('name').textContent") == "<b>crowd"
        assert browser.evaluate("return document.querySelectorAll('figure').length") == 6
        assert browser.evaluate(WIDER) == 0
        assert browser.evaluate(CUT_OFF) == []
        colour = "return getComputedStyle(document.body).backgroundColor"
        assert browser.evaluate(colour) == paper
        assert browser.console() == []


@pytest.mark.slow
def test_a_finished_run_has_round_ticks_its_deciding_metric_and_no_time_left(
    start: Start, browser: Browser, tmp_path: Path
) -> None:
    metrics = {
        version: {"accuracy": accuracy, "mae": mae}
        for version, (accuracy, mae) in enumerate([(0.458, 1234.56), (0.8, 700.0), (0.917, 61.234)])
    }
    write_run(tmp_path / "run", metrics=metrics, experiment={"best_by": "lowest mae"})
    watch = start("watch", tmp_path / "run", "--port", 0)
    size = {"width": 1280, "height": 800, "deviceScaleFactor": 1, "mobile": False}
    browser.command("Emulation.setDeviceMetricsOverride", **size)
    browser.open(served(watch))
    wait_until(lambda: browser.evaluate(SHOWN) == [2, "finished"], watch)

    assert texts(browser, ".tile:nth-child(2) > *") == ["test mae", "61.23", "in version 2"]
    assert "left" not in seen(browser)
    assert texts(browser, "#lead figure:first-child .tick") == [
        *("0", "200", "400", "600", "800", "1,000", "1,200", "1,400"),
        *map(str, range(0, 21, 5)),
    ]
    assert texts(browser, "#charts figure:first-child .tick")[:4] == ["40%", "60%", "80%", "100%"]
    assert texts(browser, "#charts figure:first-child figcaption span") == ["91.70% in version 2"]
    assert texts(browser, "#lead .stale title") == [
        f"{c}: from version 0 into version 2" for c in "02"
    ]
    assert texts(browser, "#lead .lost title") == [
        "3: dropout after version 2",
        "4: failure after version 2",
    ]
    assert browser.console() == []


def write_sites(folder, accuracies):
    """A run whose sites share these accuracies from version 5 on, and lower ones before."""
    federation = SiteFederation(
        folder, [*accuracies], mode="cohort", evaluation={"every_updates": 0}
    )
    for version in range(1, 7):
        for site in accuracies:
            federation.train(site)
        for site, accuracy in accuracies.items():
            federation.share(site, accuracy=accuracy - max(0, 5 - version) / 20)
        federation.wait(10 * version)
    federation.die()


def test_sites_come_first_and_curves_answer_the_pointer(
    start: Start, browser: Browser, tmp_path: Path
) -> None:
    write_sites(tmp_path / "runs" / "earlier", {"north": 0.7, "south": 0.7, "west": 0.7})
    write_sites(tmp_path / "runs" / "wards", {"north": 0.92, "south": 0.9, "west": 0.47})
    watch = start("watch", tmp_path / "runs", "--port", 0)
    browser.open(f"{served(watch)}/#wards")
    wait_until(lambda: browser.evaluate(SHOWN)[0] == 6, watch)

    def legend(place):
        entries = f"[...document.querySelector('#{place} figure').querySelectorAll('li')]"
        return browser.evaluate(f"return {entries}.map(entry => entry.textContent)")

    text = seen(browser)
    assert text.index("Sites") < text.index("curves by") < text.index("Updates, newest")
    newest = [f"{site} in version 6" for site in ("north92.00%", "south90.00%", "west47.00%")]
    assert legend("site-charts") == newest
    browser.evaluate(BY_VERSION)
    assert browser.evaluate(AXIS).endswith("123456version")
    x, y = browser.evaluate(LEFT_OF_CHART)
    browser.command("Input.dispatchMouseEvent", type="mouseMoved", x=x, y=y)
    wait_until(lambda: legend("site-charts")[0] == "north72.00% in version 1", watch)
    browser.evaluate("document.querySelector('#compared input').click()")
    wait_until(lambda: len(legend("lead")) == 2, watch)
    assert legend("lead")[1] == "earlier70.00% in version 6"
    assert legend("site-charts")[0] == "north72.00% in version 1"
    assert browser.console() == []


@pytest.mark.timeout(600)
@pytest.mark.nightly
def test_a_federation_is_watched_from_its_broker_alone_and_through_its_loss(
    start: Start, browser: Browser, tmp_path: Path
) -> None:
    names, password = Topology("one"), "only-looks"
    with Node(tmp_path / "node") as node:
        # Given a run, and somebody who may only look
        node.ctl("add_user", "onlooker", password)
        mine = monitor_rights(names)
        node.ctl("set_permissions", "onlooker", mine.configure, mine.write, mine.read)
        (tmp_path / "password").write_text(password)
        where = ("--broker", f"amqp://onlooker@127.0.0.1:{node.tcp_port}/%2F")
        watch = start(
            *("watch", *where, "--password-file", tmp_path / "password", "--port", 0),
            *("--federation", "one"),
        )
        browser.open(served(watch))
        wait_until(lambda: "no aggregator has led" in seen(browser), watch)
        lead = ("--broker", node.url, "--federation", "one")
        experiment = write_toy(tmp_path / "toy")
        more = ("--set", "experiment.versions=60", "--set", "devices.delay_s=0.2")
        aggregator = start("aggregator", experiment, *lead, "--out", tmp_path / "run", *more)
        task = f"{tmp_path / 'toy' / 'clouds.py'}:Clouds"
        worker = start(
            *("worker", *lead, "--task", task, "--name", "alice", "--slots", 2),
            *("--simulate-devices", "--stay"),
        )
        evaluator = start("evaluator", *lead, "--task", task)
        of_leader = ("at work", "open buffer", " of 6", "alice", "RabbitMQ", "accuracy")
        wait_until(
            lambda: all(one in seen(browser) for one in of_leader),
            *(watch, aggregator, worker, evaluator),
        )
        # When the broker dies, and comes back
        node.kill()
        wait_until(lambda: "away" in seen(browser), watch)
        node.start()
        wait_until(lambda: "away" not in seen(browser), watch)
        # Then the page, which nobody has loaded again, shows the run's end, and nobody's password
        wait_until(lambda: browser.evaluate(SHOWN) == [60, "finished"], watch)
        assert aggregator.wait() == 0, aggregator.output
        verified(start, tmp_path / "run")
        page = browser.evaluate("return document.documentElement.outerHTML")
        command = Path(f"/proc/{watch.process.pid}/cmdline").read_text()
        for text in (page, command, watch.output):
            assert password not in text
        assert browser.console() == []


@pytest.mark.slow
def test_what_an_aggregator_shows_is_text(
    start: Start, browser: Browser, rabbitmq: Node, federation: str
) -> None:
    # Given a page of two federations
    watch = start(
        *("watch", "--broker", rabbitmq.url, "--port", 0),
        *("--federation", f"{federation}-none,{federation}"),
    )
    browser.open(served(watch))
    wait_until(lambda: "no aggregator has led" in seen(browser), watch)
    # When one of them is led by somebody who has markup for names, and is chosen by its address
    leader = RabbitMQBroker(rabbitmq.url, federation).aggregator()
    with closing(leader):
        assert leader.lead(60.0)

        def shown() -> bool:
            leader.show(hostile().body())
            return seen(browser).count(MARKUP) >= 6

        browser.open(f"{served(watch)}/#federation%20{federation}")
        wait_until(shown, watch)
    # Then it is text
    assert f"40 %, {MARKUP}" in seen(browser)
    assert browser.evaluate("return document.querySelectorAll('img').length") == 0
    assert browser.console() == []


def hostile() -> RunStatus:
    """Markup wherever a snapshot has a text."""
    return RunStatus(
        **{"run_id": MARKUP, "epoch": 1, "at": time.time(), "name": MARKUP, "task": MARKUP},
        **{"strategy": MARKUP, "mode": MARKUP, "clients": 1, "phase": MARKUP, "broker": MARKUP},
        **{"version": 1, "of_versions": 9, "counted": 0, "elapsed_s": 1.0, "host": MARKUP},
        **{"trigger": MARKUP, "filled": 0, "goal": 1, "buffered": 0, "workers": 1, "slots": 0},
        **{"in_flight": 1, "concurrency": 1},
        turns=[OpenTurn(client=MARKUP, version=0, for_s=1.0, worker=MARKUP)],
        present=[
            Participant(name=MARKUP, slots=1, heard_at=time.time(), transfer=f"40 %, {MARKUP}")
        ],
    )


@pytest.mark.slow
def test_a_folder_that_goes_while_it_is_watched_leaves_a_page(
    start: Start, browser: Browser, tmp_path: Path
) -> None:
    # Given
    folder = write_crowd(tmp_path / "runs" / "crowd", clients=10, versions=5)
    watch = start("watch", folder, "--port", 0)
    browser.open(served(watch))
    wait_until(lambda: browser.evaluate(SHOWN)[1] == "stopped", watch)
    # When it is deleted, and comes again
    shutil.rmtree(tmp_path / "runs")
    wait_until(lambda: "no run" in seen(browser), watch)
    write_crowd(folder, clients=10, versions=7)
    # Then
    wait_until(lambda: browser.evaluate(SHOWN) == [6, "stopped"], watch)
    assert browser.console() == []
