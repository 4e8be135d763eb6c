"""A large client that is slow counts by its examples, or the run says that it does not."""

import logging
import time
import warnings

import numpy as np
import pytest
from rich.console import Console

import fluffle as fl
from fluffle.aggregator.ledger.facts.weight_imbalance import Imbalance
from fluffle.monitor.terminal_display import print_summary

pytestmark = pytest.mark.slow

SIZES = [1500, 60, 60, 60, 60, 60]
MEANS = [1, -0.2, -0.1, 0, 0.1, 0.2]
#: The large client needs 15 s, the others 0.6 s.
DEVICES = {"seconds_per_example": 0.01}
ROUNDS = {"strategy": "fedavg", "mode": "cohort"}


class Mean(fl.ArrayTask):
    """The large client's numbers are 1, and the others' are 0 in the mean. So the mean of all is
    5/6.
    """

    def weights(self):
        return {"mean": np.zeros(1)}

    def client_indices(self, client):
        return np.arange(SIZES[int(client)])

    def train(self, weights, client, rng, state):
        mean = (weights["mean"] + MEANS[int(client)]) / 2
        return {"mean": mean}, SIZES[int(client)], {"loss": 0.0}, {}

    def evaluate(self, weights):
        return {"loss": float(weights["mean"][0] - 5 / 6) ** 2}


def simulate(folder, task=Mean, **settings):
    settings = {"clock": "virtual", "devices": DEVICES, "every_updates": 1000} | settings
    return fl.run(task=task, clients=6, out=folder, progress=False, **settings)


@pytest.mark.nightly
def test_the_default_ends_at_the_mean_of_all_examples(tmp_path, caplog):
    with warnings.catch_warnings(), caplog.at_level(logging.INFO):
        warnings.simplefilter("error")
        run = simulate(tmp_path, versions=100, keep_updates=True)
    assert run.summary["loss"] < 0.03**2
    assert "balanced remembers each client's last update" in caplog.text
    assert run.verify(replay=True)


@pytest.mark.parametrize("settings", [{"mode": "cohort"}, ROUNDS], ids=["default", "fedavg"])
def test_cohorts_weigh_by_examples(tmp_path, settings):
    run = simulate(tmp_path, versions=1, **settings)
    assert run.model["mean"][0] == pytest.approx(np.average(MEANS, weights=SIZES) / 2)


@pytest.mark.filterwarnings("error::UserWarning")
def test_without_a_memory_rounds_wait_for_the_large_client(tmp_path):
    assert simulate(tmp_path, versions=20, max_cache_mb=1e-6).summary["loss"] < 0.03**2


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"strategy": "paced"}, "paced does not make up for this"),
        ({"strategy": "fedbuff", "quorum": 6}, "fedbuff does not make up for this"),
        ({"max_cache_mb": 1e-6, "deadline_s": 1.0}, "miss aggregation.deadline_s"),
    ],
)
def test_a_run_says_that_a_client_counts_too_little(tmp_path, capsys, settings, advice):
    said = "Client 0 has 83% of the examples, but about"
    with pytest.warns(UserWarning, match=f"{said} .*{advice}"):
        run = simulate(tmp_path, versions=150, **settings)
    assert run.summary["loss"] > 0.2**2
    print_summary(Console(width=1000), run.summary, tmp_path)
    assert said in capsys.readouterr().out


def test_a_run_says_that_it_ends_before_the_slow_client_has_had_its_effect(tmp_path):
    with pytest.warns(UserWarning, match="Client 0 has 83%.*increase experiment.versions"):
        simulate(tmp_path, quorum=3, deadline_s=0.5)


@pytest.mark.nightly
@pytest.mark.filterwarnings("error::UserWarning")
def test_with_no_key_the_large_client_has_its_effect_in_seconds_as_in_hours(tmp_path):
    seconds, hours = (
        simulate(tmp_path / str(unit), devices={"seconds_per_example": unit / 128}, versions=40)
        for unit in (1, 4096)
    )
    assert seconds.summary["loss"] < 0.03**2
    assert hours.summary["weights_sha256"] == seconds.summary["weights_sha256"]
    assert hours.summary["dropouts"] == 0
    assert hours.verify()


@pytest.mark.nightly
def test_a_run_whose_fast_clients_have_rested_continues_as_if_it_had_never_ended(tmp_path):
    simulate(tmp_path / "run", versions=20)
    for name, limits in {"a": {"versions": 40}, "b": {"versions": 1000, "max_minutes": 2}}.items():
        whole = simulate(tmp_path / name, **limits)
        continued = simulate(tmp_path / "run", **limits)
        assert continued.summary["weights_sha256"] == whole.summary["weights_sha256"]


