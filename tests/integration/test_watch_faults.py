"""What the live page and the report say in a real browser when something goes wrong."""

import json
import re
import shlex
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from fluffle.broker import Envelope
from fluffle.broker.admin.federation_state import read_last_status
from fluffle.broker.admin.permissions import monitor_rights
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.topology import Topology
from fluffle.commands.status import broker_status, folder_status
from fluffle.report.page import write_report
from fluffle.schemas import Event
from fluffle.schemas.wire.run_status import RESTS
from fluffle.schemas.wire.update_facts import SiteHealth
from tests.aggregator.growing_sites import SLOPES, GrowingSites
from tests.broker.tls import Certificates, SecureNode
from tests.browser import Browser
from tests.integration.processes import Start, version, wait_for_version, wait_until
from tests.live_page import SHOWN, check_fits, seen, served, texts
from tests.live_page import browser as browser
from tests.live_page import window as window
from tests.monitor.crowded_run import MARKUP
from tests.monitor.snapshots import snapshot
from tests.node import Node
from tests.runs import write_run
from tests.toy import SLOW, TASK
from tests.tunnel import ssh_tunnel

pytestmark = pytest.mark.slow

LONG = "University Hospital of the North, Department {} for Internal Medicine and Cardiology"
NAMES = [
    LONG.format("A"),
    LONG.format("B"),
    MARKUP,
    "北京大学第三医院心血管内科" * 3,
    "$x_1$",
    "Bo",
]
TASKS = f"""
from pathlib import Path

from fluffle.worker.data.described_arrays import Description, described

class Named(Slow):
    def owners(self):
        return described(np.arange(450) % 6, Description(clients={tuple(NAMES)!r}))

class Diverging(Clouds):
    def __init__(self, clients, partition, seed, bad="nan", in_training=False):
        super().__init__(clients, partition, seed)
        self.bad, self.in_training = float(bad), in_training

    def train(self, weights, client, rng, state):
        weights["b"] += self.bad if self.in_training and weights["b"][0] > 2 else 1
        return weights, 10, {{}}, {{}}

    def evaluate(self, weights):
        far = float(weights["b"][0])
        return {{"loss": self.bad if far > 9 else 10 - far, "accuracy": 0.5}}

class Stuck(Clouds):
    def train(self, weights, client, rng, state):
        while Path(__file__).with_name("stuck").exists():
            time.sleep(0.05)
        time.sleep(0.2)
        return super().train(weights, client, rng, state)
"""
CHOOSE = """
const list = document.getElementById('runs');
list.value = {};
list.dispatchEvent(new Event('change'));
"""
#: The share of a figure's width that its first axes have.
AXES = """
const width = selector => document.querySelector(selector).getBoundingClientRect().width;
return width('#response-times [id$=axes_1] [id*=patch]') / width('#response-times svg');
"""
#: Where the timeline has the line of the newest version, as a share of its width.
NEWEST_VERSION = """
const svg = document.querySelector('#lead figure:last-child svg');
return [...svg.querySelectorAll('.grid')].at(-1).x1.baseVal.value / svg.viewBox.baseVal.width;
"""
CURVE = "return document.querySelector('#lead .curve')?.getBBox().width ?? 0"


def experiment_of(folder: Path, task: str, more: str = "", parameters: str = "{}") -> Path:
    (folder / "clouds.py").write_text(TASK + SLOW + TASKS)
    file = folder / "experiment.toml"
    file.write_text(
        f'[experiment]\nversions = 100000\n[task]\nname = "clouds.py:{task}"\nclients = 6\n'
        f"parameters = {parameters}\n[aggregation]\nquorum = 3\n[evaluation]\nevery_updates = 6\n"
        f"{more}"
    )
    return file


def status(browser: Browser) -> str:
    return str(browser.evaluate(SHOWN)[1])


def notices(browser: Browser) -> str:
    return " ".join(texts(browser, "#notices p"))


