"""What an approval and a policy bind, on a real broker."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pika
import pytest

from fluffle.broker.topology import Topology
from fluffle.site import audit_log
from fluffle.site.policy.organiser_inputs import INPUTS
from tests.browser import chromium
from tests.cli import says
from tests.integration.processes import Started, wait_until
from tests.integration.study_federation import Federation, refusals, status
from tests.integration.study_federation import wards as wards
from tests.site.policies import turn_off_sandbox, write_policy

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow, pytest.mark.timeout(400)]

PRIVACY = ("--set", "privacy.clip_norm=1.0", "--set", "privacy.noise_multiplier=1.0")
#: The task holds out rows by its seed.
ROWS = """
import numpy as np
from fluffle import Examples, Task

class Ward(Task):
    def model(self):
        import keras
        return keras.Sequential([keras.Input((2,)), keras.layers.Dense(2, "softmax")])

    def part(self, rows):
        x = np.random.default_rng(self.seed).permutation(np.load(self.data_dir / "x.npy"))[rows]
        return Examples(x, (x[:, 0] > 0).astype(np.int32))

    def dataset(self):
        return self.part(slice(40, None))

    def test(self):
        return self.part(slice(40))
"""


def approved(wards: Federation, policy: str = "", *more: str) -> tuple[Path, Started, str]:
    """A running site that has approved the study "new", and the study's hash."""
    folder = wards.site("lab-1", policy=policy)
    study = wards.propose("new", *more)
    site = wards.start("site", "join", folder, "--stay")
    approve(folder, study, site)
    return folder, site, study


def approve(folder: Path, study: str, site: Started, data: str = "data") -> None:
    wait_until(lambda: study[:12] in says("site", "studies", folder), site)
    says("site", "approve", folder, study, "--data", folder / data)


def logged(folder: Path, what: str, kind: str | None = None) -> list[dict[str, Any]]:
    entries = audit_log.read(folder / "audit.jsonl")
    return [e for e in entries if (e["what"], e.get("type")) == (what, kind)]


def write_rows(folder: Path, count: int = 240) -> None:
    Path("new.py").write_text(ROWS)
    np.save(folder / "data/x.npy", np.random.default_rng(0).normal(size=(count, 2)).astype("f4"))


def test_the_organiser_chooses_no_rows_and_statistics_outlast_a_removed_one(
    wards: Federation,
) -> None:
    Path("new.py").write_text(ROWS)
    folder, site, _ = approved(wards, "[evaluation]\n[statistics]\n", "--trainings", "9")
    write_rows(folder)
    first = {"trainable/0": np.eye(2, dtype="f4") * 9, "trainable/1": np.zeros(2, "f4")}
    np.savez("zero.npz", **first)
    for examples in (13, 14):
        keys = (f"evaluation.examples={examples}", f"experiment.seed={examples}", "versions=1")
        lead = wards.lead("new", f"out-{examples}", *(w for key in keys for w in ("--set", key)))
        assert lead.wait() == 0, lead.output + site.output
    # A version that is published again at its deadline may be measured twice.
    firsts = [e for e in logged(folder, "sending", "evaluation") if not e["version"]]
    one, other = {e["run_id"]: e["content"] for e in firsts}.values()
    assert one == other
    assert one["examples"] == 40
    assert one["metrics"]["loss"] == float(f"{one['metrics']['loss']:.3g}")

    def statistics() -> dict[str, Any]:
        printed = says("statistics", "new.toml", *wards.place, "--json")
        return json.loads(printed.splitlines()[-1])["sites"]["lab-1"]

    before = statistics()
    assert statistics() == before
    write_rows(folder, 239)
    after = statistics()
    assert after != before
    assert after["examples"] == pytest.approx(199, abs=15)


