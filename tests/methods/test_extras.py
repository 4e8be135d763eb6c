"""Extras, orders and the evaluated model, between a user's strategy and a task in NumPy."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.schemas.codec import unpack
from tests.aggregator.scripted import Federation

CODE = '''
import numpy as np
import fluffle as fl


class Echo(fl.ArrayTask):
    """Adds 1 to its weights for each step, and sends back what it was told."""

    def weights(self):
        return {"w": np.zeros(250, "f4")}

    def dataset(self):
        return fl.Examples(np.zeros((40, 1)), np.zeros(40, int))

    def train(self, weights, client, rng, state, extras, steps, epochs):
        seen = [weights["w"][0], extras["all/version"], len(extras["own/bytes"]), steps or -epochs]
        sent = {"seen/values": np.array(seen, "f8"), f"only/{client}": np.zeros(500, "u1")}
        return {"w": weights["w"] + (steps or epochs)}, 10, {"loss": 1.0}, None, sent

    def evaluate(self, weights):
        return {"loss": float(weights["w"][0])}


class Deaf(Echo):
    def train(self, weights, client, rng, state):
        return {"w": weights["w"] + 1}, 10, {"loss": 1.0}, None


class Talks(Echo):
    def train(self, weights, client, rng, state):
        return weights, 10, {"loss": 1.0}, None, {"own/count": 3}


class Shouts(Echo):
    def train(self, weights, client, rng, state):
        return weights, 10, {"loss": 1.0}, None, {"own/all": np.zeros(5_000_000, "u1")}


class Mean(fl.Strategy):
    sends = "delta"

    def init(self, weights):
        return fl.with_model(weights) | {"server/version": np.array(0)}

    def accept(self, state, update, staleness):
        return fl.add_to_buffer(state, 1.0, update.tensors)

    def step(self, state):
        state["server/version"] = state["server/version"] + 1
        return fl.next_version(state, lambda key, w, total: w + fl.mean_of(state, w, total))


class Tells(Mean):
    def broadcast(self, state):
        return {"all/version": int(state["server/version"])}

    def for_client(self, state, client):
        own = {"own/bytes": np.zeros(1000 * (int(client) + 1), "u1")}
        if client == "0":
            return fl.Order(own, weights={"trainable/w": np.full(250, 100.0)}, steps=7)
        return fl.Order(own, epochs=3)

    def accept(self, state, update, staleness):
        state[f"server/seen/{update.client}"] = update.tensors["seen/values"].copy()
        return super().accept(state, update, staleness)

    def evaluated_model(self, state):
        return {"trainable/w": -state["model/trainable/w"]}


class Timed(Mean):
    """Its model depends on the times, and on what accept() writes outside the buffer."""

    def accept(self, state, update, staleness, now):
        state["server/times"] = np.append(state.get("server/times", []), now)
        state.pop("server/of_step", None)
        return super().accept(state, update, staleness)

    def due_at(self, state):
        times = state.get("server/times", [])
        return times[2] + 1.5 if len(times) >= 3 else None

    def step(self, state, now):
        shift = now + state.pop("server/times").sum() + state.get("server/of_step", 0)
        following = fl.next_version(state, lambda key, w, total: w + shift)
        return following | {"server/of_step": np.array(1000.0)}


class Wrong(Mean):
    def __init__(self, order):
        self.order = order

    def for_client(self, state, client):
        return eval(self.order)
'''
#: Downloads and uploads of 1000 bytes a second.
SLOW = {"download_bytes_per_s": 1000.0, "upload_bytes_per_s": 1000.0}


@pytest.fixture(scope="module")
def code(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("code")
    (folder / "mine.py").write_text(CODE)
    return folder


def run(code: Path, out: Path, strategy: str, task: str, clock: str = "virtual", **more: Any):
    named = f"mine.py:{strategy}" if strategy[0].isupper() else strategy
    tables = {
        "experiment": {"versions": 3},
        "task": {"name": f"mine.py:{task}", "clients": 2},
        "participation": {"mode": "cohort", "sampling_rate": 1.0},
        "aggregation": {"strategy": named, "keep_updates": True, "deadline_s": 600.0},
        "evaluation": {"every_updates": 1},
        "devices": SLOW if clock == "virtual" else {},
    }
    return fl.run(tables, code=code, out=out, clock=clock, slots=2, progress=False, **more)


def failure(*arguments: Any, **more: Any) -> str:
    """Why this run is refused, or fails."""
    with pytest.raises(fl.UserError) as caught:
        run(*arguments, **more)
    return str(caught.value)


@pytest.mark.parametrize("clock", ["virtual", "real"])
def test_everything_arrives_and_the_named_model_is_the_result(code, tmp_path, clock) -> None:
    done = run(code, tmp_path, "Tells", "Echo", clock)
    # Each version adds the mean of 7 steps and 3 epochs, and its negative is evaluated.
    assert done.loss == done.weights()["trainable/w"][0] == -15.0
    newest = max((tmp_path / "weights").glob("model-v000003-*"))
    kept = unpack(newest.read_bytes())[1]
    assert kept["server/seen/0"].tolist() == [100, 2, 1000, 7]
    assert kept["server/seen/1"].tolist() == [10, 2, 2000, -3]
    assert "byte for byte the same" in done.verify(replay=True).replayed
    assert done.verify()


def test_the_bytes_of_extras_count_in_traffic_and_in_time(code, tmp_path) -> None:
    done = run(code, tmp_path, "Tells", "Echo")
    # One model of 1000 bytes, whether it is the client's own or not, the version, and its bytes
    down = {"0": 1000 + 8 + 1000, "1": 1000 + 8 + 2000}
    up = 1000 + 32 + 500
    assert done.summary["bytes_down"] == 3 * sum(down.values())
    assert done.summary["bytes_up"] > 6 * up
    events = [json.loads(line) for line in (tmp_path / "events.jsonl").read_text().splitlines()]
    took = {(e["client"], e["took"]) for e in events if e["event"] == "arrived"}
    assert took == {(client, (size + up) / 1000) for client, size in down.items()}
    assert done.summary["virtual_s"] == pytest.approx(3 * (down["1"] + up) / 1000)


def test_a_strategy_with_times_and_own_notes_survives_crashes(code, tmp_path) -> None:
    def versions(folder: Path, crashes: bool) -> tuple[list[str], fl.Tensors]:
        table = {"strategy": "mine.py:Timed", "hold_s": 0.1}
        story = Federation(folder, code=code, aggregation=table, experiment={"versions": 3})
        story.answer()
        while story.service.outcome is None:
            story.answer()
            story.wait(1.0)  # the open buffer is saved
            if crashes and story.service.outcome is None:
                story.die()
                story.start()
        story.die()
        assert fl.load(folder).verify(replay=True)
        return fl.load(folder).history["closed_by"].tolist(), fl.load(folder).weights()

    closed_by, calm = versions(tmp_path / "calm", crashes=False)
    _, crashed = versions(tmp_path / "crashed", crashes=True)
    assert closed_by == ["initial", "strategy", "strategy", "strategy"]
    np.testing.assert_allclose(crashed["trainable/0"], calm["trainable/0"])


@pytest.mark.parametrize(
    ("strategy", "task", "more", "said"),
    [
        ("fedavg", "Talks", {}, "the client sends own/count, but the strategy does not use it"),
        ("Mean", "Shouts", {}, "such as own/all, the update has 5 MB"),
        ("Tells", "Deaf", {}, "the strategy sends extras, but train() has no argument extras"),
    ],
)
def test_what_nobody_would_read_fails_the_run(code, tmp_path, strategy, task, more, said) -> None:
    assert said in failure(code, tmp_path, strategy, task, **more)


@pytest.mark.parametrize(
    ("order", "said"),
    [
        ("{'own/a': 1}", "returned dict, not a fluffle.Order or None"),
        ("fl.Order({'rate': 1})", "the name 'rate'. Write the name as GROUP/NAME"),
        ("fl.Order({'own/a': 'text'})", "own/a, which is neither a number nor an array"),
        ("fl.Order({'trainable/w': 1})", "trainable/w, which is the name of a weight"),
        ("fl.Order(weights={'trainable/v': 1})", "trainable/v, which the model does not have"),
        ("fl.Order(weights={'trainable/w': [1]})", "shape (1,), but the model has (250,)"),
        ("fl.Order(steps=2.5)", "steps = 2.5, but this must be an int of 1 or more"),
        ("fl.Order(steps=2, epochs=1)", "both steps and epochs"),
        ("state.__setitem__('server/a', 1)", "only accept() and step() may change the state"),
        ("state['model/trainable/w'].fill(1)", "read-only"),
        ("None", "a client of a cohort cannot wait"),
    ],
)
def test_a_wrong_order_is_named(code, tmp_path, order, said) -> None:
    more = {"aggregation.parameters": {"order": order}}
    assert said in failure(code, tmp_path, "Wrong", "Deaf", **more)


def test_a_run_ends_if_all_clients_wait_forever(code, tmp_path) -> None:
    more = {
        "aggregation.parameters": {"order": "None"},
        "mode": "concurrent",
        "sampling_rate": None,
    }
    assert "lets every client wait" in failure(code, tmp_path, "Wrong", "Deaf", **more)


@pytest.mark.parametrize(
    ("strategy", "tables", "said"),
    [
        ("Tells", {"participation": {"residents": ["a"]}}, "for_client.*sites have no turns"),
        ("Tells", {"devices": {"stragglers": 0.5}}, "for_client.*devices.stragglers"),
        ("Tells", {"aggregation": {"plateau_patience": 2}}, "broadcast.*plateau_patience"),
        ("Timed", {"aggregation": {"quorum": 2}}, "due_at.*aggregation.quorum"),
        (
            "Tells",
            {"privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0}},
            r"\[privacy\] does not",
        ),
        ("Tells", {"secure_aggregation": {}}, r"secure_aggregation.*mine.py:Tells"),
    ],
)
def test_settings_that_do_not_fit_are_refused_by_name(code, strategy, tables, said) -> None:
    aggregation = {"strategy": f"mine.py:{strategy}", **tables.get("aggregation", {})}
    with pytest.raises((fl.UserError, ValueError), match=said):
        make_strategy(fl.Experiment.model_validate({**tables, "aggregation": aggregation}), code)


def test_a_client_sends_no_extras_beside_a_masked_update(code, tmp_path) -> None:
    more = {"clients": 3, "secure_aggregation.min_clients": 3, "keep_updates": None}
    more["norm_factor"] = 0
    more["update"] = [{"kind": "clip", "norm": 1.0}]
    said = failure(code, tmp_path, "fedbuff", "Talks", **more)
    assert "would send own/count, but [secure_aggregation] masks only" in said


def test_a_run_in_which_no_update_counted_has_failed(code, tmp_path) -> None:
    said = failure(code, tmp_path, "fedavg", "Deaf", max_minutes=0.01)
    assert "time limit of 0.01 minutes was reached, but no update has counted" in said
    assert fl.load(tmp_path).status == "failed"


def test_the_summary_names_clients_that_never_contributed(code, tmp_path) -> None:
    delays = [[1.0, 0.0], [1.0, 0.0], [3.5, 0.0], [1000.0, 0.0]]
    more = {"mode": "concurrent", "sampling_rate": None, "clients": 4, "quorum": 2, "versions": 5}
    more |= {"max_staleness": 1, "devices.client_delays_s": delays}
    more |= dict.fromkeys(SLOW)
    absent = run(code, tmp_path, "fedbuff", "Deaf", **more).summary["absent_clients"]
    assert [(one["clients"], one["reason"][:22]) for one in absent] == [
        (["2"], "rejected as too_stale:"),
        (["3"], "still training when th"),
    ]
