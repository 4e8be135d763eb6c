"""Only a site turns its sandbox off, and it hears before an approval if none can start."""

import stat
from pathlib import Path

import pytest

from fluffle.site.page.endpoints import page_state
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.setup.invitation import Invitation
from fluffle.site.studies.store import StudyStore
from tests.cli import says
from tests.site.policies import NO_SANDBOX, turn_off_sandbox
from tests.site.proposals import approve, proposed, refusal

REMEDY = "set sandbox = false in [code] of site/policy.toml"


@pytest.fixture(autouse=True)
def without_bubblewrap(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("DATA", raising=False)
    for name in ("centre", "data"):
        Path(name).mkdir()


def invite(policy=""):
    Invitation("lab-1", "amqp://lab-1@localhost", "fluffle", "word", policy=policy).write(
        Path("i.json")
    )
    return "site", "init", "i.json", "site"


@pytest.mark.parametrize(
    "suggested",
    [
        "",
        "[evaluation]\n",
        "[code]\ntime_limit_s = 5\n",
        NO_SANDBOX,
        "\ufeff[code]\r\n'sandbox'\t=false # trust us\r\n",
        "code.sandbox = false\n",
        "code = { time_limit_s = 5, sandbox = false }\n",
    ],
)
def test_no_invitation_and_no_machine_turns_the_sandbox_off(suggested):
    said = says(*invite(suggested))
    assert SitePolicy.read(Path("site/policy.toml")).code.sandbox
    assert REMEDY in said
    assert ("the sandbox stays on" in said) == ("false" in suggested)


def test_an_invitation_that_disguises_the_key_is_refused():
    assert "only the site may" in refusal(*invite('[code]\n"s\\u0061ndbox" = false\n'))
    assert not Path("site").exists()


def test_the_organiser_hears_that_the_site_decides():
    Path("policy.toml").write_text(NO_SANDBOX)
    words = ("lab-1", "passwords", "--broker", "amqp://localhost", "--policy", "policy.toml")
    assert "Only the site can turn its sandbox off" in says("site", "invite", *words)


@pytest.mark.parametrize("service", [(), ("--service", "compose")])
def test_nothing_is_approved_until_a_sandbox_can_start_or_is_turned_off(service):
    (line,) = [one for one in says(*invite(), *service).splitlines() if "sandbox" in one]
    assert REMEDY in line
    assert ("security options" in line) == bool(service)
    Path("site/.env").write_text("DATA=../data\n")
    study = proposed()
    assert refusal("site", "check", "site", "--study", study.sha256) == line
    assert refusal("site", "approve", "site", study.sha256, "--data", "data") == line
    assert line in says("site", "studies", "site", study.sha256)
    shown = page_state(Path("site"))
    assert shown["warning"] == shown["study"]["isolation"] == line
    assert not StudyStore(Path("site")).decisions()
    turn_off_sandbox("site")
    approve(study)
    assert not StudyStore(Path("site")).decisions()[-1].sandbox


def test_a_container_with_the_manuals_options_needs_no_bubblewrap_on_its_host():
    says(*invite(), "--service", "compose")
    Path("site/.env").write_text("DATA=../data\n")
    Path("site/compose.override.yaml").write_text(
        "services: {site: {security_opt: [seccomp=unconfined]}}\n"
    )
    approve(proposed())
    assert StudyStore(Path("site")).decisions()[-1].sandbox


def test_the_audit_log_always_says_whether_there_is_a_sandbox():
    assert SitePolicy().record()["policy"] == {"code": {"sandbox": True}}


def test_a_site_that_starts_closes_its_folder_to_other_users():
    says(*invite("[studies]\nproposals = false\n"))
    Path("site").chmod(0o775)
    assert "does not name a task" in refusal("site", "join", "site")
    assert stat.S_IMODE(Path("site").stat().st_mode) == 0o770
