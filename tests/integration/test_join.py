"""Programs take part with ``fl.join``, in runs of a real aggregator that has no task."""

import operator
import subprocess
import sys
import threading
from contextlib import closing
from functools import partial
from multiprocessing.pool import ThreadPool
from pathlib import Path

import numpy as np
import pika
import pytest

import fluffle as fl
from fluffle.aggregator.ledger.facts.history import history
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.broker.topology import EVENTS, Topology
from fluffle.commands.status import folder_status
from fluffle.helper.ledger import HelperLedger
from tests.docs import blocks
from tests.documentation.api_examples import WITH_BROKER, check_output
from tests.integration.processes import PATIENCE_S, verified, wait_until
from tests.proxy import Proxy

pytestmark = pytest.mark.slow

ROUNDS = ("participation.mode=cohort", "aggregation.strategy=fedavg")
PAGE = Path(__file__).parents[2] / "docs" / "join.md"


class Centre:
    def __init__(self, start, url, federation, folder):
        self.start, self.url, self.federation, self.folder = start, url, federation, folder
        self.out = folder / "run"

    def lead(self, *keys, sites=("a",), versions=2, more=(), tables=""):
        file = self.folder / "experiment.toml"
        file.write_text(f"participation.residents = {list(sites)}\n{tables}")
        settings = [f"--set={key}" for key in (f"experiment.versions={versions}", *keys)]
        where = "--broker", self.url, "--federation", self.federation, "--out", self.out
        self.aggregator = self.start("aggregator", file, *where, "--json", *settings, *more)
        wait_until(lambda: " version " in self.aggregator.output, self.aggregator)

    def join(self, name="a", url=None, **arguments):
        arguments.setdefault("weights", {"w": np.zeros(2, np.float32)})
        return fl.join(url or self.url, name=name, federation=self.federation, **arguments)

    def summary(self):
        assert self.aggregator.wait() == 0, self.aggregator.output
        return self.aggregator.summary()

    def losses(self):
        with open_ledger(self.out) as ledger:
            return [row["loss"] for row in history(ledger) if "loss" in row]


@pytest.fixture
def centre(start, rabbitmq, federation, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    return Centre(start, rabbitmq.url, federation, tmp_path)


def add(federation, step, examples=10, **more):
    """Adds a step to each model, in place. Returns the result."""
    for model in federation:
        model.weights["w"] += step
        federation.send(model.weights, examples=examples, **more)
    return federation.result


def in_parallel(*programs):
    with ThreadPool(len(programs)) as pool:  # its threads cannot keep a failed test from ending
        return pool.map_async(operator.call, programs).get(PATIENCE_S)


def test_two_loops_make_the_weighted_mean_and_its_figures(centre, no_warning):
    def client(name, step, examples, **arguments):
        with centre.join(name, **arguments) as federation:
            return add(federation, step, examples, evaluation={"loss": step})

    centre.lead(*ROUNDS, sites=("a", "b"), versions=3)
    results = in_parallel(lambda: client("a", 1, 30), lambda: client("b", 5, 10))
    assert centre.summary()["updates_counted"] == 6
    assert [(one.version, *one.weights["w"]) for one in results] == [(3, 6, 6)] * 2
    assert np.load(centre.out / "model.npz")["trainable/w"].tolist() == [6, 6]
    assert centre.losses() == [3, 3, 3]
    verified(centre.start, centre.out)


def test_the_second_program_with_a_name_is_refused(centre):
    def first():
        with centre.join() as federation:
            for model in federation:
                federation.send(model.weights, examples=10)
                has_sent.set()
                if is_refused.wait(0.2):
                    return

    def second():
        has_sent.wait()
        with pytest.raises(fl.UserError, match="the same name"), centre.join() as federation:
            add(federation, 1)
        is_refused.set()

    has_sent, is_refused = threading.Event(), threading.Event()
    centre.lead(versions=10**6)
    in_parallel(first, second)
    wait_until(lambda: "two programs take part" in centre.aggregator.output, centre.aggregator)


def test_a_rest_ends_with_new_rows_and_outlasts_the_loss_of_the_model(centre):
    def rests(times):
        output = centre.aggregator
        wait_until(lambda: output.output.count("The run rests") >= times, output)

    def train_until(is_done, federation):
        for model in federation:
            federation.send(model.weights, examples=10, metrics={"loss": 1.0})
            if is_done(model):
                return

    centre.lead(versions="endless")
    with centre.join() as federation:
        train_until(lambda model: model.version == 6, federation)
    rests(1)
    with pika.Connection(pika.URLParameters(centre.url)) as connection:
        connection.channel().queue_delete(Topology(centre.federation).latest_model.name)
    rests(2)

    def announce():
        while not is_awake.wait(0.2):
            federation.announce_rows()

    def train():
        train_until(lambda model: model.version > 6, federation)
        is_awake.set()

    is_awake = threading.Event()
    with centre.join() as federation:
        in_parallel(announce, train)


def test_the_programs_of_the_manual_learn_without_a_framework(centre):
    program = PAGE.read_text().split("```python\n")[1].split("```")[0]
    program = program.replace('"amqp://localhost"', f"{centre.url!r}, federation=sys.argv[1]")
    check = "assert not {'torch', 'tensorflow', 'keras'} & {*sys.modules}"
    centre.lead(sites=("shop-7",), versions=20)
    words = [sys.executable, "-c", f"import sys\n{program}\n{check}", centre.federation]
    done = subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE_S)
    assert (done.returncode, done.stderr) == (0, "")
    assert centre.summary()["versions"] == 20
    assert folder_status(centre.out)["metrics"]["train_loss"] < 0.1
    learnt = np.load(centre.out / "model.npz")["trainable/w"]
    np.testing.assert_allclose(learnt, [2, -1], atol=0.1)


