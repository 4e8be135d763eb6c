"""What a further decision keeps of the earlier ones, and what it ends."""

import json
import re
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest

from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas.study.proposals import ReleasedError, StudyStatuses
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.gate import Gate
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.service.error_sender import ErrorSender
from fluffle.site.service.proposal_handler import ProposalHandler
from fluffle.site.studies.store import StudyStore
from fluffle.site.studies.task_choice import TaskChoice
from fluffle.site.studies.withheld_errors import WithheldErrors
from fluffle.worker.tasks import registry
from fluffle.worker.tasks.task_hash_check import OtherTask
from tests.cli import says
from tests.site import column_study
from tests.site.column_study import MAPPING
from tests.site.gate_harness import Outbox
from tests.site.proposals import approve, proposed, refusal, run_of
from tests.site.proposals import tasks as tasks

pytestmark = pytest.mark.usefixtures("tasks")

DECISIONS = Path("site/studies/decisions.json")
#: Fits the same table, but swaps the sexes.
SWAPPED = MAPPING.replace('1 = "m", 2 = "f"', '1 = "f", 2 = "m"')


def choices():
    return StudyStore(Path("site")).decisions()[-1].model_dump(exclude={"decided_at"})


def store(history):
    """Write one entry for each decision, which names only the version that the person chose."""
    entries = [
        {"study": study.sha256, "state": state, "decided_at": at, "by": "Ada", "data": "data"}
        for at, (study, state) in enumerate(history)
    ]
    DECISIONS.write_text(json.dumps(entries))


@pytest.mark.parametrize("withdraws", [False, True])
def test_approving_again_changes_only_what_is_named(withdraws):
    command = "site", "approve", "site", column_study.proposed().sha256
    Path("own.toml").write_text(MAPPING)
    Path("site/mapping.toml").write_text(SWAPPED)
    says(*command, "--data=export.csv", "--mapping=own.toml", "--trainings=3", "--evaluations=2")
    expected = choices()
    for named, changed in (
        ((), {}),
        (("--data=export.csv",), {}),
        (("--trainings=7",), {"trainings": 7}),
        (("--evaluations=1",), {"evaluations": 1}),
    ):
        if withdraws:
            says("site", "withdraw", *command[2:])
        says(*command, *named)
        expected |= changed
        assert choices() == expected
        Path("own.toml").unlink(missing_ok=True)


def test_approving_again_reads_a_changed_mapping_only_from_its_own_file():
    study = column_study.proposed().sha256
    command = "site", "approve", "site", study, "--data=export.csv"
    Path("site/mapping.toml").write_text(MAPPING)
    says(*command)
    first = choices()["mapping"]
    Path("site/mapping.toml").write_text(SWAPPED)
    assert "has changed since the last approval" in says(*command)
    second = choices()["mapping"]
    assert second != first
    # If an approval does not name its file, the folder's may belong to another study
    entries = json.loads(DECISIONS.read_text())
    del entries[-1]["mapping_file"]
    DECISIONS.write_text(json.dumps(entries))
    Path("site/mapping.toml").write_text(MAPPING)
    assert f"give --like {study[:12]}" in refusal(*command)
    says(*command, "--like", study)
    assert choices()["mapping"] == second
    assert re.findall(r"with mapping (\d)", says("site", "report", "site")) == ["1", "2", "2"]


@pytest.mark.parametrize(
    "history",
    [
        # For each version: the trainings that it asks for, the options, and the approved amounts
        [(20, "", 20, 20), (50, "", 50, 50)],
        [(20, "--trainings=5", 5, 5), (5, "", 5, 5), (20, "", 5, 5)],
        [(20, "--trainings=5", 5, 5), (20, "--trainings=20", 20, 20), (50, "", 50, 50)],
        [(20, "--trainings=5", 5, 5), (20, "--trainings=9", 9, 9), (50, "", 9, 9)],
        [(20, "--trainings=5", 5, 5), (0, "", 0, 4), (20, "", 5, 5)],
        [(20, "--trainings=0", 0, 20), (0, "", 0, 4), (30, "", 0, 30)],
        [(20, "--evaluations=2", 20, 2), (50, "", 50, 2)],
        [(0, "", 0, 4), (20, "", 20, 20)],
        # The page sends both amounts, also the one that the person has left as it was asked
        [(20, "--trainings=3 --evaluations=20", 3, 20), (38, "", 3, 38), (50, "", 3, 50)],
        [
            (20, "--trainings=3 --evaluations=20", 3, 20),
            (38, "--evaluations=3", 3, 3),
            (9, "", 3, 3),
        ],
        [(20, "--trainings=3 --evaluations=9", 3, 9), (9, "", 3, 9), (38, "", 3, 9)],
        [(20, "--trainings=5", 5, 5), (2, "--evaluations=2", 5, 2), (38, "", 5, 5)],
    ],
)
def test_a_new_version_gets_the_sites_own_limits_and_otherwise_what_it_asks_for(history):
    first = proposed("other")
    studies = StudyStore(Path("site"))
    for number, (asked, option, *expected) in enumerate(history):
        study = first.model_copy(update={"name": "ward", "purpose": str(number)})
        studies.keep(study, asked, evaluations=asked or 4)
        says("site", "approve", "site", study.sha256, "--data=data", *option.split())
        assert [*studies.decisions()[-1].amounts] == expected
    approve(first)
    assert studies.decisions()[-1].amounts == (None, None)


