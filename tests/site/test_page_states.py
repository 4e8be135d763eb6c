"""The site's page and its commands tell the truth after any decisions, runs and typing errors."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest

from fluffle.base.errors import UserError
from fluffle.site.audit_log import AuditLog
from fluffle.site.page.activity_file import Activity, activity_in, publish_activity
from fluffle.site.page.endpoints import page_state
from fluffle.site.studies.named_paths import BadPath
from fluffle.site.studies.store import StudyStore
from tests.cli import says
from tests.integration.processes import wait_until
from tests.site.changed_proposals import kept
from tests.site.column_study import CODE, EXPORT, MAPPING, proposed
from tests.site.history import SITE, asks, took_part
from tests.site.page_driver import ada as ada
from tests.site.page_driver import browser as browser
from tests.site.page_driver import page as page
from tests.site.policies import SANDBOX, write_policy
from tests.site.proposals import tasks as tasks


def version(number, name="ward"):
    study = kept({"t.py": f"number = {number}\n"}, name=name).study
    StudyStore(SITE).keep(study, 2)
    os.utime(SITE / "studies" / study.sha256 / "study.json", (number, number))
    return study.sha256


def shown(sha256):
    return page_state(SITE, sha256, "fluffle")["study"]


#: What a person does about a version. A withdrawal is about all of them.
STEPS = ["", "approve", "reject", "approve withdraw", "reject approve", "reject withdraw"]


@pytest.mark.parametrize("first", STEPS)
def test_a_new_version_is_compared_with_the_last_seen_and_the_last_approved(tasks, first):
    for second in STEPS:
        shutil.rmtree(SITE / "studies", ignore_errors=True)
        seen, approved, holds = [], [], False
        for number, steps in enumerate((first, second)):
            sha256 = version(number)
            for step in steps.split():
                if step == "withdraw" and not holds:
                    continue
                asks(step, sha256, data="../data")
                seen += [number] * (step != "withdraw")
                approved += [number] * (step == "approve")
                holds = step == "approve" or (holds and step == "reject")
        asks("reject", version(2, "another"))
        parts = shown(version(3))["review"]["parts"]
        removed = [lines[-2] for heading, lines in parts.items() if "in the files" in heading]
        expected = {*(seen or [1])[-1:], *approved[-1:]}
        assert sorted(removed) == [f"-number = {number}" for number in sorted(expected)]
        assert bool(shown(version(3))["offer"]) == bool(approved)


def test_an_old_version_is_not_compared_with_a_later_one_that_was_rejected(tasks):
    old, new = version(0), version(1)
    for sha256 in (old, new):
        asks("reject", sha256)
    listed = json.loads(says("site", "studies", SITE, "--json"))["studies"]
    assert [one["compared_with"] for one in listed] == [None, old]


def runs_in_report(study):
    lines = shown(study)["report"]["parts"]["versions of the study"]
    printed = says("site", "report", SITE, study)
    assert all(line in printed for line in lines)
    return [line.strip() for line in lines if "runs" in line]


def test_the_report_names_every_run_of_a_study(tasks):
    old = version(0)
    asks("approve", old, data="../data")
    with closing(AuditLog(SITE / "audit.jsonl")) as log:
        log.add("process", study=old, sandbox=False)
        assert runs_in_report(old) == []
        # The code cannot be imported in the first run, and cannot read the data in the second.
        for run in ("a", "c"):
            log.add("event", type="event", study=old, run_id=run, bytes=9, content={"reason": "no"})
        log.add("sending", type="client-failed", study=old, approved_at=1, run_id="b", bytes=9)
    took_part(old, "c")
    assert runs_in_report(old) == [
        "runs: b, c",
        "runs that the site has refused, or could not join: a",
    ]
    assert runs_in_report(version(1)) == runs_in_report(old)
    # A new audit log hides neither the run nor its result
    says("site", "account", SITE)
    for file in SITE.glob("audit.jsonl*"):
        file.unlink()
    assert runs_in_report(old) == ["runs: c"]
    assert "Run c, version 2" in str(shown(old)["results"])


def test_the_page_and_the_list_agree_that_an_approval_is_used_up(tasks):
    study = version(0)
    asks("approve", study, data="../data")
    for run, state in (("a", "approved"), ("b", "used up")):
        took_part(study, run, updates=1)
        assert page_state(SITE)["studies"][0]["state"] == state
        assert f"{study[:12]}  {state}" in says("site", "studies", SITE)


def test_every_bad_path_gets_one_line_for_its_field(tasks):
    study = proposed().sha256
    (SITE / "own.toml").write_text(MAPPING)
    (SITE / "loop").symlink_to("loop")
    (SITE / "broken").symlink_to("nothing")
    (SITE / "binary").write_bytes(bytes(range(256)))
    os.mkfifo(SITE / "pipe")
    bad = ["~daten", "~", "~\0", "a\0b", "a\nb", "x" * 5000, "C:\\daten", "own.toml/a", "loop"]
    bad += ["broken", "binary", "pipe", "/dev/null", "studies/none", "export.csv", "$HOME/a"]
    good = {"data": "../export.csv", "mapping": "own.toml"}
    for field, path, action in product(good, bad, ("fit", "approve")):
        if (field, path) == ("data", "~"):  # the check would look into the user's own folder
            continue
        with pytest.raises(BadPath) as raised:
            asks(action, study, **good | {field: path})
        assert raised.value.named == field, path
    assert asks("paths", study, data="a", mapping="b")["bad_paths"].keys() == good.keys()
    assert not StudyStore(SITE).decisions()
    # A name that begins with ~ may be that of a file
    (SITE / "~daten").write_text(EXPORT)
    asks("approve", study, **good | {"data": "~daten"})
    (approval,) = StudyStore(SITE).decisions()
    assert (approval.data, approval.mapping_file) == (str(SITE.resolve() / "~daten"), "own.toml")


def test_a_refusal_names_no_mapping_that_does_not_exist(tasks):
    with pytest.raises(UserError, match="There is no mapping"):
        asks("approve", proposed().sha256, data="../export.csv")


def test_a_missing_sandbox_comes_first_in_a_terminal_and_on_the_form(tasks):
    study = version(0)
    assert "WITHOUT the sandbox" in says("site", "studies", SITE, study).splitlines()[0]
    says("site", "studies", SITE, study, "--html", "form.html")
    assert "WITHOUT the sandbox" in Path("form.html").read_text().partition("<h1>")[0]
    write_policy(SITE, SANDBOX)
    assert "WITHOUT" not in says("site", "studies", SITE, study) + page_state(SITE)["warning"]


WORKS = """
import pathlib, sys
from fluffle.site.page.activity_file import Activity, publish_activity
with publish_activity(pathlib.Path(sys.argv[1]), lambda: Activity(True, "trains")):
    sys.stdin.read()