@pytest.mark.nightly
def test_a_simulation_from_before_its_folder_through_a_kill_to_its_report(
    start: Start, browser: Browser, tmp_path: Path
) -> None:
    # Given a page that is older than the folder
    folder = tmp_path / "runs" / "named"
    watch = start("watch", folder.parent, "--port", 0)
    browser.open(served(watch))
    wait_until(lambda: f"no run yet in {folder.parent}" in notices(browser), watch)
    # When clients with names train, in no virtual time
    experiment = experiment_of(tmp_path, "Named", '[partition]\nkind = "natural"\n')
    run = start("run", experiment, "--clock", "virtual", "--slots", 1, "--out", folder)
    wait_until(lambda: browser.evaluate(SHOWN)[0] >= 4 and browser.evaluate(CURVE), watch, run)
    # Then there is a curve over the versions, and names that differ
    assert browser.evaluate(CURVE) > 100
    assert texts(browser, "#lead figure:first-child text")[-1] == "version"
    rows = "[...document.querySelectorAll('#lead text:has(title)')]"
    labels = browser.evaluate(f"return {rows}.map(one => one.firstChild.data)")
    assert len({*labels}) == 6
    assert {"Bo", "$x_1$"} <= {*labels}
    assert MARKUP in texts(browser, "#recent td")
    # When the run is killed
    run.kill()
    run.wait()
    wait_until(lambda: status(browser) == "interrupted", watch)
    check_fits(browser)
    (command,) = texts(browser, "#notices code")
    assert command in folder_status(folder)["waits"]
    assert browser.console() == []
    # Then the report says the same, and names leave room for its figures
    browser.open(write_report([folder], tmp_path / "report"))
    assert "interrupted" in texts(browser, "#facts td")
    assert command in seen(browser)
    assert browser.evaluate(AXES) > 0.35
    assert "Bo" in texts(browser, "#response-times text")
    check_fits(browser)
    # And the command continues the run
    browser.open(served(watch))
    words = shlex.split(command)
    last = version(folder) + 1
    run = start(*words[words.index("run") :], "--set", f"experiment.versions={last}")
    wait_until(lambda: browser.evaluate(SHOWN) == [last, "finished"], watch)
    assert (notices(browser), run.wait()) == ("", 0)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("parameters", "value"),
    [
        ('{bad = "nan"}', "not finite"),
        pytest.param('{bad = "inf"}', "not finite", marks=pytest.mark.nightly),
        ('{bad = "inf", in_training = true}', "in version"),
    ],
)
def test_a_run_that_has_diverged_shows_no_earlier_loss_as_its_last(
    start: Start, browser: Browser, tmp_path: Path, parameters: str, value: str
) -> None:
    experiment = experiment_of(tmp_path, "Diverging", parameters=parameters)
    watch = start("watch", tmp_path / "run", "--port", 0)
    assert start("run", experiment, "--clock", "virtual", "--out", tmp_path / "run").wait()
    browser.open(served(watch))
    wait_until(lambda: status(browser) == "failed", watch)
    _, shown, last = texts(browser, ".tile:nth-child(2) > *")
    assert value in last
    assert "diverged" in (shown if value == "not finite" else last)
    assert (shown == "diverged") == (value == "not finite")  # a measured value is never hidden
    check_fits(browser)
    browser.open(write_report([tmp_path / "run"], tmp_path / "report"))
    (row,) = [one for one in texts(browser, "#facts tr") if "loss at the end" in one]
    assert "A cross marks where a run has diverged." in seen(browser)
    assert "diverged" in row
    assert value in row