def test_a_terminal_shows_a_mapping_and_its_change_and_can_remove_it():
    first = column_study.proposed().sha256
    Path("site/mapping.toml").write_text(MAPPING)
    says("site", "approve", "site", first, "--data=export.csv")
    Path("site/mapping.toml").write_text(SWAPPED)
    second = column_study.proposed(purpose="Another.").sha256
    changed = '+sex = {name = "Geschlecht", codes = {1 = "f", 2 = "m"}'
    shown = says("site", "studies", "site", second)
    assert all(text in shown for text in ("divide_by = 1.8", changed))
    assert changed in says("site", "approve", "site", second, "--like", first)
    Path("plain.csv").write_text(column_study.plain_table(5))
    plain = "site", second, "--data=plain.csv", "--no-mapping"
    assert "not both" in refusal("site", "approve", *plain, "--mapping=site/mapping.toml")
    for command in ("studies", "approve"):
        assert "Warning: No update will leave" in says("site", command, *plain)
    # The file in the site's folder does not come back by itself
    says("site", "approve", "site", second)
    assert choices()["mapping"] is None


def test_a_version_is_approved_if_no_version_was_withdrawn_since_its_approval():
    studies = proposed("a", "one"), proposed("a", "two"), proposed("b", "one")
    for history in product(product(studies, ("approved", "withdrawn")), repeat=3):
        store(history)
        expected = {
            study.sha256
            for at, (study, state) in enumerate(history)
            if state == "approved"
            and not any(one.name == study.name and s == "withdrawn" for one, s in history[at:])
        }
        assert {one.sha256 for one in StudyStore(Path("site")).all() if one.approval} == expected


@pytest.mark.parametrize("named", ["first", "second", "waiting", "stored"])
def test_a_withdrawal_stops_all_versions(tasks, named):
    versions = {word: proposed(word=word) for word in ("first", "second", "waiting")}
    first, second, waiting = versions.values()
    other = proposed("other")
    for study in (first, second, other):
        approve(study)
    at_work = tasks.choose(run_of(first))
    studies = StudyStore(Path("site"))
    errors = WithheldErrors(studies)
    for study, text in product((first, other), ("released", "unread")):
        errors.keep(study.sha256, "run", "training", ValueError(text))
    for study in (first, other):
        errors.release(study.sha256, errors.of(study.sha256)[1].id, "Ada")

    if named == "stored":
        store([*((one, "approved") for one in (first, second, other)), (second, "withdrawn")])
    else:
        said = says("site", "withdraw", "site", versions[named].sha256)
        assert [one.sha256[:12] in said for one in (first, second, other)] == [True, True, False]

    assert tasks.is_withdrawn(at_work)
    assert not tasks.is_still_allowed()
    for study in (first, second):
        with pytest.raises(OtherTask, match="the site has withdrawn"):
            tasks.choose(run_of(study))
    assert tasks.choose(run_of(other))
    unread = errors.of(first.sha256)[0].id
    assert "is withdrawn" in refusal("site", "errors", "site", first.sha256, "--release", unread)
    letters = Outbox()
    with closing(AuditLog(Path("site/audit.jsonl"))) as log:
        gate = Gate(EmbeddedBroker().worker("lab-1", 0), SitePolicy(), log, letterbox=letters)
        ProposalHandler(gate, studies, "lab-1").catch_up()
        ErrorSender(gate, errors).catch_up()
    told, error = letters
    assert ReleasedError.of(error).study == other.sha256
    states = [StudyStatuses.of(told).studies[one.sha256].state for one in (first, second, waiting)]
    assert states == ["withdrawn", "withdrawn", "waiting"]
    logged = {entry["study"] for entry in gate.recorded("decision") if entry["state"] != "approved"}
    assert logged == {first.sha256, second.sha256}


def test_a_rejection_names_the_version_that_stays_approved(tasks):
    first, second = proposed(word="one"), proposed(word="two")
    approve(first)
    assert f"({first.sha256[:12]}) stays approved" in says("site", "reject", "site", second.sha256)
    assert tasks.choose(run_of(first))
    says("site", "withdraw", "site", second.sha256)
    assert not tasks.is_still_allowed()


@pytest.mark.parametrize("decision", ["reject", "withdraw"])
def test_the_sites_own_task_trains_no_refused_study_with_other_settings(decision):
    study = proposed()
    registry.set_local_task("centre/means.py:Means")
    tasks = TaskChoice(SitePolicy, StudyStore(Path("site")))
    changed = run_of(study, training={"epochs": 9})
    if decision == "withdraw":
        approve(study)
    assert tasks.choose(changed).approval is None
    says("site", decision, "site", study.sha256)
    assert not tasks.is_still_allowed()
    with pytest.raises(OtherTask, match=f"the site has {decision}"):
        tasks.choose(changed)
