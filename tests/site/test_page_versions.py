"""For a person in front of the site's page, a study is one thing with several versions."""

import os
import re
from contextlib import closing
from pathlib import Path

import pytest

from fluffle.site.audit_log import AuditLog
from fluffle.site.studies.store import StudyStore
from tests.cli import says
from tests.integration.processes import wait_until
from tests.site.changed_proposals import CLIP, kept
from tests.site.column_study import HEAT, ILL, MAPPING, SEX, plain_table, proposed
from tests.site.history import SITE, asks, took_part
from tests.site.page_driver import ada as ada
from tests.site.page_driver import browser as browser
from tests.site.page_driver import page as page
from tests.site.proposals import tasks as tasks

pytestmark = pytest.mark.slow

MARKUP = "<img src=x onerror=document.title=1>"
#: Noon of 2025-01-01 in UTC, and a day.
NEW_YEAR, DAY = 1735732800, 86400


def version(number, study=None, **changes):
    """Proposes a version for 20 trainings, on a day that follows from its number."""
    study = study or kept({"t.py": f"number = {number}\n"}).study
    study = study.model_copy(update=changes)
    StudyStore(SITE).keep(study, 20)
    os.utime(SITE / "studies" / study.sha256 / "asked", (NEW_YEAR + number * DAY,) * 2)
    return study.sha256


def last_decision():
    return StudyStore(SITE).decisions()[-1]


@pytest.mark.parametrize(("limit", "withdraws"), [(5, True), (5, False), (0, True)])
def test_the_sites_limit_and_role_stay_in_a_new_version(page, ada, limit, withdraws):
    first = version(0)
    asks("approve", first, data="../data", trainings=limit, evaluations=7)
    if withdraws:
        asks("withdraw", first)
    second = version(1)
    ada.browser.open(page.link)
    ada.sees(f"{limit} trainings and 7 evaluations, unless")
    assert f"trainings: 20 asked, but the site's limit stays {limit}" in ada.reads()
    assert ("it trains nothing" in ada.reads()) == (limit == 0)
    assert "role:" not in ada.reads()
    ada.clicks("Use the data")
    ada.clicks("Approve…")
    assert ada.finds_in("trainings", "evaluations") == [str(limit), "7"]
    assert ada.reads().count("The organiser asks for 20 trainings") == 2
    ada.enters(person="Bo")
    ada.clicks("Approve")
    ada.sees("approved by Bo")
    approval = last_decision()
    assert (approval.study, approval.amounts) == (second, (limit, 7))
    assert bool(approval.validates) == (limit == 0)


def test_one_sheet_has_what_has_left_in_all_versions(page, ada):
    first = version(0, settings={"update": CLIP})
    asks("approve", first, data="../data", trainings=40)
    took_part(first, "run-a", updates=29)
    with closing(AuditLog(SITE / "audit.jsonl")) as log:
        about = {"study": first, "error": "1", "by": "Cy", "bytes": 9}
        log.add("sending", type="released-error", **about, content={"text": MARKUP})
    second = version(1, purpose="To try again.")
    asks("approve", second, data="../data")
    took_part(second, "run-b", updates=2)
    third = version(2)
    asks("approve", third, data="../other")
    asks("withdraw", third)
    other = version(3, name="other")
    asks("approve", other, data="../data")
    took_part(other, "run-c")
    ada.browser.open(page.link)
    ada.chooses(third)
    ada.clicks("What has left")
    paper = ada.reads_on_paper()
    printed = says("site", "report", SITE, first)
    for text in (first, second, third, "model: 31 (", MARKUP, "29 of 40", "To try again."):
        assert text in paper
        assert text in printed
    assert f"In the version {first[:12]}:\nThe site scales each update down" in paper
    assert (paper.count("withdrawn by Ada"), "run-c" in paper) == (1, False)
    assert says("site", "report", SITE).count("what has left the site") == 2
    # A damaged file of a version hides nothing that has left
    file = SITE / "studies" / first / "study.json"
    file.write_text(file.read_text().replace("To try", "To sell"))
    assert all(text in says("site", "report", SITE, third) for text in ("model: 31 (", "run-a"))


@pytest.mark.parametrize("takes_file", [False, True])
def test_a_corrected_mapping_is_shown_before_the_approval(page, ada, takes_file):
    study = proposed()
    (SITE / "own.toml").write_text(MAPPING)
    asks("approve", study.sha256, data="../export.csv", mapping="own.toml")
    (SITE / "own.toml").write_text(MAPPING.replace("1.8", "1.85").replace("NA", f'NA", "{MARKUP}'))
    version(0, study, purpose="Another.")
    ada.browser.open(page.link)
    ada.sees("Use the data")
    ada.clicks("Use the data")
    difference = r"-heat = .*1\.8}\n.*\n\+heat = .*1\.85}"
    assert len(re.findall(difference, ada.reads())) == 1
    assert MARKUP in ada.reads()
    if takes_file:
        ada.clicks("Use the file as it is now")
    ada.clicks("Approve…")
    assert len(re.findall(difference, ada.reads())) == (0 if takes_file else 2)
    ada.enters(person="Bo")
    ada.clicks("Approve")
    ada.sees("approved by Bo")
    assert last_decision().mapping.of("heat").divide_by == (1.85 if takes_file else 1.8)


