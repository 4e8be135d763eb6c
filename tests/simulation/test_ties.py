"""The seed decides the order of answers that arrive at the same virtual time."""

import json
from contextlib import closing

import numpy as np
import pytest

import fluffle as fl
from fluffle.aggregator.ledger.reader import LedgerReader
from tests.simulation.stopping import experiment, start

CLIENTS = 10
EQUAL = {"delay": "constant", "delay_s": 1.0}


class Shares(fl.ArrayTask):
    """Client i pulls towards the i-th unit vector, so weight i is its share of the model."""

    def weights(self):
        return {"w": np.full(CLIENTS, 1 / CLIENTS)}

    def client_indices(self, client):
        return np.arange(50)

    def train(self, weights, client, rng, state):
        return {"w": 0.97 * weights["w"] + 0.03 * np.eye(CLIENTS)[int(client)]}, 50, {}, {}

    def evaluate(self, weights):
        return {"loss": 1.0}


SETTINGS = {"task": Shares, "clients": CLIENTS, "devices": EQUAL, "progress": False}
FEDASYNC = SETTINGS | {"strategy": "fedasync", "clock": "virtual"}


def first_arrivals(folder):
    """Returns the turns of the answers that arrive together after one second."""
    events = map(json.loads, (folder / "events.jsonl").read_text().splitlines())
    return [one["turn"] for one in events if one["event"] == "arrived" and one["at"] == 1]


def hashes(folder):
    with closing(LedgerReader(folder)) as ledger:
        return ledger.hashes()


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "versions"), [("fedasync", 600), ("fedbuff", 200)])
def test_equal_clients_have_equal_shares(tmp_path, strategy, versions):
    run = fl.run(**SETTINGS, strategy=strategy, versions=versions, clock="virtual", out=tmp_path)
    assert run.model["w"] == pytest.approx(np.full(CLIENTS, 1 / CLIENTS), rel=0.2)


def test_the_seed_decides(tmp_path):
    seeds = {"a": 1, "b": 1, "c": 2}
    for name, seed in seeds.items():
        fl.run(**FEDASYNC, versions=CLIENTS, seed=seed, out=tmp_path / name)
    first, same, other = (first_arrivals(tmp_path / name) for name in seeds)
    assert first == same != other
    assert sorted(first) == sorted(other)


@pytest.mark.slow
@pytest.mark.parametrize("upload", [None, 100.0])
@pytest.mark.parametrize("stop_stale", [False, True])
def test_a_run_that_stops_among_ties_ends_like_any_other(here, upload, stop_stale):
    unequal = dict.fromkeys(("dropout", "seconds_per_example", "latency_s"))
    given = experiment(
        devices=unequal | EQUAL | {"upload_bytes_per_s": upload},
        participation={"stop_stale": stop_stale},
        aggregation={"max_staleness": 1},
    )
    assert start(given, here / "whole").run() == "finished"
    for _ in range(12):
        assert start(given, here / "stopped", events=5).run() == "stopped"
    assert start(given, here / "stopped").run() == "finished"
    assert hashes(here / "stopped") == hashes(here / "whole")
