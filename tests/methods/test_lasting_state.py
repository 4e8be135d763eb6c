"""What a user's strategy writes into its state lasts, or the strategy is told that it does not."""

import warnings
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fluffle as fl
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.strategies.base import with_evaluations
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.schemas.tensors import RECEIVED
from tests.docs import example
from tests.methods.page import PAGE

CODE = """
import functools
import numpy as np
import fluffle as fl

W = "model/trainable/w"

class Pull(fl.ArrayTask):
    def weights(self):
        return {"w": np.zeros(2)}
    def client_indices(self, client):
        return np.arange(10 + 20 * int(client))
    def train(self, weights, client, rng, state):
        w = weights["w"] + 0.1 * (np.array([1, int(client)]) - weights["w"])
        return {"w": w}, 10 + 20 * int(client), {"loss": 1.0}, {}
    def evaluate(self, weights):
        return {"loss": 1.0}

class Mean(fl.Strategy):
    sends = "changes"
    def init(self, weights):
        return fl.with_model(weights)
    def accept(self, state, update, staleness):
        return fl.add_to_buffer(state, 1.0, update.tensors)
    def step(self, state):
        return fl.next_version(state, lambda key, w, total: w + fl.mean_of(state, w, total))

class Remembers(Mean):
    def init(self, weights):
        cached = ("cache/0/turns", "cache/1/turns", "cache/gone/x", "cache/some/x", "cache/some/y")
        return super().init(weights) | {k: np.zeros(1) for k in (*cached, "buffer/rest")}
    def accept(self, state, update, staleness):
        state[f"cache/{update.client}/turns"] += 1
        return super().accept(state, update, staleness)
    def step(self, state):
        state.pop("cache/gone/x", None)
        state.pop("cache/some/y", None)
        rest = state["buffer/rest"] + state["cache/0/turns"]
        return fl.next_version(state, lambda key, w, total: w + rest) | {"buffer/rest": rest}

class Counts(Mean):
    count = 0
    def step(self, state):
        self.count += 1
        return super().step(state)

class Lazy(Mean):
    @functools.cached_property
    def rate(self):
        return 1.0
    def step(self, state):
        return fl.next_version(state, lambda key, w, total: w + self.rate * total)

class Late(Mean):
    def step(self, state):
        following = super().step(state)
        state["server/m"] = np.ones(2)
        return following

class LateModel(Mean):
    def step(self, state):
        following = super().step(state)
        state[W] = following[W] / 2
        return following

class Anew(Mean):
    def step(self, state):
        state["server/m"] = state.get("server/m", 0) + state["buffer/sum/trainable/w"]
        return fl.with_model({"trainable/w": state[W] + state["server/m"]})

class OwnName(Mean):
    def init(self, weights):
        return super().init(weights) | {"momentum/w": np.zeros(2)}

class OwnNameLater(Mean):
    def accept(self, state, update, staleness):
        state["seen/all"] = np.array(state.get("seen/all", 0) + 1)
        return super().accept(state, update, staleness)

class PutsBack(OwnName):
    def step(self, state):
        return super().step(state) | {"momentum/w": state["momentum/w"] + 1}

class Merges(Mean):
    def step(self, state):
        state["server/best"] = np.array(np.nan)
        state.update(super().step(state))
        state["server/m"] = np.ones(2)
        return {key: array for key, array in state.items() if not key.startswith("buffer/")}

class TakesBack(Mean):
    def init(self, weights):
        return super().init(weights) | {"server/m": np.zeros(2)}
    def step(self, state):
        old = state["server/m"]
        state["server/m"] = old + 1
        return super().step(state) | {"server/m": old}

class Broadcasts(Mean):
    def broadcast(self, state):
        state["server/sent"] = np.ones(1)
        return {}

class BroadcastsInPlace(Mean):
    def broadcast(self, state):
        state[W] *= 2
        return {}

class Listens(Mean):
    def on_evaluation(self, state, version, metrics):
        return state | {"server/heard": np.array(version)}
    def step(self, state):
        state[W] += 1
        return {key: array for key, array in state.items() if not key.startswith("buffer/")}
"""


@pytest.fixture
def here(tmp_path: Path) -> Path:
    (tmp_path / "mine.py").write_text(CODE)
    (tmp_path / "page.py").write_text(example(PAGE, "class Momentum(fl.Strategy)"))
    (tmp_path / "experiment.toml").write_text(
        '[task]\nname = "mine.py:Pull"\nclients = 2\n[participation]\nmode = "cohort"\n'
        "sampling_rate = 1.0\n[aggregation]\nkeep_updates = true\n"
    )
    return tmp_path