@pytest.mark.nightly
def test_a_changed_policy_holds_at_once(wards: Federation) -> None:
    folder, site, _ = approved(wards, "[statistics]\n")
    (folder / "data/hold").touch()
    lead = wards.lead("new", "out")
    wait_until((folder / "data/has-begun").exists, lead, site)
    # When the policy closes during a training, then neither its update nor statistics leave
    write_policy(folder, "[tensors]\nmay_leave = []\n")
    (folder / "data/hold").unlink()
    wait_until(lambda: "not sent: the policy does not allow" in site.output, lead, site)
    asking = wards.start("statistics", "new.toml", *wards.place)
    assert asking.wait() == 2
    assert "policy has no [statistics]" in asking.output
    (folder / "policy.toml").write_text("[tensors")
    wait_until(lambda: "nothing leaves until the policy is repaired" in site.output, lead, site)
    assert not logged(folder, "sending", "client-update")
    # When it opens again, then the run goes on
    write_policy(folder)
    assert lead.wait() == 0
    told = [entry.get("policy") for entry in logged(folder, "policy")]
    plain = {"code": {"sandbox": False}}
    assert told == [plain | {"statistics": {}}, plain | {"tensors": {"may_leave": []}}, None, plain]


def test_a_changed_policy_holds_for_an_update_that_waits(wards: Federation) -> None:
    folder, site, _ = approved(wards)
    (folder / "data/hold").touch()
    lead = wards.lead("new", "out")
    wait_until((folder / "data/has-begun").exists, lead, site)
    lead.kill()
    lead.wait()
    wards.node.ctl("delete_queue", Topology(wards.name).updates.name)
    (folder / "data/hold").unlink()
    wait_until(lambda: logged(folder, "sending", "client-update"), site)
    write_policy(folder, "[tensors]\nmay_leave = []\n")
    wait_until(lambda: logged(folder, "withheld", "client-update"), site)
    assert (len(logged(folder, "recalled")), logged(folder, "confirmed")) == (1, [])


@pytest.mark.nightly
def test_an_approval_covers_the_promised_privacy_and_an_amount(wards: Federation) -> None:
    fedbuff = ("--set", "aggregation.strategy=fedbuff", "--set", "versions=50")
    folder, site, study = approved(wards, "", *fedbuff[:2], *PRIVACY)
    assert study != wards.propose("new")
    lead = wards.lead("new", "plain", *fedbuff)
    wait_until(lambda: refusals("plain"), lead, site)
    assert not logged(folder, "sending", "client-update")
    lead.kill()
    # With more noise the site trains, but only as often as it has approved
    lead = wards.lead("new", "long", *fedbuff, *PRIVACY, "--set", "privacy.noise_multiplier=2.0")
    wait_until(lambda: "has approved 4 trainings" in refusals("long"), lead, site)
    assert len(logged(folder, "sending", "client-update")) == 4
    shown = says("site", "studies", folder, study)
    assert "privacy.noise_multiplier = 1.0" in shown
    assert "trainings: at most 4; 4 used" in shown
    assert f"{study[:12]}  used up" in says("site", "studies", folder)
    # Every header of a model has a class
    with pika.BlockingConnection(pika.URLParameters(wards.node.url)) as connection:
        channel = connection.channel()
        channel.basic_qos(prefetch_count=1)
        stream = Topology(wards.name).latest_model.name
        _, properties, _ = next(channel.consume(stream, arguments={"x-stream-offset": "last"}))
    names = {name.partition(".")[0] for name in properties.headers if not name.startswith("x-")}
    assert {"promise", "verdicts"} <= names
    assert {f"header.{name}" for name in names} <= INPUTS.keys()


