"""The site's page, in a browser, and what it says has left the site."""

import json
import shutil
import sqlite3
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from fluffle.schemas.study.assessment import Assessment, Findings
from fluffle.site.audit_log import AuditLog
from fluffle.site.page.endpoints import page_state
from fluffle.site.studies.store import StudyStore
from fluffle.site.studies.withheld_errors import WithheldErrors
from tests.browser import chromium
from tests.cli import says
from tests.integration.processes import wait_until
from tests.scans import IMAGE, MASK, PATIENT, write_site
from tests.site.column_study import CODE, HEAT, ILL, MAPPING, SEX, proposed
from tests.site.page_driver import Person
from tests.site.page_driver import ada as ada
from tests.site.page_driver import browser as browser
from tests.site.page_driver import page as page
from tests.site.policies import write_policy
from tests.site.proposals import tasks as tasks

MARKUP = "<img src=x onerror=document.title=1>"


def decisions():
    return [
        (one.study, one.state, one.by.split()[0]) for one in StudyStore(Path("site")).decisions()
    ]


def test_a_decision_needs_the_secret_the_host_the_origin_the_hash_and_a_name(page):
    sha256 = proposed().sha256
    right = {"Authorization": f"Bearer {page.link.partition('#')[2]}", "Origin": page.url}
    question = {"action": "reject", "sha256": sha256, "federation": "fluffle", "person": "Ada"}

    def status(headers, method="POST", **changes):
        with closing(HTTPConnection(page.url.removeprefix("http://"))) as connection:
            sent = {name: text for name, text in (right | headers).items() if text}
            connection.request(method, "/site", json.dumps(question | changes), sent)
            return connection.getresponse().status

    for secret in ("", "Bearer ü", "Bearer " + "0" * 64):
        assert status({"Authorization": secret}) == status({"Authorization": secret}, "GET") == 403
    for origin in ("", "null", "http://127.0.0.1:1"):
        assert status({"Origin": origin}) == 403
    assert status({"Host": "other.invalid", "Origin": "http://other.invalid"}) == 400
    assert status({}, sha256=sha256[:12]) == status({}, person=" ") == 400
    assert not decisions()
    assert status({}) == 200
    assert decisions() == [(sha256, "rejected", "Ada")]
    assert Path("site/page.key").stat().st_mode & 0o077 == 0


@pytest.mark.nightly
def test_a_person_decides_about_the_study_that_was_shown(page, tmp_path):
    columns = (HEAT | {"meaning": MARKUP}, SEX, ILL)
    first = proposed(f"{CODE}# {MARKUP}\u202e\n", MARKUP, columns).sha256
    with chromium(tmp_path) as browser:
        ada = Person(browser)
        browser.open(page.url)
        ada.sees("Open the whole link")
        browser.open(page.link)
        ada.sees("The code:")
        assert first not in ada.reads()
        ada.clicks("The code:")
        ada.sees(f"# {MARKUP}\\u202e")
        assert ada.reads().count(MARKUP) == 4
        assert "not connected" in ada.reads()
        assert browser.evaluate("return [document.images.length, location.hash]") == [0, ""]
        ada.enters(data="../export.csv")
        ada.decides("Approve", "Ada")
        ada.sees("does not fit the study in heat, sex")
        # Another proposal arrives while the confirmation is open
        Path("site/mapping.toml").write_text(MAPPING)
        study = proposed(f"{CODE}MORE = 1\n", "The second.")
        second = study.sha256
        ada.sees("2 waiting")
        ada.clicks("Approve")
        ada.sees("approved by Ada")
        ada.clicks("The second.")
        ada.sees("+MORE = 1")
        ada.decides("Reject", "Bo")
        ada.sees("rejected by Bo")
        # The site only validates a third study, with the data of the first, and that fails
        studies = StudyStore(Path("site"))
        third = study.model_copy(update={"purpose": "The third."})
        studies.keep(third, 0, evaluations=6)
        Path("site/mapping.toml").unlink()
        WithheldErrors(studies).keep(third.sha256, "run", "assessment", ValueError(MARKUP))
        ada.sees("The third.")
        ada.clicks("The third.")
        ada.sees("role: only validates")
        assert browser.evaluate("return document.getElementById('data').value") == ""
        ada.clicks("Use the data")
        ada.decides("Approve", "Di")
        ada.sees("for 0 trainings and 6 evaluations")
        ada.clicks("Errors (1)")
        ada.sees(f"ValueError: {MARKUP}")
        ada.decides("Release", "Ed")
        ada.sees("Released by Ed")
        assert browser.evaluate("return document.images.length") == 0
        ada.clicks(MARKUP)
        ada.sees("approved by Ada")
        ada.decides("Withdraw", "Cy")
        ada.sees("withdrawn by Cy")
        size = {"width": 360, "height": 700, "deviceScaleFactor": 1, "mobile": False}
        browser.command("Emulation.setDeviceMetricsOverride", **size)
        assert browser.evaluate("return document.documentElement.scrollWidth") <= 360
        loaded = browser.evaluate("return performance.getEntriesByType('resource')")
        assert all(one["name"].startswith(page.url) for one in loaded)
        Path("frame.html").write_text(f'<iframe src="{page.link}"></iframe>')
        browser.open(Path("frame.html"))
        wait_until(lambda: "frame-ancestors" in "".join(browser.console()))
    expected = [
        (first, "approved", "Ada"),
        (second, "rejected", "Bo"),
        (third.sha256, "approved", "Di"),
        (third.sha256, "withdrawn", "Cy"),
        (first, "withdrawn", "Cy"),
    ]
    assert decisions() == expected
    assert not Path("has-run").exists()


