"""Processes of 0.9.0 beside ours: both ends say so, and the run loses nothing."""

import re
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from fluffle.schemas.wire.protocol import RELEASE
from fluffle.site import audit_log
from tests.integration.endings import ends
from tests.integration.processes import wait_until
from tests.integration.releases import RELEASE_0_9, Process, checked_out
from tests.integration.study_federation import wards as wards

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]

BOTH = re.compile(rf"has Fluffle {re.escape(RELEASE)}, but .* has Fluffle 0\.9\.0 or older")
#: A client's training makes the file "begun", and waits while the file "hold" exists.
TASK = """
import os, time
import numpy as np
from fluffle import ArrayTask

class Counting(ArrayTask):
    def weights(self):
        return {"w": np.zeros(3, np.float32)}
    def train(self, weights, client, rng, state):
        open("begun", "w").close()
        while os.path.exists("hold"):
            time.sleep(0.02)
        return {"w": weights["w"] + int(client)}, 1, {}, None
    def evaluate(self, weights):
        return {}
"""
ROUNDS = """
experiment = {versions = 3}
task = {name = "counting.py:Counting", clients = 5}
participation = {mode = "cohort"}
aggregation = {strategy = "fedavg", deadline_s = 600.0}
evaluation = {every_updates = 0}
"""


@pytest.fixture
def earlier(tmp_path, request):
    """Starts a command of 0.9.0."""
    release, started = checked_out(RELEASE_0_9, tmp_path), []

    def begin(*words):
        started.append(Process(release, tmp_path, f"earlier-{len(started)}", *words))
        request.addfinalizer(started[-1].process.kill)
        return started[-1]

    return begin


def mismatches(process):
    return len(BOTH.findall(process.output))


def used(site):
    """Returns how many processes a site has started, and how much of approvals it has used."""
    entries = audit_log.read(site / "audit.jsonl")
    return sum(one["what"] == "process" or "approved_at" in one for one in entries)


@pytest.mark.parametrize("centre", ["ours", "earlier"])
def test_a_worker_of_the_other_release_costs_no_turn(
    centre, start, earlier, rabbitmq, federation, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FLUFFLE_TASK", str(tmp_path))
    Path("counting.py").write_text(TASK)
    Path("rounds.toml").write_text(ROUNDS)
    Path("hold").touch()
    same, other = (start, earlier) if centre == "ours" else (earlier, start)
    place = ("--broker", rabbitmq.url, "--federation", federation)
    lead = same("aggregator", "rounds.toml", "--out", "run", *place)

    def turned_away(name, number):
        worker = other("worker", "--name", name, "--slots", 2, *place)
        wait_until(lambda: mismatches(lead) >= number, lead)
        return worker

    # When one comes before version 0, and one while the turns of a round wait.
    first = turned_away("first", 1)
    same("worker", "--slots", 1, *place)
    wait_until(Path("begun").exists, lead)
    second = turned_away("second", 2)
    Path("hold").unlink()
    ends(lead)
    # Then each round has all clients, and each end has its line
    run = fl.load("run")
    assert np.array_equal(run.weights()["trainable/w"], np.full(3, 6))
    assert (len(run.updates), run.summary["failures"], run.summary["dropouts"]) == (15, 0, 0)
    assert len(BOTH.findall(lead.output.partition("finished at")[0])) == 2
    if centre == "ours":
        assert not run.machines.failures.any()
    else:
        assert (mismatches(first), mismatches(second)) == (1, 1)


@pytest.mark.nightly
@pytest.mark.parametrize("centre", ["ours", "earlier"])
def test_a_site_of_the_other_release_spends_nothing_and_is_not_awaited(centre, wards, earlier):
    same, other = (wards.start, earlier) if centre == "ours" else (earlier, wards.start)
    both = ("--set", 'participation.residents=["lab-1", "lab-2"]', "--set", "quorum=1")
    # Given a site of each release
    same("site", "join", wards.site("lab-1", "../new.py:Ward"), "--stay")
    folder = wards.site("lab-2", policy="[statistics]\n[evaluation]\n")
    site = other("site", "join", folder, "--stay")
    # When the centre proposes a study, then the site can decide
    told = ends(same("study", "propose", "new.toml", *wards.place, "--purpose=To learn.", *both))
    study = told.split()[-1]
    wait_until((folder / "studies" / study / "study.json").exists, site)
    wait_until(lambda: BOTH.search(ends(same("study", "status", *wards.place))), site)
    ends(other("site", "approve", folder, study, "--data", folder / "data"))
    before = used(folder)
    # When it asks for statistics and leads a run, then the site does no work
    asking = same("statistics", "new.toml", *wards.place, *both)
    wait_until(lambda: asking.process.poll() is not None)
    assert mismatches(asking) == 1
    Path("lab-1/data/hold").touch()
    lead = same("aggregator", "new.toml", *wards.place, "--out=run", "--initial=zero.npz", *both)
    wait_until(lambda: mismatches(lead), lead, site)
    Path("lab-1/data/hold").unlink()
    ends(lead)
    assert [*fl.load("run").updates.client] == ["lab-1", "lab-1"]
    assert (mismatches(lead), used(folder)) == (1, before)
    if centre == "ours":
        assert f"Fluffle {RELEASE}, unreadable for 0.9.0" in site.output
        assert "needs a newer release" in site.output
    else:
        assert mismatches(site) == 2  # for the letters, and for the run