def test_the_program_of_the_readme_learns(centre):
    program = [code for language, code in blocks("README.md") if language == "python"][1]
    place = f"{centre.url!r}, federation={centre.federation!r}"
    centre.lead(sites=("shop-7",), versions=20)
    names = {}
    exec(program.replace('"amqp://localhost"', place), names)
    np.testing.assert_allclose(names["federation"].result.weights, [2, -1], atol=0.05)


def test_the_example_of_the_reference_runs(centre, monkeypatch):
    monkeypatch.setenv("FLUFFLE_BROKER", centre.url)
    centre.federation = "fluffle"
    centre.lead(sites=("shop-7",))
    check_output(WITH_BROKER)
    centre.summary()


def test_a_long_training_is_reported(centre):
    centre.lead()
    topology = Topology(centre.federation)
    connection = pika.BlockingConnection(pika.URLParameters(centre.url))
    with closing(connection), centre.join() as federation:
        next(federation)
        channel = connection.channel()
        queue = channel.queue_declare("", exclusive=True).method.queue
        channel.queue_bind(queue, topology.submit, EVENTS)
        events = channel.consume(queue, auto_ack=True, inactivity_timeout=PATIENCE_S)
        assert any(properties.headers["kind"] == "training" for _, properties, _ in events)


@pytest.mark.nightly
def test_masked_updates_give_the_mean(centre):
    with closing(HelperLedger(centre.folder / "helper")) as ledger:
        key = f'secure_aggregation.helper_key = "{ledger.public}"\nadmission.norm_factor = 0'
    np.savez(centre.folder / "first.npz", w=np.zeros(2, np.float32))
    initial = "--initial", centre.folder / "first.npz"
    centre.lead(
        *ROUNDS, "aggregation.weighting=uniform", sites="abc", tables=key, versions=1, more=initial
    )
    where = "--broker", centre.url, "--federation", centre.federation
    file = centre.folder / "experiment.toml"
    centre.start("helper", file, *where, "--out", centre.folder / "helper")

    def client(name, step):
        with centre.join(name) as federation:
            return add(federation, step)

    steps = {"a": 0.1, "b": 0.2, "c": 0.6}
    for result in in_parallel(*(partial(client, *one) for one in steps.items())):
        np.testing.assert_allclose(result.weights["w"], 0.3, atol=1e-3)


def test_mistakes_in_the_loop_are_named_and_spoil_nothing(centre):
    good = {"w": np.ones(2)}
    np.savez(centre.folder / "first.npz", w=np.zeros(2, np.float32))
    centre.lead(*ROUNDS, versions=1, more=("--initial", centre.folder / "first.npz"))
    with pytest.raises(fl.UserError, match="inside the block `with"):
        next(centre.join())
    with pytest.raises(ZeroDivisionError), centre.join() as federation:
        1 / next(federation).version
    with centre.join() as federation:
        assert next(federation).version == 0  # and the loop is left
    with centre.join(weights=None) as federation:
        assert next(federation).version == 0
        for said, mistake in {
            "nothing was sent for version 0": lambda: next(federation),
            "no result yet": lambda: federation.result,
            "does not fit": lambda: federation.send({"w": np.ones(3)}, examples=1),
            "has diverged": lambda: federation.send({"w": np.full(2, 1e39)}, examples=1),
            "examples=0:": lambda: federation.send(good, examples=0),
            "examples=2.5:": lambda: federation.send(good, examples=2.5),
            "must be a dict": lambda: federation.send(good, examples=1, metrics=0.3),
            "not a number": lambda: federation.send(good, examples=1, metrics={"loss": [1, 2]}),
        }.items():
            with pytest.raises(fl.UserError, match=said):
                mistake()
        assert next(iter(federation)).version == 0  # a new loop gets the model again
        federation.send(good, examples=np.int64(1))
        with pytest.raises(fl.UserError, match="once for each model"):
            federation.send(good, examples=1)
        assert [*federation] == []
    assert federation.result.weights["w"].tolist() == [1, 1]
    assert centre.summary()["updates_counted"] == 1