@pytest.mark.rabbitmq
def test_the_page_follows_workers_the_evaluator_and_aggregators_as_they_die(
    start: Start, browser: Browser, rabbitmq: Node, federation: str, tmp_path: Path
) -> None:
    folder = tmp_path / "run"
    where = ("--broker", rabbitmq.url, "--federation", federation)
    lead = ("aggregator", experiment_of(tmp_path, "Stuck"), *where, "--out", folder)
    task = ("--task", f"{tmp_path / 'clouds.py'}:Stuck")
    watch = start("watch", folder, "--port", 0)
    aggregator = start(*lead)
    worker = start("worker", *where, *task, "--name", "alice", "--slots", 2)
    browser.open(served(watch))
    # A run without an evaluator, and with a worker that holds turns
    wait_for_version(folder, 1, aggregator, worker)
    (tmp_path / "stuck").touch()
    wait_until(lambda: "alice" in texts(browser, "#turns td"), watch, aggregator, worker)
    assert texts(browser, "#connected") == ["· 1 connected"]
    check_fits(browser)
    # The worker is killed
    worker.kill()
    wait_until(lambda: "No worker is connected" in notices(browser), watch, aggregator)
    assert "alice" not in texts(browser, "#turns td")
    assert texts(browser, "#connected") == ["· 0 connected"]
    assert texts(browser, "#workers td")[:2] == ["alice", "gone"]
    assert re.search(r"(\d) of 6, \1 waiting for a worker", seen(browser))
    wait_until(lambda: "No evaluator has joined" in notices(browser), watch, aggregator)
    # The timeline goes on without versions
    before = browser.evaluate(NEWEST_VERSION)
    wait_until(lambda: browser.evaluate(NEWEST_VERSION) < before, watch, aggregator)
    check_fits(browser)
    # The aggregator is killed, too
    aggregator.kill()
    wait_until(lambda: status(browser) == "interrupted", watch)
    assert len(texts(browser, "#notices p")) == 1
    assert "The aggregator is gone since 20" in notices(browser)
    assert "waiting for a worker" not in seen(browser)
    wait_until(lambda: broker_status(rabbitmq.url, federation)["live"]["lapse"] == "interrupted")
    check_fits(browser)
    # All come back
    (tmp_path / "stuck").unlink()
    team = [start(*lead), start("worker", *where, *task), start("evaluator", *where, *task)]
    wait_until(lambda: browser.evaluate(CURVE) and status(browser) == "running", watch, *team)
    wait_until(lambda: not re.search("worker|evaluator", notices(browser)), watch, *team)
    assert browser.console() == []


@pytest.mark.rabbitmq
def test_two_killed_workers_are_named_at_the_top_and_held_no_longer(
    start: Start, browser: Browser, rabbitmq: Node, federation: str, tmp_path: Path
) -> None:
    folder = tmp_path / "run"
    where = ("--broker", rabbitmq.url, "--federation", federation)
    unmeasured = ("--set", "evaluation.every_updates=0")
    watch = start("watch", folder, "--port", 0)
    experiment = experiment_of(tmp_path, "Stuck")
    aggregator = start("aggregator", experiment, *where, *unmeasured, "--out", folder)
    task = ("--task", f"{tmp_path / 'clouds.py'}:Stuck", "--slots", 1)
    team = {name: start("worker", *where, *task, "--name", name) for name in ("a", "b", "c")}

    def machines() -> dict[str, dict[str, Any]]:
        return {row["machine"]: row for row in folder_status(folder)["machines"]}

    browser.open(served(watch))
    wait_for_version(folder, 1, aggregator, *team.values())
    wait_until(lambda: sum(row["updates"] > 0 for row in machines().values()) == 3, aggregator)
    team["a"].kill()
    team["b"].kill()
    wait_until(lambda: "The workers a and b are gone" in notices(browser), watch, aggregator)
    assert "The workers a and b are gone" in folder_status(folder)["lost_workers"]
    wait_for_version(folder, version(folder) + 2, aggregator, team["c"])
    before = machines()
    wait_until(lambda: machines()["c"]["hours"] > before["c"]["hours"], aggregator)
    assert all(machines()[name]["hours"] == before[name]["hours"] for name in "ab")
    faults = "#machines td[data-heading=faults]"
    wait_until(lambda: texts(browser, faults) == ["1", "1", "0"], watch)
    assert browser.console() == []