"""


def test_a_frozen_or_killed_site_does_not_look_connected(tmp_path):
    def was_heard(ago_s):
        os.utime(tmp_path / ".activity.json", (time.time() - ago_s,) * 2)
        return activity_in(tmp_path)

    with subprocess.Popen([sys.executable, "-c", WORKS, tmp_path], stdin=subprocess.PIPE) as site:
        try:
            wait_until(lambda: activity_in(tmp_path) == (True, "trains"))
            site.send_signal(signal.SIGSTOP)
            os.waitpid(site.pid, os.WUNTRACED)
            frozen = was_heard(60)
        finally:
            site.kill()
    assert was_heard(0).text.startswith("does not run")
    assert frozen == (False, "does not answer, although its process is there")
    # Another machine's lock may be invisible, so only the silence counts
    (tmp_path / ".activity.lock").write_text("another machine")
    assert was_heard(0).is_connected
    assert was_heard(60).text.startswith("does not run")
    with publish_activity(tmp_path, lambda: Activity(True, "is back")):
        wait_until(lambda: activity_in(tmp_path) == (True, "is back"))
    assert activity_in(tmp_path).text.startswith("does not run")


@pytest.mark.slow
def test_a_reload_keeps_the_view_and_the_dialog_names_only_a_mapping_that_exists(page, ada):
    study = proposed(purpose="The first.").sha256
    ada.browser.open(page.link)
    ada.sees("It waits for your decision")
    ada.enters(data="../export.csv")
    ada.clicks("Approve…")
    ada.sees("Mapping: none")
    ada.clicks("Cancel")
    (SITE / "mapping.toml").write_text(MAPPING)
    assert shown(study)["usual_mapping"] == "mapping.toml in the site's folder"
    # A fresh page would show the study that waits
    asks("reject", study)
    proposed(f"{CODE}MORE = 1\n", "The second.")
    ada.sees("rejected by Ada")
    ada.clicks("What has left")
    ada.browser.evaluate("document.body.replaceChildren(); location.reload()")
    ada.sees("what was read, and what has left")
    ada.clicks("The study")
    ada.sees("It was rejected by Ada")


@pytest.mark.nightly
def test_a_person_follows_a_study_through_three_versions(page, ada):
    first = proposed(purpose="The first.").sha256
    (SITE / "own.toml").write_text(MAPPING)
    ada.browser.open(page.link)
    ada.sees("It waits for your decision")
    assert ada.reads().index("WITHOUT the sandbox") < ada.reads().index("The first.")
    # Bad paths get their lines at the check, and at an approval
    ada.enters(data="export.csv", mapping="~daten")
    ada.clicks("Check the table")
    wait_until(lambda: ada.reads_beside("mapping").endswith("site/~daten"))
    assert ada.reads_beside("data").endswith("site/export.csv")
    ada.enters(data="../export.csv", mapping="studies")
    ada.decides("Approve", "Ada")
    wait_until(lambda: "is a folder" in ada.reads_beside("mapping"))
    ada.enters(mapping="own.toml")
    ada.decides("Approve", "Ada")
    ada.sees("Approved the study")
    assert ada.reads_beside("data") == ada.reads_beside("mapping") == ""
    # Two runs end, and somebody withdraws in a terminal during the third
    took_part(first, "run-a")
    took_part(first, "run-b")
    took_part(first, "run-c", stores=False)
    says("site", "withdraw", SITE, first, "--by", "Bo")
    ada.sees("withdrawn by Bo")
    assert "Approved the study" not in ada.reads()
    ada.clicks("What has left")
    ada.sees("runs: run-a, run-b, run-c")
    ada.clicks("Result")
    ada.sees("Run run-c, version 1")
    paper = ada.reads_on_paper()
    assert paper.startswith("The study first at lab-1")
    days = {time.strftime("%Y-%m-%d", time.localtime(time.time() - s)) for s in (0, 600)}
    assert any(f"as of {day}" in paper for day in days)
    assert all(text in paper for text in (first, "0.875", "run-a/model.npz"))
    # Each later version shows its changes, and the results so far
    proposed(f"{CODE}MORE = 1\n", "The second.")
    ada.sees("The second.")
    ada.clicks("The second.")
    ada.sees("since the withdrawn study")
    ada.decides("Reject", "Cy")
    ada.sees("rejected by Cy")
    proposed(f"{CODE}MORE = 2\n", "The third.")
    ada.sees("The third.")
    ada.clicks("The third.")
    ada.sees("-MORE = 1\n+MORE = 2")
    ada.clicks("Result")
    ada.sees(f"From the withdrawn version {first[:12]}")
    assert "run-b" in ada.reads()
