"""A site keeps its keys, approvals, mappings, audit log and account in each of their formats."""

import re
import shutil
from pathlib import Path

import pytest

import fluffle as fl
from fluffle.organiser.studies.proposals import study_of
from fluffle.site.page.endpoints import page_state
from tests.site.policies import turn_off_sandbox
from tests.site.training_process.harness import need_sandbox
from tests.stored.checks import expected_of, of_release
from tests.stored.commands import asked, fluffle

pytestmark = pytest.mark.usefixtures("unpacked")


@pytest.mark.slow
@of_release("6f1d0fa")
def test_sites_keep_their_keys_and_their_logs() -> None:
    expected = expected_of("6f1d0fa")
    turn_off_sandbox("sites/north")
    code, out, err = fluffle("site", "check", "--offline", "sites/north")
    assert [code, *re.findall(r"\b[0-9a-f]{64}\b", out + err)] == expected["site check"]
    for log in ("sites/north/audit.jsonl", "sites/south/audit.jsonl"):
        assert asked("audit", "verify", log) == expected[log]


@pytest.mark.parametrize(
    ("release", "site"),
    [("701c6068", "sites/west"), ("9a5bdb99", "sites/east"), ("adc45d4e", "sites/east")],
)
def test_a_site_keeps_its_decisions_and_its_log(release: str, site: str) -> None:
    expected = expected_of(release)[site]
    for study in asked("site", "studies", site)["studies"]:
        before = expected[f"study {study['name']}"]
        assert (study["state"], study["sha256"]) == (before["state"], before["sha256"])
    audit = asked("audit", "verify", f"{site}/audit.jsonl")
    assert [audit["entries"], audit["head"]] == expected["audit"]


@pytest.mark.parametrize(
    ("release", "site"),
    [("5e5d2ac1", "sites/north"), ("701c6068", "sites/west"), ("adc45d4e", "sites/east")],
)
def test_the_page_has_every_stored_run_even_after_a_withdrawal(site: str) -> None:
    runs = [folder.name for folder in Path(site).glob("models/*")]
    assert runs
    shown = []
    for one in (one for study in page_state(Path(site))["studies"] for one in study["versions"]):
        if one["approved_versions"]:
            assert fluffle("site", "withdraw", site, one["sha256"])[0] == 0
        shown.append(page_state(Path(site), one["sha256"], one["federation"])["study"])
    for part in ("results", "report"):
        assert all(run in str([one[part] for one in shown]) for run in runs)


@of_release("5e5d2ac1")
def test_a_study_has_the_hash_that_sites_have_approved() -> None:
    purpose = "Tell three kinds of trees apart (points)."
    study = study_of(fl.load("runs/study").experiment, Path.cwd(), purpose)
    assert study.sha256 == expected_of("5e5d2ac1")["hash of the study"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "site"), [("5e5d2ac1", "sites/north"), ("701c6068", "sites/west")]
)
def test_a_stored_approval_trains(site: str) -> None:
    """These policies have no [code], so the approved studies now run in the sandbox."""
    need_sandbox()
    # The archives name their data below this link, which the sandbox does not have.
    for file in [*Path(site).rglob("*.json"), *Path(site).rglob("site.toml")]:
        file.write_text(file.read_text().replace("/proc/self/cwd", str(Path.cwd())))
    studies = asked("site", "studies", site)["studies"]
    approved = [one for one in studies if one["state"] == "approved"]
    without_torch = [one for one in approved if "import torch" not in str(one["files"])]
    assert without_torch
    for study in without_torch:
        which = ("--study", study["sha256"], "--federation", study["federation"])
        code, out, err = fluffle("site", "check", site, "--offline", *which)
        assert code == 0, err
        assert "would send" in out


@of_release("9a5bdb99")
@pytest.mark.parametrize("step", ["new log", "left federation", "new folder"])
def test_an_account_is_rebuilt_from_the_logs(step: str, tmp_path: Path) -> None:
    epsilons = expected_of("9a5bdb99")["sites/east"]["study private"]["epsilons"]
    total = f"have used epsilon {epsilons[-1]} for"
    site = shutil.copytree("sites/east", tmp_path / "east")
    records = site / "federations/second" if step == "left federation" else site
    records.mkdir(parents=True, exist_ok=True)
    logs = [file.rename(records / file.name) for file in [*site.glob("audit.jsonl*")]]
    assert total in fluffle("site", "report", site)[1]
    if step != "new folder":
        assert total in fluffle("site", "account", site)[1]
    for file in logs:
        file.unlink()
    if step == "new folder":
        assert total not in fluffle("site", "report", site)[1]
        fluffle("site", "account", site, "--add", "sites/east")
    assert total in fluffle("site", "report", site)[1]


@of_release("adc45d4e")
def test_an_account_keeps_its_sum_without_the_log(tmp_path: Path) -> None:
    without_log = shutil.ignore_patterns("audit.jsonl*")
    site = shutil.copytree("sites/east", tmp_path / "east", ignore=without_log)
    (total,) = expected_of("adc45d4e")["account of east"]["alone"]
    assert f"have used epsilon {total} of 4 for" in fluffle("site", "account", site)[1]