def test_the_lines_of_a_new_file_are_additions(page, ada):
    asks("approve", version(0), data="../data")
    version(1, files={"t.py": "import helper\n", "helper.py": f"import os\n# {MARKUP}\n"})
    ada.browser.open(page.link)
    ada.sees("helper.py: new")
    script = "return [...document.querySelectorAll('#purpose li.good')].map(one => one.innerText)"
    assert ada.browser.evaluate(script)[:2] == ["+import os", f"+# {MARKUP}"]


def test_five_versions_are_one_entry_and_keep_their_dates_and_their_order(page, ada):
    def listed():
        script = "return [...document.querySelectorAll('nav section')].map(one => one.innerText)"
        (entry,) = ada.browser.evaluate(script)
        return re.findall(r"(2025-\S+) \S+\s+(\w{12})", entry), entry

    hashes = [version(number) for number in range(5)]
    asks("approve", hashes[1], data="../data")
    took_part(hashes[1], "run")
    ada.browser.open(page.link)
    ada.sees("4 waiting")
    before, _ = listed()
    assert [digits for _, digits in before] == [one[:12] for one in reversed(hashes)]
    assert len({day for day, _ in before}) == 5
    StudyStore(SITE).keep(kept({"t.py": "number = 0\n"}).study, 20)
    ada.chooses(hashes[2])
    ada.decides("Reject", "Bo")
    ada.sees("rejected by Bo")
    after, entry = listed()
    assert after == before
    assert re.findall(r"(\w{12})\s+Changed: code\s+✓ This version has run", entry) == [
        hashes[1][:12]
    ]
    assert entry.count("has run") == 1
    lines = says("site", "studies", SITE).splitlines()
    assert [(line[:12], "has run" in line) for line in lines] == [
        (one[:12], one == hashes[1]) for one in hashes
    ]


def test_the_check_says_that_too_few_patients_send_no_update(page, ada):
    def tone(field):
        return ada.browser.evaluate(f"return document.getElementById('{field}').className")

    proposed(columns=(HEAT, SEX, ILL, {"name": "patient", "role": "group"}))
    header, *rows = plain_table(60).splitlines()
    for patients in (5, 12, 60):
        lines = [f"{header},patient", *(f"{row},p{n % patients}" for n, row in enumerate(rows))]
        Path(f"{patients}.csv").write_text("\n".join(lines))
    ada.browser.open(page.link)
    ada.sees("It waits for your decision")
    for patients, said in ((60, ""), (12, "Perhaps no update"), (5, "No update")):
        ada.enters(data=f"../{patients}.csv")
        ada.clicks("Check the table")
        ada.sees(f"/{patients}.csv fits")
        assert tone("verdict") == ("notice warn" if said else "notice good")
        warning = f"{said} will leave. These data have only {patients} patients"
        assert (warning in ada.reads()) == bool(said)
    ada.decides("Approve", "Ada")
    ada.sees("Warning: No update will leave")
    assert tone("done") == "notice warn"


def test_a_mapping_can_be_read_and_removed(page, ada):
    study = proposed().sha256
    (SITE / "mapping.toml").write_text(MAPPING)
    asks("approve", study, data="../export.csv")
    Path("plain.csv").write_text(plain_table(60))
    ada.browser.open(page.link)
    ada.sees("The mapping of the last approval")
    ada.clicks("The mapping of the last approval")
    ada.sees('heat = {name = "Temp", subtract = 32.0, divide_by = 1.8}')
    ada.enters(data="../plain.csv")
    ada.clicks("Use no mapping")
    ada.clicks("Approve again…")
    ada.sees("Mapping: none")
    ada.enters(person="Bo")
    ada.clicks("Approve")
    ada.sees("approved by Bo")
    assert (last_decision().mapping, Path(last_decision().data).name) == (None, "plain.csv")
    wait_until(lambda: "The mapping of the last approval" not in ada.reads())
    assert "differs from the approved mapping" not in ada.reads()


def test_the_printed_study_has_its_code_its_settings_and_its_protection_in_words(page, ada):
    steps = '[{kind = "clip", norm = 1.0}, {kind = "noise", std = 9.0}]'
    study = version(0, settings={"training.epochs": "3", "update": steps})
    ada.browser.open(page.link)
    ada.sees("It waits for your decision")
    folded = ("number = 0", "training.epochs = 3", f"update = {steps}")
    assert not any(text in ada.reads() for text in folded)
    paper = ada.reads_on_paper()
    in_words = ("down to a length of at most 1.0", "random noise with a standard deviation of 9.0")
    assert all(text in paper for text in (study, *folded, *in_words))
