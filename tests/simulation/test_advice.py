"""A run's advice names only what helps with its strategy, and a correct program gets none."""

import logging
import warnings

import numpy as np
import pytest

import fluffle as fl

SIZES = [400, 100, 50, 50]
SECURE = {"strategy": "fedavg", "secure_aggregation.min_clients": 3, "norm_factor": 0}
NOISE = {"update": [{"kind": "clip", "norm": 0.5}, {"kind": "noise", "std": 0.01}]}
OWN = """
import fluffle as fl

class Equal(fl.Strategy):
    sends = "changes"
    def init(self, weights):
        return fl.with_model(weights)
    def accept(self, state, update, staleness):
        return fl.add_to_buffer(state, 1.0, update.tensors)
    def step(self, state):
        return fl.next_version(state, lambda key, w, total: w + fl.mean_of(state, w, total))
"""


class Pull(fl.ArrayTask):
    def weights(self):
        return {"w": np.zeros(1)}

    def client_indices(self, client):
        return np.arange(SIZES[int(client)])

    def train(self, weights, client, rng, state):
        return {"w": (weights["w"] + 0.5) / 2}, SIZES[int(client)], {"loss": 1.0}, {}

    def evaluate(self, weights):
        return {"loss": 1.0}


class Diverges(Pull):
    def evaluate(self, weights):
        return {"loss": np.nan if weights["w"][0] else 1.0}


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    (tmp_path / "equal.py").write_text(OWN)
    monkeypatch.chdir(tmp_path)


def rounds(task=Pull, versions=2, tables=None, **keys):
    how = {"clock": "virtual", "slots": 1, "mode": "cohort", "out": "run", "progress": False}
    return fl.run(tables or {}, task=task, clients=len(SIZES), versions=versions, **how, **keys)


def test_with_noise_a_generous_limit_of_examples_gets_one_warning():
    said = "Client 0 has 67% .* about 25% .*max_examples = 1000000.* which is 400 so far"
    with pytest.warns(UserWarning, match=said) as caught:
        assert rounds(tables=NOISE, max_examples=1_000_000, **SECURE).status == "finished"
    # The garbage collector may also warn here, of what earlier tests have left open.
    assert sum("max_examples" in str(one.message) for one in caught) == 1


@pytest.mark.parametrize(
    "keys",
    [
        {"max_examples": 400},
        {"max_examples": 500},
        {"max_examples": 1_000_000, "secure_aggregation.max_weight": 1},
        {"max_examples": 1_000_000, "weighting": "uniform"},
    ],
    ids=str,
)
def test_a_limit_that_distorts_nothing_gets_no_warning(keys):
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        rounds(tables=NOISE, **SECURE, **keys)


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("strategy", ["balanced", "fedavg"])
@pytest.mark.parametrize("keys", [{}, {"max_examples": 1_000_000}], ids=str)
def test_without_noise_masks_need_no_limit(strategy, keys):
    rounds(**SECURE | {"strategy": strategy}, **keys)


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize(
    "keys",
    [
        {"deadline_s": 1.5},
        {"quorum": 1, "max_cache_mb": 1e-6},
        {"privacy.clip_norm": 1.0, "privacy.noise_multiplier": 0.01},
        {"privacy.clip_norm": 1.0, "privacy.noise_multiplier": 0.01, "mode": "cohort"},
    ],
    ids=str,
)
def test_a_correct_run_of_the_default_gets_no_warning(keys):
    delays = [[1, 0], [2, 0], [2.5, 0], [3, 0]]
    how = {"clock": "virtual", "slots": 1, "out": "run", "progress": False}
    done = fl.run(task=Pull, clients=4, versions=16, client_delays_s=delays, **how, **keys)
    assert not done.summary["incomplete_versions"]


def test_with_noise_and_no_limit_the_refusal_leads_to_the_largest_client():
    with pytest.raises(fl.UserError, match=r"size of the largest client.*admission\.max_examples"):
        rounds(tables=NOISE, **SECURE)


def test_the_weights_of_an_own_strategy_are_not_guessed():
    done = rounds(strategy="equal.py:Equal", versions=30, sampling_rate=0.25)
    assert done.summary["imbalance"] is None


def test_rounds_with_a_server_optimizer_are_not_led_to_fedavg(caplog):
    with caplog.at_level(logging.INFO), pytest.warns(UserWarning, match="does not make up"):
        rounds(strategy="fedbuff", server_optimizer="nesterov", versions=3)
    assert "fedavg" not in caplog.text


@pytest.mark.parametrize(("strategy", "has_key"), [("fedadam", True), ("equal.py:Equal", False)])
def test_a_diverged_run_names_the_server_rate_only_if_it_has_one(strategy, has_key):
    with pytest.raises(fl.UserError, match="diverged at version") as caught:
        rounds(Diverges, strategy=strategy)
    assert ("server_learning_rate" in str(caught.value)) == has_key
    assert "sends" not in str(caught.value)
