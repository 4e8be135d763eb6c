"""Statistics and assessments on a real broker."""

import json
import time
from pathlib import Path

import numpy as np
import pytest

from fluffle.site import audit_log
from tests.cli import says
from tests.integration.endings import ends
from tests.integration.processes import wait_until
from tests.integration.study_federation import wards as wards
from tests.site.policies import write_policy

pytestmark = [pytest.mark.rabbitmq, pytest.mark.timeout(600)]

POLICY = "[statistics]\n[evaluation]\n"
#: The weights are too large for a letter. Files outside the data let the work wait or fail.
TASK = """
import os, time
import numpy as np
from fluffle import ArrayTask

done = []  # a process that has trained is held no more

def hold(work):
    with open(f"in-{work}", "a") as file:
        file.write(".")
    while os.path.exists(f"hold-{work}") and not done:
        time.sleep(0.05)

class Ward(ArrayTask):
    def weights(self):
        return {"w": np.zeros(400_000, np.float32)}

    def dataset(self):
        return np.arange(50, dtype=np.float32)[:, None], np.zeros(50, np.float32)

    def test(self):
        return np.arange(50, 90, dtype=np.float32)[:, None], np.zeros(40, np.float32)

    def train(self, weights, client, rng, state):
        hold("train")
        done.append(1)
        return {"w": np.full(400_000, 2, np.float32)}, 50, {"loss": 1.0}, None

    def evaluate(self, weights):
        hold("evaluate")
        assert not os.path.exists("fail")
        return {"loss": float((self.data_dir / "top").read_text()) - float(weights["w"].mean())}
"""


def logged(what):
    return [one for one in audit_log.read(Path("lab-1/audit.jsonl")) if one["what"] == what]


def cost():
    """Returns how many processes the site has started, and how much of approvals it has used."""
    return len(logged("process")), sum("approved_at" in one for one in logged("sending"))


def after_a_run(wards):
    Path("new.py").write_text(TASK)
    np.savez("zero.npz", w=np.zeros(400_000, np.float32))
    folder = wards.site("lab-1", policy=POLICY)
    (folder / "data/top").write_text("5")
    study = wards.propose("new")
    site = wards.start("site", "join", folder, "--stay")
    wait_until((folder / "studies" / study / "study.json").exists, site)
    ends(
        wards.start("site", "approve", folder, study, "--data", folder / "data", "--evaluations=99")
    )
    centre = wards.start("aggregator", "new.toml", *wards.place, "--out=out", "--initial=zero.npz")
    ends(centre)
    assert "study table" in centre.output  # it knows that the run has a study
    wait_until(lambda: "is over" in site.output, site)
    return site, study


def table(wards, *more):
    return wards.start("study", "table", "out", *wards.place, "--out=t.json", *more)


def loss(command, code=0):
    ends(command, code)
    return json.loads(Path("t.json").read_text())[0]["value"]


@pytest.mark.nightly
def test_a_site_computes_each_answer_once_and_no_run_notices(wards):
    site, study = after_a_run(wards)
    # When the site fails, then the table is written, and incomplete also without a broker
    Path("fail").touch()
    assert loss(table(wards), code=1) is None
    ends(wards.start("study", "table", "out"), code=1)
    Path("fail").unlink()
    # When the organiser ends during the work, then the answer counts without the site
    Path("hold-evaluate").touch()
    asking = table(wards)
    wait_until(lambda: "lab-1 is at work" in asking.output, asking)
    asking.kill()
    Path("hold-evaluate").unlink()
    wait_until(lambda: "gets an answer" in site.output, site)
    statistics = ends(wards.start("statistics", "new.toml", *wards.place, "--json"))
    site.kill()
    site.wait()
    assert loss(table(wards)) == 3
    # When the restarted site is asked again, then this costs nothing
    site = wards.start("site", "join", "lab-1", "--stay")
    again = ends(wards.start("statistics", "new.toml", *wards.place, "--json"))
    assert again.splitlines()[-1] == statistics.splitlines()[-1]
    before = cost()
    assert (loss(table(wards, "--again")), cost()) == (3, before)
    assert [one["repeats"] for one in logged("sending")[-2:]] == [True, True]
    assert says("site", "report", "lab-1", study).count("on 40 held-out examples") == 1
    # When the data have changed and a run is under way, then the site measures after its training
    Path("lab-1/data/top").write_text("6")
    Path("in-train").unlink()
    Path("hold-train").touch()
    lead = wards.lead("new", "second")
    wait_until(Path("in-train").exists, lead, site)
    processes, _ = cost()
    asking = table(wards, "--again")
    wait_until(lambda: "lab-1 ends its other work" in asking.output, asking)
    Path("hold-train").unlink()
    assert loss(asking) == 4
    ends(lead)
    assert cost()[0] == processes + 1
    # When the policy closes, then the kept answer stays at the site, and no table is incomplete
    write_policy("lab-1")
    Path("out/findings.json").unlink()
    assert loss(table(wards, "--again")) is None


@pytest.mark.nightly
def test_the_organiser_asks_again_when_a_site_is_killed_at_work(wards):
    site, _ = after_a_run(wards)
    Path("hold-evaluate").touch()
    asking = table(wards, "--wait=60")
    wait_until(lambda: "lab-1 is at work" in asking.output, asking)
    site.kill()
    site.wait()
    Path("hold-evaluate").unlink()
    wards.start("site", "join", "lab-1", "--stay")
    assert loss(asking) == 3


@pytest.mark.nightly
def test_a_round_waits_for_a_site_that_measures_another_model(wards):
    site, _ = after_a_run(wards)
    other = wards.site("lab-2", "../new.py:Ward")
    (other / "data/top").write_text("5")
    wards.start("site", "join", other)
    Path("in-train").write_text("")
    Path("hold-train").touch()
    keys = 'residents=["lab-1", "lab-2"]', "mode=cohort", "on_deadline=step"
    lead = wards.lead("new", "second", *(f"--set={key}" for key in keys))
    wait_until(lambda: Path("in-train").read_text() == "..", lead, site)
    asking = table(wards)
    wait_until(lambda: "lab-1 ends its other work" in asking.output, asking)
    Path("hold-evaluate").touch()
    Path("hold-train").unlink()
    wait_until(lambda: "lab-1 is at work" in asking.output, asking)
    time.sleep(45)  # longer than the run would let a training pause
    Path("hold-evaluate").unlink()
    assert loss(asking) == 3
    assert "4 updates counted" in ends(lead)


@pytest.mark.nightly
def test_a_site_answers_for_statistics_and_for_a_table(wards):
    after_a_run(wards)
    assert "all sites" in ends(wards.start("statistics", "new.toml", *wards.place))
    assert loss(table(wards)) == 3