def test_a_large_model_survives_a_lost_connection_and_a_killed_centre(centre):
    first = {"w": np.zeros(5_000_000, np.float32)}
    centre.lead(*ROUNDS, versions=3)
    with closing(Proxy(centre.url)) as proxy, centre.join(url=proxy.url, weights=first) as run:
        troubles = {0: proxy.reset, 1: lambda: restart(centre)}
        for model in run:
            troubles.pop(model.version, lambda: None)()
            run.send({"w": model.weights["w"] + 1}, examples=10)
    assert centre.summary()["updates_counted"] == 3
    assert (run.result.weights["w"] == 3).all()


def restart(centre):
    centre.aggregator.kill()
    centre.aggregator.wait()
    centre.lead(*ROUNDS, versions=3)


def test_a_loop_that_pauses_gets_the_newest_version(centre):
    centre.lead("aggregation.strategy=fedbuff", "aggregation.quorum=1", sites="ab", versions=99)
    with centre.join("a") as slow, centre.join("b") as quick:
        slow.send(next(slow).weights, examples=1)
        while (model := next(quick)).version < 4:
            quick.send(model.weights, examples=1)
        wait_until(lambda: slow._gate.newest_model().headers["version"] >= 4)
        assert next(slow).version >= 4


def test_the_result_is_the_best_version_if_patience_ends_the_run(centre):
    centre.lead(*ROUNDS, "experiment.patience=2", versions=99)
    with centre.join() as federation:
        for model in federation:
            error = {"loss": abs(model.version - 2)}
            federation.send({"w": model.weights["w"] + 1}, examples=1, evaluation=error)
    assert centre.summary()["result_version"] == federation.result.version == 2
    assert federation.result.weights["w"].tolist() == [2, 2]


def test_a_rejection_reaches_the_loop(centre):
    centre.lead("admission.max_examples=5")
    with centre.join() as federation, pytest.raises(fl.UserError, match="too_many_examples: "):
        add(federation, 1, examples=6)
    wait_until(lambda: "of a (too_many_examples" in centre.aggregator.output, centre.aggregator)


@pytest.mark.parametrize(
    "keys",
    [
        ("training.proximal_mu=0.1",),
        pytest.param(("dp_sgd.epsilon=1", "dp_sgd.clip_norm=1"), marks=pytest.mark.nightly),
        pytest.param(("aggregation.strategy=feddyn", ROUNDS[0]), marks=pytest.mark.nightly),
    ],
)
def test_a_run_that_changes_the_training_itself_is_refused(centre, keys):
    centre.lead(*keys)
    with centre.join() as federation, pytest.raises(fl.UserError, match="the training itself"):
        next(federation)


def test_the_update_is_clipped_and_noised_before_it_leaves(centre):
    steps = 'update = [{kind = "clip", norm = 1.0}, {kind = "noise", std = 0.001}]'
    np.savez(centre.folder / "first.npz", w=np.zeros(2, np.float32))
    centre.lead(*ROUNDS, tables=steps, versions=1, more=("--initial", centre.folder / "first.npz"))
    with centre.join() as federation:
        next(federation)
        with pytest.raises(fl.UserError, match="would not cover evaluation="):
            federation.send({"w": np.ones(2)}, examples=1, evaluation={"loss": 1})
        federation.send({"w": np.array([30.0, 40.0])}, examples=1)
        assert [*federation] == []
    assert 0 < np.abs(federation.result.weights["w"] - [0.6, 0.8]).max() < 0.02


SITE = """
import numpy as np
import fluffle as fl

class Shop(fl.ArrayTask):
    def weights(self):
        return {"w": np.full(2, 7, "float32")}

    def train(self, weights, client, rng, state):
        return {"w": weights["w"] + 1}, 10, {"loss": 0.0}, {}

    def evaluate(self, weights):
        return {"loss": float(weights["w"][0])}
"""


@pytest.mark.parametrize(
    "keys",
    [(), pytest.param(("task.name=shop.py:Shop", "task.clients=0"), marks=pytest.mark.nightly)],
)
def test_a_site_needs_no_evaluator_no_first_weights_and_no_user_of_its_own(centre, keys):
    (centre.folder / "shop.py").write_text(SITE)
    centre.lead(*ROUNDS, *keys)
    where = "--broker", centre.url, "--federation", centre.federation, "--state", centre.folder
    task = f"{centre.folder}/shop.py:Shop"
    site = centre.start("worker", "--client-id", "a", "--task", task, *where)
    assert site.wait() == 0, site.output
    assert centre.summary()["versions"] == 2
    assert centre.losses() == [7, 8, 9]
