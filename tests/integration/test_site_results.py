"""Three sites on a real broker, one with another unit: statistics, metrics, and the kept model."""

import json
from pathlib import Path
from urllib.parse import urlsplit

import numpy as np
import pytest

from fluffle.aggregator.ledger.view import open_ledger
from fluffle.results.export import read_weights
from fluffle.site import audit_log
from tests.cli import says
from tests.integration.processes import Start, verified, wait_until
from tests.node import Node
from tests.site.policies import write_policy
from tests.site.table_task import TASK, write_patients

pytestmark = [pytest.mark.rabbitmq, pytest.mark.timeout(400), pytest.mark.nightly]

EXPERIMENT = """
[experiment]
name = "wards"
versions = 6
[task]
name = "ward.py:Ward"
clients = 0
[participation]
residents = ["north", "south", "west", "quiet"]
[aggregation]
quorum = 4
on_deadline = "extend"
deadline_s = 300.0
[evaluation]
every_updates = 0
"""
SHARING = '[statistics]\n[evaluation]\nmay_leave = ["accuracy"]\n'
#: For each site: its policy, the unit of its creatinine, and its rows without an age.
SITES = {
    "north": (SHARING, 1.0, 25),
    "south": (SHARING, 88.4, 0),
    "west": (SHARING, 1.0, 3),
    "quiet": ("", 1.0, 0),
}


def sent(folder: Path, kind: str) -> list[dict]:
    entries = audit_log.read(folder / "audit.jsonl")
    return [e["content"] for e in entries if (e["what"], e.get("type")) == ("sending", kind)]


def test_the_wrong_unit_shows_before_and_during_a_run_and_each_site_keeps_the_model(
    start: Start, server: Node, tmp_path: Path
) -> None:
    # Given four sites, of which one shares nothing
    file, out, passwords = (tmp_path / name for name in ("wards.toml", "out", "passwords"))
    file.write_text(EXPERIMENT)
    (tmp_path / "ward.py").write_text(TASK)
    who = urlsplit(server.url).netloc.rpartition("@")[0]
    api = ["--api", server.management_url.replace("://", f"://{who}@")]
    where = f"127.0.0.1:{server.tcp_port}/%2F"
    centre = ["--broker", f"amqp://aggregator@{where}", "--password-file", passwords / "aggregator"]
    says("broker", "users", passwords, "--no-pool", *api)
    for seed, (name, (policy, unit, without_age)) in enumerate(SITES.items()):
        invitation, folder = tmp_path / f"{name}.json", tmp_path / name
        broker = ("--broker", f"amqp://{where}")
        says("site", "invite", name, passwords, *broker, "--out", invitation, *api)
        says("site", "init", invitation, folder)
        write_patients(folder / "data", seed, unit, without_age)
        settings = (folder / "site.toml").read_text()
        settings = settings.replace('task = ""', 'task = "../ward.py:Ward"')
        (folder / "site.toml").write_text(settings.replace('data = ""', 'data = "data"'))
        write_policy(folder, policy)
    too_early = start("statistics", file, *centre, "--wait", 0)
    assert too_early.wait() == 2
    assert "No site has sent statistics. north: no answer within 0 s" in too_early.output
    sites = [start("site", "join", tmp_path / name) for name in SITES]
    # When the organiser asks, then the unit is found, and three missing ages are not told
    screen = says("statistics", file, *centre, "--wait", 300)
    assert "creatinine differs at south" in screen
    assert "quiet: the site's policy has no [statistics]" in screen
    # When they train all the same, without an evaluator, then they also answer during the run
    says("site", "leave", tmp_path / "quiet")
    np.savez(tmp_path / "first.npz", w=np.zeros(2, np.float32), b=np.zeros(1, np.float32))
    lead = start("aggregator", file, *centre, "--out", out, "--initial", tmp_path / "first.npz")
    wait_until(lambda: all("version 0: trained" in site.output for site in sites[:3]), lead)
    three = ["--set", 'participation.residents=["north", "south", "west"]']
    three += ["--set", "aggregation.quorum=3"]
    printed = says("statistics", file, *centre, *three, "--wait", 300, "--json")
    found = json.loads(printed.splitlines()[-1])
    ages = {name: site["columns"][0]["missing"] for name, site in found["sites"].items()}
    assert ages == {"north": pytest.approx(25, abs=12), "south": None, "west": None}
    assert (found["pooled"]["examples"], len(found["differences"])) == (
        pytest.approx(900, abs=25),
        1,
    )
    assert (
        sent(tmp_path / "west", "answer")[-1]["content"].items() >= found["sites"]["west"].items()
    )
    # And the run names the site
    sites[3] = start("site", "join", tmp_path / "quiet")
    assert lead.wait() == 0, (lead.output, sites[0].output)
    assert [site.wait() for site in sites] == [0] * 4
    verified(start, out)
    run = json.loads(says("status", out, "--json"))["run"]
    shown = {site["name"]: site for site in run["sites"]}
    assert [name for name, site in shown.items() if site["far"]] == ["south"]
    accuracies = [shown[name]["metrics"]["accuracy"] for name in ("north", "south", "west")]
    told = [sent(tmp_path / name, "evaluation") for name in ("north", "south", "west")]
    curves = np.array([[one["metrics"]["accuracy"] for one in of_site] for of_site in told])
    assert curves[:, -1].tolist() == accuracies
    assert run["best_version"] == curves.mean(axis=0).argmax()
    assert curves[1, run["best_version"]] < 0.6 < 0.9 < curves[0, run["best_version"]]
    assert run["metrics"] == {"accuracy": pytest.approx(np.mean(accuracies))}
    assert (shown["quiet"]["metrics"], sent(tmp_path / "quiet", "evaluation")) == ({}, [])
    last_told = told[0][-1]
    assert last_told.items() >= {"metrics": {"accuracy": accuracies[0]}, "examples": 100}.items()
    assert last_told.get("compared_metrics", {}).keys() <= {"accuracy"}
    # And each site has the last version, also one that comes back after the end
    with open_ledger(out) as ledger:
        last = read_weights(ledger, "last").tensors
    kept = [tmp_path / name / "models" / run["run_id"] for name in SITES]
    report = json.loads((kept[0] / "report.json").read_text())
    assert (report["version"], report["metrics"]["accuracy"]) == (6, accuracies[0])
    kept[3].rename(tmp_path / "lost")
    start("site", "join", tmp_path / "quiet")
    wait_until((kept[3] / "report.json").exists)
    for folder in kept:
        with np.load(folder / "model.npz") as model:
            assert model["w"].tobytes() == last["trainable/w"].tobytes()
