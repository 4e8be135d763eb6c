"""A study of a coin toss on a real broker, in which a hospital deletes a row and restarts."""

import json
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from tests.cli import says
from tests.integration.processes import Start, wait_until
from tests.node import Node
from tests.site.policies import write_policy

pytestmark = [pytest.mark.rabbitmq, pytest.mark.timeout(400), pytest.mark.slow]

TASK = """
import numpy as np
import fluffle as fl


class Coin(fl.ArrayTask):
    '''Learns each patient's outcome by heart.'''

    def parts(self):
        who, y = np.load(self.data_dir / "rows.npy").T
        groups = who if self.data_dir.name == "groups" else None
        return fl.ClientData(who, y).split(0.25, groups=groups)

    def dataset(self):
        return self.parts()[0].examples

    def test(self):
        return self.parts()[1].examples

    def weights(self):
        return {"w": np.zeros(1600)}

    def train(self, weights, client, rng, state):
        who, y = self.dataset()
        weights["w"][who] = 2 * y - 1
        return weights, len(y), {}, {}

    def evaluate(self, weights, test_indices=slice(None)):
        who, y = self.test()
        return {"accuracy": np.mean(((weights["w"][who] > 0) == y)[test_indices])}
"""
EXPERIMENT = """
experiment = { versions = 3 }
task = { name = "coin.py:Coin", clients = 0 }
participation = { residents = ["rows", "groups"] }
aggregation = { strategy = "fedavg", min_updates = 2, on_deadline = "extend", deadline_s = 300.0 }
evaluation = { every_updates = 0 }
"""


@pytest.mark.nightly
def test_a_coin_toss_is_never_better(start: Start, server: Node, tmp_path: Path) -> None:
    # Given a site that splits by rows, and one that splits by groups
    file, out, passwords = (tmp_path / name for name in ("coin.toml", "out", "passwords"))
    file.write_text(EXPERIMENT)
    (tmp_path / "coin.py").write_text(TASK)
    np.savez(tmp_path / "first.npz", w=np.zeros(1600))
    who = server.url.partition("://")[2].rpartition("@")[0]
    api = ["--api", server.management_url.replace("://", f"://{who}@")]
    where = f"127.0.0.1:{server.tcp_port}/%2F"
    says("broker", "users", passwords, "--no-pool", *api)
    rows = np.c_[np.arange(1600), np.random.default_rng(0).integers(2, size=1600)]
    for name, own in (("rows", rows[:800]), ("groups", rows[800:])):
        invitation, folder = tmp_path / f"{name}.json", tmp_path / name
        says(
            "site", "invite", name, passwords, f"--broker=amqp://{where}", "--out", invitation, *api
        )
        says("site", "init", invitation, folder)
        (folder / name).mkdir()
        np.save(folder / name / "rows.npy", own)
        settings = (folder / "site.toml").read_text().replace('data = ""', f'data = "{name}"')
        (folder / "site.toml").write_text(settings.replace('task = ""', 'task = "../coin.py:Coin"'))
        write_policy(folder, "[evaluation]\n[alone]\n")
    centre = ["--broker", f"amqp://aggregator@{where}", "--password-file", passwords / "aggregator"]
    lead = start("aggregator", file, *centre, "--out", out, "--initial", tmp_path / "first.npz")
    # When each trains, deletes a row, and starts again
    for name in ("rows", "groups"):
        site = start("site", "join", tmp_path / name)
        wait_until(lambda site=site: "version 0: trained" in site.output, lead, site)
        site.kill()
        site.wait()
        table = tmp_path / name / name / "rows.npy"
        np.save(table, np.load(table)[1:])
    sites = [start("site", "join", tmp_path / name) for name in ("rows", "groups")]
    assert [one.wait() for one in (lead, *sites)] == [0] * 3
    # Then neither has learnt its held-out rows, and neither says "better"
    run = fl.load(out)
    assert run.history.accuracy.max() < 0.6
    for name, site in zip(("rows", "groups"), sites, strict=True):
        kept = tmp_path / name / "models" / run.id
        report = json.loads((kept / "report.json").read_text())
        signs = (
            "overlap" in report,
            "has trained on" in site.output,
            report["metrics"]["accuracy"] > 0.7,
        )
        assert not any(signs)
        assert "better" not in (kept / "report.txt").read_text()
        np.testing.assert_array_equal(
            np.load(kept / "best.npz")["w"], run.weights("best")["trainable/w"]
        )