def test_the_check_and_the_page_show_the_approved_study(wards: Federation, tmp_path: Path) -> None:
    purpose = "<script>document.title = 'run'</script> <b>bold</b> <files>"
    Path("new.toml").write_text(
        Path("new.toml").read_text() + '[[update]]\nkind = "quantise"\nbits = 8\n'
    )
    folder, _, study = approved(wards, "", "--purpose", purpose)
    checking = wards.start("site", "check", folder, "--study", study)
    assert checking.wait() == 0, checking.output
    assert "trainable/w  uint8" in checking.output
    says("site", "studies", folder, study, "--html", "page.html")
    with chromium(tmp_path) as browser:
        browser.open(tmp_path / "page.html")
        assert browser.evaluate("return document.querySelectorAll('script, b').length") == 0
        text = browser.evaluate("return document.body.innerText")
    assert all(part in text for part in (purpose, study, "class Ward(ArrayTask):", "Signature"))


@pytest.mark.nightly
def test_a_site_learns_why_its_updates_did_not_count(wards: Federation) -> None:
    folder, site, _ = approved(wards)
    keys = ("admission.max_examples=5", "aggregation.deadline_s=1.0")
    lead = wards.lead("new", "out", *(word for key in keys for word in ("--set", key)))
    wait_until(lambda: "was not counted (too_many_examples: the update" in site.output, lead, site)
    # The reply comes at once, and the verdict with the next model.
    wait_until(lambda: logged(folder, "verdict"), lead, site)
    says("site", "leave", folder)
    assert site.wait() == 0
    assert ": 0 of " in site.output
    assert logged(folder, "verdict")[0]["state"] == "too_many_examples"


def test_models_that_a_site_binds_to_the_updates_reach_no_queue(wards: Federation) -> None:
    folder, site, _ = approved(wards)
    (folder / "data/hold").touch()
    lead = wards.lead("new", "out")
    wait_until((folder / "data/has-begun").exists, lead, site)
    url = f"amqp://lab-1:word@{wards.node.url.rpartition('@')[2]}"
    names = Topology(wards.name)
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        for key in ("", "updates", "#"):
            connection.channel().exchange_bind(names.submit, names.global_model, key)
    (folder / "data/hold").unlink()
    assert lead.wait() == 0
    assert (status("out")["updates_counted"], status("out")["updates_rejected"]) == (2, {})


@pytest.mark.nightly
@pytest.mark.parametrize("by", ["api", "rabbitmqctl"])
def test_one_site_serves_two_runs_at_once(wards: Federation, by: str) -> None:
    node = wards.node
    who, _, where = node.url.removeprefix("amqp://").rpartition("@")
    api = ["--api", node.management_url.replace("://", f"://{who}@")] if by == "api" else []
    second = Federation(wards.start, node, f"{wards.name}-2")
    folder = Path("lab-1").absolute()
    for one in (wards, second):
        words = ("lab-1", "passwords", "--broker", f"amqp://{where}", "--federation", one.name)
        printed = says("site", "invite", *words, *api)
        if not api:
            done = node.sh(printed.rpartition("Send ")[0])
            assert done.returncode == 0, done.stderr
        assert "statistics: none" in says("site", "init", "lab-1.invitation.json", folder)
        if one is wards:
            turn_off_sandbox(folder)  # this task writes into its data
            site = wards.start("site", "join", folder, "--stay")
    leads = []
    for one, name in ((wards, "old"), (second, "new")):
        (folder / name).mkdir()
        (folder / name / "hold").touch()
        approve(folder, one.propose(name), site, name)
        leads.append(one.lead(name, f"out-{name}"))
    # Both trainings have begun before either ends
    wait_until(lambda: len([*folder.glob("*/has-begun")]) == 2, site, *leads)
    for hold in folder.glob("*/hold"):
        hold.unlink()
    assert [lead.wait() for lead in leads] == [0, 0], site.output
    says("site", "leave", folder)
    assert site.wait() == 0
    assert f"[{second.name}] admitted to run {status('out-new')['run_id']}" in site.output
    for records, name in ((folder, "old"), (folder / "federations" / second.name, "new")):
        updates = logged(records, "sending", "client-update")
        assert [update["run_id"] for update in updates] == [status(f"out-{name}")["run_id"]] * 2