@pytest.mark.slow
def test_approve_again_starts_from_what_was_approved(page, ada):
    study = proposed().sha256
    studies = StudyStore(Path("site"))
    Path("own.toml").write_text(MAPPING)
    ada.browser.open(page.link)
    ada.sees("It waits for your decision")
    ada.enters(data="../export.csv", mapping="../own.toml")
    ada.decides("Approve", "Ada", trainings="3", evaluations="2")
    ada.sees("approved by Ada")
    Path("own.toml").write_text(MAPPING.replace("1.8", "1.85"))
    ada.browser.open(page.url)
    ada.sees("own.toml differs from the approved mapping")
    ada.clicks("Approve again…")
    ada.sees("Mapping: as last approved: a copy of")
    ada.enters(person="Bo")
    ada.clicks("Approve")
    ada.sees("approved by Bo")
    # A form that is older than a withdrawal does not undo it
    ada.clicks("Approve again…")
    says("site", "withdraw", "site", study, "--by", "Cy")
    ada.enters(person="Bo")
    ada.clicks("Approve")
    ada.sees("has decided about this study meanwhile")
    ada.clicks("Cancel")
    ada.sees("withdrawn by Cy")
    ada.decides("Approve", "Di")
    ada.sees("approved by Di")
    first, second, _, third = (
        one.model_dump(exclude={"decided_at", "by"}) for one in studies.decisions()
    )
    assert (first["trainings"], first["evaluations"], bool(first["mapping"])) == (3, 2, True)
    assert first == second == third


def approved(purpose):
    study = proposed(f"{CODE}# {purpose}\n", purpose).sha256
    Path("site/mapping.toml").write_text(MAPPING)
    says("site", "approve", "site", study, "--data", "export.csv", "--by", "Ada")
    return study


@pytest.mark.slow
def test_withdraw_ends_all_versions(page, ada):
    versions = approved("The first."), approved("The second.")
    ada.browser.open(page.link)
    ada.sees("approved by Ada")
    ada.clicks("Withdraw…")
    ada.sees(f"all its approved versions: {versions[0][:12]}, {versions[1][:12]}")
    ada.enters(person="Bo")
    ada.clicks("Withdraw")
    ada.sees("withdrawn by Bo")
    assert [one.state for one in StudyStore(Path("site")).all()] == ["withdrawn"] * 2


@pytest.mark.nightly
def test_the_buttons_belong_to_the_chosen_study(page, ada):
    first = approved("The first.")
    studies = StudyStore(Path("site"))
    other = studies.all()[0].study.model_copy(update={"name": "other", "purpose": "Another."})
    studies.keep(other)
    ada.browser.open(page.link)
    ada.sees("Study other")
    # From the click on, the former study has no buttons, however long the next one takes
    click = "document.querySelector('nav section:last-child button').click()"
    assert "Reject" not in ada.browser.evaluate(f"{click}; return document.body.innerText")
    ada.sees("Study first")
    ada.clicks("Another.")
    ada.sees("Study other")
    # With an error in the policy, the page cannot show a study, but can withdraw it
    Path("site/policy.toml").write_text("[no table")
    ada.clicks("The first.")
    ada.sees(f"Hash: {first}")
    assert "policy.toml" in ada.reads()
    assert not any(text in ada.reads() for text in ("Study other", "Approve", "Reject"))
    ada.decides("Withdraw", "Bo")
    ada.sees("It is withdrawn")
    assert decisions()[1:] == [(first, "withdrawn", "Bo")]
    # If the study on the screen disappears, no other takes its place
    write_policy("site")
    ada.clicks("Another.")
    ada.sees("Reject…")
    shutil.rmtree(Path("site/studies", other.sha256))
    ada.sees("no longer has the study other")
    assert "Approve" not in ada.reads()


def asked(page, path, secret):
    """Returns the answer's status, and its token if it has one."""
    headers = {"Authorization": f"Bearer {secret}", "Origin": page.url}
    with closing(HTTPConnection(page.url.removeprefix("http://"))) as connection:
        connection.request("GET" if path == "/site" else "POST", path, headers=headers)
        response = connection.getresponse()
        return response.status, json.load(response).get("token")