@pytest.mark.parametrize(("versions", "mean"), [(20, 5 / 6), (40, 0)])
def test_a_large_client_that_never_returns_is_named_and_later_forgotten(tmp_path, versions, mean):
    class Leaves(Mean):
        turns = 0

        def train(self, weights, client, rng, state):
            Leaves.turns += client == "0"
            if client == "0" and Leaves.turns > 12:
                raise OSError("the line is down")
            return super().train(weights, client, rng, state)

    with pytest.warns(UserWarning, match="failed: client 0"):
        run = simulate(tmp_path, Leaves, devices=None, slots=1, versions=versions)
    assert run.model["mean"][0] == pytest.approx(mean, abs=0.03)


@pytest.mark.parametrize("keys", [{}, ROUNDS, {"keep_state": True}], ids=str)
def test_a_broken_client_is_kept_out_even_if_it_is_by_far_the_fastest(tmp_path, keys):
    class Broken(Mean):
        def client_indices(self, client):
            return np.arange(10) if client == "3" else super().client_indices(client)

        def train(self, weights, client, rng, state):
            trained, *facts = super().train(weights, client, rng, state)
            return ({"mean": np.full(1, 1e4)} if client == "3" else trained), *facts

    with pytest.warns(UserWarning, match="client 3 .*never counted.*too_long"):
        run = simulate(tmp_path, Broken, versions=20, keep_updates=True, **keys)
    assert run.summary["loss"] < 0.1**2
    assert run.verify(replay=True)


def test_a_round_waits_for_a_client_that_is_still_training(tmp_path):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        run = simulate(tmp_path, versions=8, **ROUNDS)
    assert run.clients["updates"].tolist() == [8] * 6
    assert run.summary["dropouts"] == 0
    assert run.summary["virtual_s"] == pytest.approx(8 * 15, abs=1)


def test_a_slow_client_keeps_its_place_in_a_sampled_cohort(tmp_path):
    run = simulate(tmp_path, versions=30, sampling_rate=0.5, **ROUNDS)
    assert run.clients["updates"].iloc[0] > 5
    assert run.summary["dropouts"] == 0
    assert not run.summary["updates_rejected"]


def test_a_round_goes_on_without_a_client_that_has_dropped_out(tmp_path):
    run = simulate(tmp_path, versions=20, devices=DEVICES | {"dropout": 0.3}, **ROUNDS)
    assert run.summary["updates_counted"] < 6 * 20
    assert run.summary["virtual_s"] < 20 * 35


def test_a_deadline_that_is_set_holds_and_python_names_the_absent_client(tmp_path):
    with pytest.warns(UserWarning, match="never counted: client 0: rejected as late"):
        run = simulate(tmp_path, versions=8, deadline_s=10.0, **ROUNDS)
    assert run.summary["virtual_s"] == pytest.approx(8 * 10, abs=1)


def test_rounds_that_continue_still_wait(tmp_path):
    simulate(tmp_path, versions=2, **ROUNDS)
    assert simulate(tmp_path, versions=4, **ROUNDS).clients["updates"].iloc[0] == 4


def test_a_run_that_began_with_a_deadline_of_ten_seconds_keeps_it(tmp_path):
    simulate(tmp_path, versions=2, deadline_s=10.0, **ROUNDS)
    assert simulate(tmp_path, versions=4, **ROUNDS).clients["updates"].iloc[0] == 0


@pytest.mark.nightly
def test_a_run_that_began_with_paced_keeps_it(tmp_path):
    simulate(tmp_path / "run", strategy="paced", versions=60)
    whole = simulate(tmp_path / "whole", strategy="paced", versions=90)
    continued = simulate(tmp_path / "run", versions=90)
    assert continued.summary["weights_sha256"] == whole.summary["weights_sha256"]


def test_python_names_a_client_that_fails(tmp_path):
    class Broken(Mean):
        def train(self, weights, client, rng, state):
            if client == "3":
                raise OSError("the disk is gone")
            return super().train(weights, client, rng, state)

    with pytest.warns(UserWarning, match=r"failed: client 3 \(.*never counted\).*the disk is gone"):
        simulate(tmp_path, Broken, versions=2, **ROUNDS)


@pytest.mark.nightly
def test_a_round_waits_under_the_real_clock_too(tmp_path):
    class Slow(Mean):
        def train(self, weights, client, rng, state):
            time.sleep(12 if client == "0" else 0)
            return super().train(weights, client, rng, state)

    run = simulate(tmp_path, Slow, clock="real", devices=None, slots=2, versions=1, **ROUNDS)
    assert run.clients["updates"].tolist() == [1] * 6
    assert run.summary["dropouts"] == 0


def test_a_small_share_is_not_shown_as_zero():
    said = str(Imbalance("671", examples=0.0011, weight=0.0123, advice=""))
    assert "has 0.1% of the examples, but about 1% of the weight" in said