def run(here: Path, strategy: str, versions: int = 3, **keys: Any) -> fl.Run:
    how = {"out": here / "run", "clock": "virtual", "slots": 1, "progress": False, **keys}
    named = strategy if ":" in strategy else f"mine.py:{strategy}"
    return fl.run(here / "experiment.toml", strategy=named, versions=versions, **how)


def test_the_momentum_of_the_page_lasts_over_a_stop_and_is_replayed(here: Path) -> None:
    run(here, "page.py:Momentum", versions=3)
    done = run(here, "page.py:Momentum", versions=6)
    w, m = np.zeros(2), np.zeros(2)
    for _ in range(6):
        m = 0.9 * m + 0.1 * (np.array([1, 0.75]) - w)
        w = w + m
    np.testing.assert_allclose(done.weights()["trainable/w"], w, rtol=1e-12)
    np.testing.assert_allclose(done.server_arrays()["m/trainable/w"], m, rtol=1e-12)
    assert done.verify(replay=True)


def test_a_formula_may_change_the_weights_that_clients_only_receive() -> None:
    base = f"model/{RECEIVED}base"
    state = {base: np.zeros(1), "model/trainable/w": np.zeros(1)}
    state = fl.add_to_buffer(state, 1.0, {"trainable/w": np.ones(1)})

    def formula(key: str, w: Any, total: Any) -> Any:
        state[base] = state[base] + total
        return w

    assert fl.next_version(state, formula)[base] == 1


def test_the_ledger_has_the_state_that_step_has_returned(here: Path) -> None:
    done = run(here, "Remembers")
    with closing(LedgerReader(done.folder)) as ledger:
        state = ledger.load().state or {}
    assert {key: array[0] for key, array in state.items()} == {
        **{"model/trainable/w": 1 + 3 + 6, "buffer/rest": 6},
        **{"cache/0/turns": 3, "cache/1/turns": 3, "cache/some/x": 0},
    }
    assert done.verify(replay=True)


@pytest.mark.slow
def test_a_real_run_resumes_with_this_state(here: Path) -> None:
    run(here, "Remembers", versions=2, clock="real")
    done = run(here, "Remembers", versions=4, clock="real")
    assert done.weights()["trainable/w"][0] == 1 + 3 + 6 + 10
    assert done.verify(replay=True)


@pytest.mark.slow
def test_a_resumed_real_run_names_an_attribute_that_it_has_lost(here: Path) -> None:
    run(here, "Counts", versions=2, clock="real")
    with pytest.warns(UserWarning, match=r"Counts\.count has changed .* begins with server/"):
        run(here, "Counts", versions=3, clock="real")


def test_an_attribute_that_is_computed_once_is_no_state(here: Path) -> None:
    with closing(LedgerReader(run(here, "Lazy", versions=4).folder)) as ledger:
        assert "unsaved_attribute" not in ledger.meta


@pytest.mark.parametrize(
    ("strategy", "said"),
    [
        ("Late", "Late.step in mine.py writes server/m into the old state after next_version"),
        ("LateModel", "writes model/trainable/w into the old state after next_version"),
        ("Anew", "writes server/m into the state that it gets, but returns another state"),
        ("Broadcasts", r"broadcast in mine.py has changed server/sent, but only accept\(\) and"),
        ("BroadcastsInPlace", r"mine.py, line \d+: .*read-only, because only accept\(\) and"),
    ],
)
def test_a_write_that_cannot_last_is_refused(here: Path, strategy: str, said: str) -> None:
    with pytest.raises(fl.UserError, match=said) as caught:
        run(here, strategy)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("strategy", ["OwnName", "OwnNameLater"])
def test_an_array_that_may_be_a_buffer_under_another_name_gets_one_warning(
    here: Path, strategy: str
) -> None:
    with pytest.warns(UserWarning, match="loses (momentum/w|seen/all).* with server/") as caught:
        assert run(here, strategy).status == "finished"
    assert sum(issubclass(one.category, UserWarning) for one in caught) == 1


@pytest.mark.parametrize("strategy", ["PutsBack", "Merges", "TakesBack"])
def test_a_strategy_that_loses_nothing_hears_nothing(here: Path, strategy: str) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        assert run(here, strategy).status == "finished"


def test_a_plateau_passes_evaluations_on_and_scales_a_step_in_place(here: Path) -> None:
    table = {"strategy": "mine.py:Listens", "plateau_patience": 1, "plateau_factor": 0.5}
    experiment = fl.Experiment.model_validate({"aggregation": table})
    strategy = make_strategy(experiment, here)
    state = strategy.init({"trainable/w": np.zeros(1)})
    state = with_evaluations(strategy, state, [(0, {"loss": 1.0}), (1, {"loss": 2.0})])
    state = strategy.step(state)
    assert state.get("server/heard") == 1
    assert state["model/trainable/w"] == 0.5