def next_link(page):
    return says("site", "page", "site", "--link", "--port", page.url.rpartition(":")[2]).strip()


@pytest.mark.nightly
def test_the_link_in_a_browsers_history_opens_nothing(page, tmp_path):
    proposed()
    with chromium(tmp_path) as browser:
        for address in (page.link, page.url, page.link):  # the tab itself keeps its access
            browser.open("about:blank")
            browser.open(address)
            Person(browser).sees("1 waiting")
    with closing(sqlite3.connect(tmp_path / "profile/Default/History")) as history:
        links = [url for (url,) in history.execute("SELECT url FROM urls WHERE url LIKE '%#%'")]
    assert set(links) <= {page.link}
    assert asked(page, "/site", page.link.partition("#")[2]) == (403, None)
    with chromium(tmp_path) as browser:
        browser.open(page.link)
        Person(browser).sees("works only once")
        browser.open(next_link(page))
        Person(browser).sees("1 waiting")


def test_a_link_gives_one_token_which_ends(page, monkeypatch):
    secret = page.link.partition("#")[2]
    _, token = asked(page, "/token", secret)
    assert asked(page, "/token", secret) == asked(page, "/token", token) == (403, None)
    monkeypatch.setattr("fluffle.site.page.authentication._TOKEN_S", 0)
    status, ended = asked(page, "/token", next_link(page).partition("#")[2])
    assert (status, asked(page, "/site", ended)[0]) == (200, 403)
    assert asked(page, "/site", token)[0] == 200


def test_a_link_from_before_the_start_opens_nothing(tasks, request):
    Path("site/page.key").write_bytes(bytes(32))
    assert asked(request.getfixturevalue("page"), "/site", bytes(32).hex())[0] == 403


def test_the_report_has_the_budget_control_variates_and_damage(tasks):
    study = proposed().sha256
    write_policy(
        "site",
        "steps = { clip_norm = 1.0, noise_std = 9.0 }\nprivacy = { epsilon = 8.0, delta = 1e-5 }",
    )
    file = Path("site/audit.jsonl")
    with closing(AuditLog(file)) as log:
        update = {"type": "client-update", "bytes": 100, "rho": 0.5}
        log.add("sending", **update, study=study, control_variate=True)
        log.add("sending", **update)
    report = says("site", "report", "site")
    for text in ("intact, with 3 lines", "with a control variate", "epsilon 7.79 of 8", "5.3."):
        assert text in report
    assert "no study, such as refusals: updates of the model: 1." in report
    file.write_text(file.read_text().replace('"bytes": 100', '"bytes": "x"'))
    assert "NOT INTACT" in says("site", "report", "site", code=1)
    file.unlink()
    assert "NOT INTACT" in says("site", "report", "site", code=1)


def test_the_report_of_a_sweep_is_short_and_keeps_apart_what_was_read(tasks):
    study = proposed().sha256
    Path("site/mapping.toml").write_text(MAPPING)
    says("site", "approve", "site", study, "--data", "export.csv")
    findings = Findings(metrics={"loss": 0.5}, examples=60, patients=50)
    with closing(AuditLog(Path("site/audit.jsonl"))) as log:
        for run in map(str, range(15)):
            log.add("process", study=study, launcher="srun", sandbox=True)
            log.add("run", study=study, run_id=run, sandbox=True)
            sent = Assessment(run_id=run, version=3, request=1, findings=findings)
            log.add("sending", study=study, type=sent.kind, bytes=9, content=sent.model_dump())
    report = says("site", "report", "site")
    read, left = report.split("what has left")
    assert ("heat" in read, "heat" in left, "Geschlecht" in report) == (True, False, False)
    assert all(text in left for text in ("chosen models: 15", "number of patients", "srun"))
    assert len(report.splitlines()) < 50
    shown = page_state(Path("site"))["study"]["results"][0]
    assert [len(table["rows"]) for table in shown["tables"]] == [16]


@pytest.mark.slow
def test_a_person_sees_slices_and_missing_files_before_any_code_runs(page, tmp_path):
    proposed(columns=(PATIENT, IMAGE, MASK))
    write_site("a", 6)
    Path("data/a/labelsTr/hazela00.nii.gz").rename(f"data/a/labelsTr/{MARKUP}.nii.gz")
    with chromium(tmp_path) as browser:
        ada = Person(browser)
        browser.open(page.link)
        ada.sees("1 for lesion")
        ada.enters(data="../data/a", mapping="../data/a.toml")
        ada.clicks("Check the scans")
        ada.sees("5 of 7 patients")
        assert all(text in ada.reads() for text in (MARKUP, "hazela00", "lesion in red"))
        widths = "return [...document.images].map(one => one.naturalWidth)"
        wait_until(lambda: browser.evaluate(widths) == [256] * 4)
    assert not Path("has-run").exists()