@pytest.mark.rabbitmq
@pytest.mark.nightly
def test_a_frozen_leader_is_silent_until_a_standby_takes_over(
    start: Start, browser: Browser, rabbitmq: Node, federation: str, tmp_path: Path
) -> None:
    folder = tmp_path / "run"
    where = ("--broker", rabbitmq.url, "--federation", federation)
    lead = ("aggregator", experiment_of(tmp_path, "Stuck"), *where, "--out", folder)
    watch = start("watch", folder, "--port", 0)
    leader = start(*lead)
    browser.open(served(watch))
    wait_until(lambda: "at work" in texts(browser, "#health")[0], watch, leader)
    standby = start(*lead)
    wait_until(lambda: "waits to take over" in standby.output, standby)
    leader.kill(signal.SIGSTOP)
    wait_until(lambda: status(browser) == "silent", watch)
    assert folder_status(folder)["lapse"] == "silent"
    assert "in flight" not in " ".join(texts(browser, "#meters"))
    leader.kill()
    wait_until(lambda: "at work · started 2 times" in seen(browser), watch, standby)
    standby.kill(signal.SIGTERM)
    wait_until(lambda: status(browser) == "stopped", watch)
    # A server that freezes closes no connection
    watch.kill(signal.SIGSTOP)
    wait_until(lambda: status(browser) == "no connection")
    watch.kill(signal.SIGCONT)
    wait_until(lambda: status(browser) == "stopped", watch)


@pytest.mark.nightly
def test_through_a_tunnel_the_choice_outlasts_other_runs_the_tunnel_and_the_server(
    start: Start, browser: Browser, tmp_path: Path
) -> None:
    runs = tmp_path / "runs"
    write_run(runs / "a" / "same", metrics={2: {"accuracy": 0.11}})
    write_run(runs / "a" / "other")
    watch = start("watch", runs, "--port", 0)
    url = served(watch)

    def shows_the_choice() -> bool:
        return status(browser) == "finished" and "11.00%" in seen(browser)

    with ssh_tunnel(url) as tunnel:
        browser.open(tunnel.url)
        wait_until(lambda: status(browser) == "finished", watch)
        browser.evaluate(CHOOSE.format(json.dumps("a/same")))
        wait_until(shows_the_choice, watch)
        write_run(runs / "b" / "same")
        wait_until(lambda: len(texts(browser, "#runs option")) == 4, watch)
        assert shows_the_choice()

        tunnel.cut()
        wait_until(lambda: status(browser) == "no connection")
        tunnel.open()
        wait_until(shows_the_choice, watch)

        watch.kill(signal.SIGINT)
        watch.wait()
        wait_until(lambda: "lost its own server" in notices(browser))
        assert "aggregator" not in seen(browser)
        check_fits(browser)
        watch = start("watch", runs, "--port", url.rpartition(":")[2])
        wait_until(shows_the_choice, watch)
        assert notices(browser) == ""

        shutil.rmtree(runs / "a" / "same")
        wait_until(lambda: "There is no run a/same" in notices(browser), watch)
        (runs / "a" / "same").mkdir()
        (runs / "a" / "same" / "ledger.sqlite").write_text("no database" * 100)
        wait_until(
            lambda: re.search("a/same cannot be shown.*not a ledger", notices(browser)), watch
        )
        assert "a/same · unreadable" in texts(browser, "#runs option")


