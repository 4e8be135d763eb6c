"""Simulated clients that keep the pace of sites."""

from collections import Counter

import pytest

from tests.simulation.pull import simulate


@pytest.mark.parametrize("once", [True, None])
def test_once_per_version_lets_no_client_train_a_version_twice(tmp_path, monkeypatch, once):
    _, events = simulate(
        tmp_path / "pace",
        monkeypatch,
        experiment={"versions": 20},
        task={"clients": 4},
        aggregation={"strategy": "fedbuff", "quorum": 3},
        participation={"once_per_version": once},
        devices={"delay": "exponential", "delay_s": 5.0, "delay_of": "client"},
    )
    starts = [(event["client"], event["version"]) for event in events if event["event"] == "start"]
    assert (len(set(starts)) == len(starts)) == bool(once)


@pytest.mark.parametrize("clients", [4, 5, 10])
def test_with_once_per_version_the_defaults_clients_start_together_as_sites_do(
    tmp_path, monkeypatch, clients
):
    _, events = simulate(
        tmp_path / "pace",
        monkeypatch,
        experiment={"versions": 8},
        task={"clients": clients},
        participation={"once_per_version": True},
        devices={"client_delays_s": [[5 + client / clients, 0.01] for client in range(clients)]},
    )
    starters = Counter(event["version"] for event in events if event["event"] == "start")
    # The first round does not know yet how long the last client needs.
    assert [starters[version] for version in range(3, 8)] == [clients] * 5
