"""Whatever happens to an endless run, it learns the present rows, or the status names the cause."""

import numpy as np
import pytest

from fluffle.commands.status import folder_status
from tests.aggregator.growing_sites import FEATURES, SLOPES, GrowingSites, Shop
from tests.cli import says
from tests.marks import nightly_case

SEEDS = [*range(12), *map(nightly_case, range(12, 200))]


def sends_its_change(run, name):
    run.shops[name].fault = lambda fields: fields.update(delta=fields["delta"] - run.weights)


def sends_nonsense(run, name, size=1.0):
    rng = np.random.default_rng(1)
    run.shops[name].fault = lambda fields: fields.update(delta=rng.normal(0, size, FEATURES))


class History:
    """Random events. At most one site is broken at a time, and at most one is away."""

    def __init__(self, folder, seed):
        self.rng = np.random.default_rng(seed)
        self.run = GrowingSites(folder, int(self.rng.choice([3, 4, 8])), noise=0.3)
        self.run.judges = True
        self.slopes = SLOPES
        self.broken, self.away = None, {}

    def somebody(self):
        return str(self.rng.choice([name for name in self.run.shops if name != self.broken]))

    def rows_come(self):
        self.run.append(self.somebody(), int(self.rng.choice([5, 300, 200_000])), self.slopes)

    def all_drift_within_a_window(self):
        self.slopes = self.rng.normal(size=FEATURES) * self.rng.choice([1, 3])
        for name in self.run.shops:
            self.run.append(name, 300, self.slopes, replace=True)

    def centre_is_killed(self):
        self.run.restart()

    def site_dies_or_returns(self):
        if not self.away:
            name = self.somebody()
            self.away[name] = self.run.shops.pop(name)
            return
        name, self.run.shops[name] = self.away.popitem()
        self.run.tell(name, "joined")
        self.run.append(name, 300, self.slopes, replace=True)

    def site_breaks_or_is_mended(self):
        name = self.broken or self.somebody()
        if self.broken:
            self.run.shops[name].fault = Shop().fault
        else:
            (sends_its_change, sends_nonsense)[self.rng.integers(2)](self.run, name)
        self.broken = None if self.broken else name
        self.run.append(name, 300, self.slopes, replace=True)

    def next_event(self):
        events = [
            self.rows_come,
            self.all_drift_within_a_window,
            self.centre_is_killed,
            self.site_dies_or_returns,
            self.site_breaks_or_is_mended,
        ]
        event = events[self.rng.integers(len(events))]
        event()
        for _ in range(3):
            self.run.learn()
            self.run.wait(0 if self.run.rests else 700)
        return event.__name__


@pytest.mark.parametrize("seed", SEEDS)
def test_each_model_is_near_central_training_or_the_cause_is_named(tmp_path, seed):
    history = History(tmp_path, seed)
    run = history.run
    run.learn()
    events = []
    for _ in range(8):
        events.append(history.next_event())
        named = {*run.coordinator.suspects.found}
        assert named <= {history.broken}, events
        worst = max(run.excess(shop.in_use[1]) for shop in run.shops.values())
        sites = folder_status(tmp_path)["sites"]
        named |= {site["name"] for site in sites if site["reasons"].get("too_long")}
        assert worst < 1.3 or history.broken in named, events


@pytest.mark.parametrize("sites", [2, 3, 10])
@pytest.mark.parametrize("strategy", ["balanced", "fedavg"])
def test_a_site_that_sends_its_change_is_named_until_it_is_mended(
    tmp_path, caplog, sites, strategy
):
    mode = "cohort" if strategy == "fedavg" else "concurrent"
    run = GrowingSites(tmp_path, sites, mode=mode, aggregation={"strategy": strategy})
    sends_its_change(run, "shop-1")
    run.learn()
    assert [*run.coordinator.suspects.found] == ["shop-1"]
    assert caplog.text.count("shop-1 seems to send the change of its weights") == 1
    run.shops["shop-1"].fault = Shop().fault
    run.append("shop-1", 10)
    run.learn()
    assert not run.coordinator.suspects.found


def test_a_finished_run_still_names_a_site_that_has_sent_its_change(tmp_path):
    run = GrowingSites(tmp_path, 3, experiment={"versions": 20})
    sends_its_change(run, "shop-1")
    run.learn()
    assert "shop-1: It seems to send the change" in says("status", tmp_path)


@pytest.mark.parametrize("rows", [200, 2000])
@pytest.mark.parametrize("is_nonsense", [False, True])
def test_the_verdicts_of_the_sites_tell_nonsense_from_other_data(tmp_path, is_nonsense, rows):
    run = GrowingSites(tmp_path, 4, noise=0.3)
    run.judges = True
    run.learn()
    if is_nonsense:
        sends_nonsense(run, "shop-2")
    run.append("shop-2", rows, SLOPES if is_nonsense else -SLOPES, replace=True)
    run.learn()
    ((site, why),) = run.coordinator.suspects.found.items()
    assert site == "shop-2"
    assert ("as it does itself" in why) == is_nonsense


@pytest.mark.parametrize("seed", range(10))
def test_honest_sites_with_other_data_are_not_said_to_send_their_change(tmp_path, seed):
    rng = np.random.default_rng(seed)
    first = rng.normal(size=FEATURES) * rng.choice([0, 10])
    run = GrowingSites(tmp_path, int(rng.integers(2, 6)), first)
    for name in run.shops:
        rows, scale = int(rng.choice([50, 2000])), rng.choice([-1, 0, 0.3, 1, 3])
        run.append(name, rows, scale * SLOPES, replace=True)
    run.learn()
    assert not run.coordinator.suspects.found