@pytest.mark.nightly
@pytest.mark.rabbitmq
def test_a_user_who_can_only_read_watches_over_tls_and_blames_the_right_one(
    start: Start, browser: Browser, tmp_path: Path
) -> None:
    (tmp_path / "tls").mkdir()
    certificates = Certificates(tmp_path / "tls")
    (tmp_path / "password").write_text("only-looks")
    with SecureNode(certificates, mutual=False) as node:
        rights = monitor_rights(Topology("fluffle"))
        node.add_user("onlooker", "only-looks", rights.configure, rights.write, rights.read)
        reads = (
            *("--broker", f"amqps://onlooker@{node.address}/%2F"),
            *("--password-file", tmp_path / "password", "--tls-ca", certificates.file("ca.pem")),
        )
        watch = start("watch", *reads, "--port", 0)
        where = ("--broker", node.url)
        task = ("--task", f"{tmp_path / 'clouds.py'}:Stuck")
        experiment = experiment_of(tmp_path, "Stuck")
        aggregator = start("aggregator", experiment, *where, "--out", tmp_path / "run")
        team = [start(role, *where, *task, "--name", role) for role in ("worker", "evaluator")]
        browser.open(served(watch))
        wait_until(lambda: browser.evaluate(CURVE), watch, aggregator, *team)
        wait_until(lambda: "worker" in texts(browser, "#workers td"), watch)
        assert browser.evaluate(SHOWN)[0] <= version(tmp_path / "run")
        check_fits(browser)

        aggregator.kill()
        wait_until(lambda: status(browser) == "interrupted", watch)
        assert "The aggregator is gone since" in notices(browser)
        assert "worker" not in texts(browser, "#workers td")
        told = start("status", *reads, "--json")
        assert told.wait() == 0, told.output
        assert told.summary()["broker"]["live"]["lapse"] == "interrupted"
        check_fits(browser)

        node.kill()
        wait_until(lambda: status(browser) == "unknown", watch)
        assert "aggregator is" not in notices(browser)
        check_fits(browser)
    assert "only-looks" not in browser.evaluate("return document.documentElement.outerHTML")
    assert browser.console() == []


def test_an_endless_run_rests_calmly_and_names_a_site_that_keeps_an_older_version(
    start: Start, browser: Browser, tmp_path: Path
) -> None:
    watch = start("watch", tmp_path / "shops", "--port", 0)
    run = GrowingSites(tmp_path / "shops", 2)
    run.shops["shop-1"].fault = lambda fields: fields.update(version_in_use=0)
    run.learn()
    for name in run.shops:
        run.tell(name, "joined")
    health = SiteHealth(rows=1200, version_in_use=7, bad_rows=0)
    beat = Event(run=run.coordinator.run, kind="heartbeat", worker="shop-0", health=health)
    run.worker.emit(Envelope.of(beat))
    browser.open(served(watch))
    wait_until(
        lambda: run.settle() or texts(browser, "#status.calm, .notice.calm") == ["resting", RESTS],
        watch,
    )
    assert "shop-1 still uses version 0" in notices(browser)
    cells = ["shop-0", "1,200", "–", "0", "–", "7"]
    wait_until(lambda: run.settle() or texts(browser, "#site-health td") == cells, watch)
    assert " left" not in seen(browser)
    check_fits(browser)
    run.append("shop-0", 5000, -SLOPES)
    wait_until(lambda: run.settle() or status(browser) == "running", watch)
    assert browser.console() == []


@pytest.mark.nightly
@pytest.mark.rabbitmq
@pytest.mark.parametrize(
    ("ahead_s", "is_silent"), [(-3600, False), pytest.param(3600, True, marks=pytest.mark.nightly)]
)
def test_the_status_on_a_broker_does_not_depend_on_the_leaders_clock(
    rabbitmq: Node, federation: str, tmp_path: Path, ahead_s: int, is_silent: bool
) -> None:
    broker = RabbitMQBroker(rabbitmq.url, federation, "aggregator")
    with closing(broker.aggregator(tmp_path)) as port, ThreadPoolExecutor(1) as reader:
        wait_until(lambda: port.lead(1.0))

        def beat() -> None:
            port.show(snapshot().model_copy(update={"at": time.time() + ahead_s}).body())

        wait_until(lambda: beat() or read_last_status(rabbitmq.url, federation))
        told = reader.submit(broker_status, rabbitmq.url, federation)
        wait_until(lambda: (not is_silent and beat()) or told.done())
    live = told.result()["live"]
    assert (live["status"], live["lapse"]) == ("running", "silent" if is_silent else None)
