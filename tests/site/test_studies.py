"""Studies at a site: what a proposal may contain, the decisions, and which code then runs."""

import hashlib
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fluffle.aggregator.task_headers import task_headers
from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.organiser.studies.proposals import study_of
from fluffle.plugins.code_files import code_sha256
from fluffle.schemas import GlobalModel, Plan, RunStamp, UserError
from fluffle.schemas.study.proposals import Proposal, Retraction, Study, site_settings
from fluffle.schemas.study.requests import Request
from fluffle.schemas.tables.secure_aggregation import SecurePlan
from fluffle.schemas.wire.task_headers import RunTask
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.gate import Gate
from fluffle.site.policy.organiser_inputs import INPUTS, Authority, own_plan
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.service.run_provenance import fingerprint, run_record
from fluffle.site.service.service import SiteService
from fluffle.site.studies.approved_usage import Usage
from fluffle.site.studies.review import review
from fluffle.site.studies.store import StoredStudy, StudyStore
from fluffle.site.studies.task_choice import TaskChoice
from fluffle.site.training_process.launcher import Launcher
from fluffle.site.training_process.protocol import Describe, Initialise
from fluffle.site.training_process.task_proxy import TaskProxy
from fluffle.worker.tasks import registry
from fluffle.worker.tasks.task_hash_check import OtherTask
from tests.cli import says
from tests.integration.processes import wait_until
from tests.site.gate_harness import Inbox, Outbox
from tests.site.policies import policy_of, write_policy
from tests.site.proposals import TASK, approve, experiment, proposed, refusal, run_of
from tests.site.proposals import tasks as tasks

ANOTHER_CLASS = """
task = { name = "means.py:Medians", clients = 0 }
participation = { residents = ["lab-1"] }
"""


def reply(tasks: TaskChoice, plan: Plan, request: Any) -> Any:
    with closing(TaskProxy(tasks.choose(plan).source, Launcher(), partial(policy_of, {}))) as task:
        return task.ask(tasks.own_plan(plan), request)


def loaded(tasks: TaskChoice, plan: Plan) -> SimpleNamespace:
    """Returns what the chosen task is like in a child."""
    reply(tasks, plan, Initialise(alone=False))
    return SimpleNamespace(**json.loads(Path("seen.json").read_text()))


def test_no_code_runs_before_the_approval(tasks: TaskChoice) -> None:
    study = proposed()
    assert f"{study.sha256[:12]}  waiting" in says("site", "studies", "site")
    shown = says("site", "studies", "site", study.sha256)
    assert all(part in shown for part in ("To find means.", "training.epochs =", "WORD = 'one'"))
    with pytest.raises(OtherTask, match="waits for the site's decision"):
        tasks.choose(run_of(study))
    assert not Path("has-run").exists()
    assert not list(Path("site").rglob("*.py"))
    approve(study)
    tasks.choose(run_of(study))
    assert Path(loaded(tasks, run_of(study)).data) == Path("data").absolute()
    assert Path("has-run").exists()


@pytest.mark.slow
def test_a_site_can_try_a_study_once_it_is_approved(tasks: TaskChoice) -> None:
    study = proposed()
    np.save("data/rows.npy", np.ones((17, 3)))
    assert refusal("site", "check", "site").startswith("To check an approved study, add --study")
    assert "only after an approval" in refusal("site", "check", "site", "--study", study.sha256)
    approve(study)
    assert "examples 17" in says("site", "check", "--offline", "site", "--study", study.sha256)
    # With the organiser's experiment, the check also finds another task
    Path("centre/run.toml").write_text(ANOTHER_CLASS)
    words = ("--study", study.sha256, "--experiment", "centre/run.toml")
    assert "this site would refuse the run" in says("site", "check", "--offline", "site", *words)


def test_an_approval_is_for_these_bytes_and_settings_alone(tasks: TaskChoice) -> None:
    study = proposed()
    approve(study)
    other_code = study.model_copy(update={"files": {**study.files, "study_words.py": "WORD = 2"}})
    for other in (other_code, study.model_copy(update={"name": "other-purpose"})):
        with pytest.raises(OtherTask, match="the site has no study"):
            tasks.choose(run_of(other))
    with pytest.raises(OtherTask, match="names no hash"):
        tasks.choose(run_of(study).in_run(RunTask("of-0.2.0")))
    assert not Path("has-run").exists()
    tasks.choose(run_of(study, aggregation={"deadline_s": 5.0}))  # the site never sees this key
    with pytest.raises(OtherTask, match=r"differs from the study first .* in training.epochs\."):
        tasks.choose(run_of(study, training={"epochs": 9}, update=[{"kind": "clip", "norm": 9.0}]))


def test_an_infinite_value_is_a_setting_like_any_other() -> None:
    parameters = {"clip": float("inf"), "edges": [0.0, float("inf")]}
    task = {"name": "means.py:Means", "clients": 0, "parameters": parameters}
    shown = site_settings(Plan.of(experiment(task=task), "delta"))
    assert shown["task.parameters"] == "{clip = inf, edges = [0.0, inf]}"


@pytest.mark.slow
def test_each_study_has_its_own_modules_and_data(tasks: TaskChoice) -> None:
    first, second = proposed("first", "one"), proposed("second", "two")
    approve(first)
    approve(second, "other")
    found = []
    for study in (first, second, first):
        plan = run_of(study, f"run-{len(found)}")
        tasks.choose(plan)
        task = loaded(tasks, plan)
        found.append((task.word, Path(task.data).name))
    assert found == [("one", "data"), ("two", "other"), ("one", "data")]
    assert not any(second.sha256 in entry for entry in task.path)


@pytest.mark.slow
def test_a_study_that_could_not_be_loaded_lends_no_module_to_the_next(tasks: TaskChoice) -> None:
    first, second = proposed("first", "one"), proposed("second", "two")
    approve(first, "other")
    Path("other").rmdir()
    with pytest.raises(UserError, match="there is no data"):
        loaded(tasks, run_of(first))
    says("site", "withdraw", "site", first.sha256)
    approve(second)
    tasks.choose(run_of(second))
    assert loaded(tasks, run_of(second)).word == "two"


@pytest.mark.slow
def test_each_study_has_its_own_modules_in_a_folder_without_init(tasks: TaskChoice) -> None:
    task = f"{TASK}\nfrom study_parts import words\nMeans.word = words.WORD\n"
    first = proposed()
    for word in ("one", "two"):
        files = {"means.py": task, "study_parts/words.py": f"WORD = {word!r}\n"}
        study = first.model_copy(update={"files": files})
        StudyStore(Path("site")).keep(study)
        approve(study)
        tasks.choose(run_of(study, word))
        assert loaded(tasks, run_of(study, word)).word == word


def test_files_that_were_changed_at_the_site_do_not_run(tasks: TaskChoice) -> None:
    study = proposed()
    approve(study)
    tasks.choose(run_of(study))
    folder = Path("site/studies", study.sha256)
    (folder / "code/study_words.py").write_text("WORD = 'changed'")
    tasks.choose(run_of(study, "next"))
    assert loaded(tasks, run_of(study, "next")).word == "one"
    stored = folder / "study.json"
    stored.write_text(stored.read_text().replace("To find", "To sell"))
    with pytest.raises(OtherTask, match="the site has no study"):
        tasks.choose(run_of(study, "third"))


def test_a_decision_also_holds_against_the_sites_own_copy(tasks: TaskChoice) -> None:
    study = proposed()
    registry.set_local_task("centre/means.py:Means")
    tasks = TaskChoice(SitePolicy, StudyStore(Path("site")))
    assert tasks.choose(run_of(study))
    says("site", "reject", "site", study.sha256)
    with pytest.raises(OtherTask, match="the site has rejected the study first"):
        tasks.choose(run_of(study))
    approve(study)
    assert tasks.choose(run_of(study))
    says("site", "withdraw", "site", study.sha256)
    with pytest.raises(OtherTask, match="the site has withdrawn the study first"):
        tasks.choose(run_of(study))


def test_a_site_that_joins_late_reads_the_proposal_before_it_refuses(
    tasks: TaskChoice, caplog: pytest.LogCaptureFixture
) -> None:
    # Given a proposal and a model that both wait for the site
    Path("centre/means.py").write_text(TASK)
    study = study_of(experiment(), Path("centre"), "To find means.")
    broker = EmbeddedBroker()
    leader = broker.aggregator()
    leader.lead(1)
    run = RunStamp(run_id="run", run_started=1, epoch=1)
    tensors = {"trainable/mean": np.zeros(3, np.float32)}
    model = GlobalModel(run=run, version=0, plan=run_of(study), tensors=tensors)
    leader.publish_model(Envelope.of(model))
    letters = Inbox(Proposal(study=study, sites=("lab-1",), sent_at=1.0))
    gate = Gate(broker.worker("lab-1", 0), SitePolicy(), letterbox=letters)
    service = SiteService(gate, "lab-1", stay=True, studies=StudyStore(Path("site")))
    # When the site starts
    with ThreadPoolExecutor() as pool:
        running = pool.submit(service.run)
        try:
            wait_until(lambda: "waits for the site's decision" in caplog.text)
        finally:
            service.stop()
        running.result()
    # Then it has never missed the study
    assert "has no study" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("withdraws", [True, False])
def test_an_update_that_waits_for_the_broker_ends_with_its_approval(
    tasks: TaskChoice, withdraws: bool
) -> None:
    # Given a site whose update waits, because the broker's queue is full
    study, other = proposed(), proposed("other")
    np.save("data/rows.npy", np.ones((17, 3)))
    approve(study)
    broker = EmbeddedBroker(max_updates_bytes=1)
    leader = broker.aggregator()
    leader.lead(1)
    broker.worker("lab-2", 0).submit(Envelope(b"fills the queue", "client-update"))
    log = AuditLog(Path("site/audit.jsonl"))
    gate = Gate(broker.worker("lab-1", 0), policy_of({}), log, letterbox=Outbox())
    service = SiteService(gate, "lab-1", stay=True, studies=StudyStore(Path("site")))
    model = GlobalModel(
        run=RunStamp(run_id="run", run_started=1, epoch=1),
        version=0,
        plan=run_of(study),
        tensors={"trainable/mean": np.zeros(3, np.float32)},
    )
    leader.publish_model(Envelope.of(model))
    with closing(log), ThreadPoolExecutor() as pool:
        running = pool.submit(service.run)
        try:
            wait_until(lambda: '"client-update"' in log.path.read_text())
            # When a person decides about this study or another, and the queue is worked off
            if withdraws:
                says("site", "withdraw", "site", study.sha256)
            else:
                says("site", "reject", "site", other.sha256)
            leader.consume(10)
            deliveries = iter(partial(leader.receive, 60), None)
            _, answer = islice((one for one in deliveries if not one.is_event), 2)
        finally:
            service.stop()
        running.result(60)
    # Then only a withdrawal stops the update, and the aggregator and the audit log learn of it
    assert answer.envelope.type == ("client-failed" if withdraws else "client-update")
    assert len([*gate.recorded("recalled")]) == withdraws


def test_the_policys_list_of_tasks_holds_for_studies_and_for_edited_files(
    tasks: TaskChoice,
) -> None:
    study = proposed()
    write_policy("site", f'[tasks]\nsha256 = ["{"0" * 64}"]\n')
    said = refusal("site", "approve", "site", study.sha256, "--data", "data")
    assert "the policy does not list the hash" in said
    Path("site/means.py").write_text(TASK)
    registry.set_local_task("site/means.py:Means")
    tasks = TaskChoice(partial(SitePolicy.read, Path("site/policy.toml")), StudyStore(Path("site")))
    Path("site/means.py").write_text(f"{TASK}\nopen('has-run', 'w').close()\n")
    with pytest.raises(UserError, match="the policy does not list the hash"):
        tasks.choose(run_of(study).in_run(RunTask("of-0.2.0")))
    assert not Path("has-run").exists()


def test_wrong_decisions_are_refused(tasks: TaskChoice) -> None:
    study = proposed()
    assert "at least 12 digits" in refusal("site", "reject", "site", study.sha256[:4])
    assert "not the hash of a study" in refusal("site", "reject", "site", "f" * 12)
    assert "Use fluffle site reject" in refusal("site", "withdraw", "site", study.sha256)
    assert "no data at" in refusal("site", "approve", "site", study.sha256, "--data", "nothing")
    approve(study)
    assert "Use fluffle site withdraw" in refusal("site", "reject", "site", study.sha256)
    (listed,) = json.loads(says("site", "studies", "site", "--json"))["studies"]
    assert listed["state"] == "approved"


@pytest.mark.parametrize(
    ("tables", "content", "said"),
    [
        ({"task": {"name": "mnist-mlp", "clients": 0}}, b"", "needs FILE.py:Class"),
        ({"task": {"name": "missing.py:Means", "clients": 0}}, b"", "there is no file"),
        ({"task": {"name": "means.py:Means"}, "participation": {}}, b"", "has no sites"),
        ({}, b"# \xe4", "means.py is not UTF-8"),
        ({}, b"# coding: utf-7", "means.py names another encoding"),
    ],
)
def test_what_no_site_could_train_is_not_proposed(
    tmp_path: Path, tables: dict[str, Any], content: bytes, said: str
) -> None:
    (tmp_path / "means.py").write_bytes(content)
    with pytest.raises(UserError, match=said):
        study_of(experiment(**tables), tmp_path, "A purpose.")


@pytest.mark.parametrize("models", [None, ["distilbert/distilgpt2"]])
def test_the_organiser_hears_of_hub_models_before_any_approval(tmp_path, said, models) -> None:
    (tmp_path / "means.py").write_text("Means = fl.language_task('distilbert/distilgpt2', 'a.csv')")
    task = {"name": "means.py:Means", "clients": 0, "hub_models": models}
    study = study_of(experiment(task=task), tmp_path, "A purpose.")
    assert ("task.hub_models" in study.settings) == bool(models)
    assert any("task.hub_models" in line for line in said) != bool(models)


def received(files: dict[str, str], purpose: str = "A purpose.") -> Proposal | None:
    study = {"name": "s", "purpose": purpose, "task": "t.py:T", "settings": {}}
    letter = {"study": {**study, "files": {"t.py": "", **files}}, "sites": ["a"], "sent_at": 1.0}
    return Proposal.of(Envelope(json.dumps(letter).encode(), Proposal.kind))


@pytest.mark.parametrize(
    "files",
    [
        *({name: ""} for name in ("../x.py", "/x.py", "a/../../x.py", "x.so", "x.pth", "x.py\n")),
        {"x.py": "\r# coding: unicode_escape\n# \\nimport os"},
        {"T.py": ""},  # on a Mac, it would replace t.py
        {"x.py": "#" * 2**20},
        {f"x{number}.py": "" for number in range(100)},
    ],
    ids=lambda files: next(iter(files)),
)
def test_a_proposal_with_such_files_is_none(files: dict[str, str]) -> None:
    assert received({"layers/x.py": ""}) is not None
    assert received(files) is None


def shown(study: Study) -> list[str]:
    kept = StoredStudy(study.sha256, study, 0.0, None)
    return [*review(kept, "lab-1", "fluffle", SitePolicy(), Usage()).lines()]


def test_code_cannot_hide_from_its_reader() -> None:
    proposal = received({"t.py": "# note\rimport os\x1b[2K\u202e"})
    assert proposal is not None
    lines = shown(proposal.study)
    assert lines[-1] == r"    2  import os\x1b[2K\u202e"


NAMES = st.from_regex(r"[a./\\_]{0,6}\.py", fullmatch=True) | st.text(max_size=8)
TEXTS = st.text(st.characters() | st.sampled_from("#\r\n\0\ud800"), max_size=30)


@settings(max_examples=150, deadline=None)
@given(st.dictionaries(NAMES, TEXTS, max_size=2), TEXTS)
def test_any_proposal_is_refused_or_stays_in_its_folder_and_prints_safely(
    files: dict[str, str], purpose: str
) -> None:
    if (proposal := received(files, purpose)) is None:
        return
    study = proposal.study
    assert all((Path("/in") / name).resolve().is_relative_to("/in") for name in study.files)
    assert Study.model_validate_json(study.model_dump_json()).sha256 == study.sha256
    lines = shown(study)
    assert all(line.replace("\t", "").isprintable() for line in lines)


def test_the_fingerprint_of_data_follows_their_contents(tmp_path: Path) -> None:
    (tmp_path / "ward").mkdir()
    marks = []
    for rows in ("ann\nbob\n", "ann\nbea\n", "ann\nbob\n"):
        (tmp_path / "ward/rows.csv").write_text(rows)
        marks.append(fingerprint(tmp_path))
    assert marks[0] == marks[2] != marks[1]


@pytest.mark.slow
def test_the_record_of_a_run_counts_the_examples_that_were_read(tasks: TaskChoice) -> None:
    Path("centre/means.py").write_text(
        "from fluffle import Task, read_csv\n"
        "class Means(Task):\n"
        "    def model(self): ...\n"
        "    def dataset(self):\n"
        "        table = read_csv(self.data_dir, target='y', features=['x'], classes=['a', 'b'])\n"
        "        return table.examples\n"
        "    test = dataset\n"
    )
    study = study_of(experiment(), Path("centre"), "To count.")
    StudyStore(Path("site")).keep(study)
    counts = []
    for rows in (b"x,y\n1.5,a\n2,b\n7,a\n", b"x,y\n1.5,a\n2,b\n"):
        Path("rows.csv").write_bytes(rows)
        approve(study, "rows.csv")
        plan = run_of(study, f"run-{len(counts)}")
        choice = tasks.choose(plan)
        record = run_record(plan, choice, reply(tasks, plan, Describe()), SitePolicy())
        assert record["data_sha256"] == hashlib.sha256(rows).hexdigest()
        assert record["task_sha256"] == code_sha256(study.code)
        counts.append(record["examples"]["dataset()"]["count"])
    assert counts == [3, 2]


CLIP, NOISE = {"kind": "clip", "norm": 1.0}, {"kind": "noise", "std": 1.0}


@pytest.mark.parametrize(
    ("steps", "is_covered"),
    [
        ([CLIP | {"norm": 0.5}, NOISE | {"std": 2.0}], True),
        ([CLIP, CLIP, NOISE, NOISE], True),
        ([CLIP | {"norm": 2.0}, NOISE], False),
        ([CLIP, NOISE | {"std": 0.5}], False),
        ([NOISE, CLIP], False),
        ([CLIP, NOISE, {"kind": "quantise", "bits": 8}], False),
        (None, False),
    ],
)
def test_only_more_protection_needs_no_new_approval(
    tasks: TaskChoice, steps: Any, is_covered: bool
) -> None:
    proposed()
    study = study_of(experiment(update=[CLIP, NOISE]), Path("centre"), "To find means.")
    assert study.other_settings(run_of(study, update=steps)) == ([] if is_covered else ["update"])


def test_an_installed_package_does_not_hide_a_file_of_a_study(tasks: TaskChoice) -> None:
    import yaml

    Path("centre/means.py").write_text(f"{TASK}\nimport yaml\nMeans.word = yaml.WORD\n")
    Path("centre/yaml.py").write_text("WORD = 'own'\n")
    study = study_of(experiment(), Path("centre"), "To find means.")
    StudyStore(Path("site")).keep(study)
    approve(study)
    plan = run_of(study).in_run(
        RunTask.of("run", task_headers("run", experiment(), Path("centre")))
    )
    tasks.choose(plan)
    assert loaded(tasks, plan).word == "own"
    tasks.forget()
    assert sys.modules["yaml"] is yaml


@pytest.mark.slow
@pytest.mark.parametrize(
    ("of_policy", "of_proposal", "expected"), [(None, None, 7), (None, 5, 5), (3, 5, 3)]
)
def test_the_task_has_the_seed_of_the_policy_or_the_proposal_or_the_run(
    tasks: TaskChoice,
    caplog: pytest.LogCaptureFixture,
    of_policy: int | None,
    of_proposal: int | None,
    expected: int,
) -> None:
    study = proposed()
    sent = Envelope.of_letter(Proposal(study=study, sites=(), sent_at=0.0, seed=of_proposal))
    received = Proposal.of(sent)
    assert received is not None
    assert b'"seed"' not in sent.body  # sites of 0.3.0 refuse unknown keys
    studies = StudyStore(Path("site"))
    studies.keep(study, seed=received.seed)
    if of_proposal is not None:
        studies.keep(study, seed=99)  # a later proposal changes nothing
    write_policy("site", f"[data]\nseed = {of_policy}" if of_policy else "")
    approve(study)
    plan = run_of(study).model_copy(update={"seed": 7})
    choice = TaskChoice(partial(SitePolicy.read, Path("site/policy.toml")), studies)
    choice.choose(plan)
    assert loaded(choice, plan).seed == expected
    choice.forget()
    is_fixed = expected != 7
    assert (f"the task's self.seed is {expected} here" in caplog.text) == is_fixed
    shown = says("site", "studies", "site", study.sha256)
    assert (f"self.seed is {expected}, whatever" in shown) == is_fixed
    assert ("[data] seed in the policy stops this" in shown) != is_fixed


def test_a_sites_own_task_has_the_seed_of_the_evaluator() -> None:
    plan = Plan.of(experiment(), "delta").model_copy(update={"seed": 7})
    assert TaskChoice(SitePolicy, None).own_plan(plan).task_seed == 7


def test_every_key_that_reaches_a_site_has_a_class() -> None:
    kinds = {"plan": Plan, "secure": SecurePlan, GlobalModel.type: GlobalModel}
    kinds |= {one.kind: one for one in (Proposal, Retraction, Request)}
    keys = {f"{place}.{key}" for place, kind in kinds.items() for key in kind.model_fields}
    keys -= {"plan.secure", "global-model.plan"}  # listed key by key
    keys.remove("request.plan")
    assert keys == {name for name in INPUTS if not name.startswith("header.")}


def test_the_site_replaces_what_is_its_own_choice() -> None:
    tables = {"evaluation": {"examples": 13}, "devices": {"dropout": 0.5}}
    theirs = Plan.of(experiment(**tables), "delta")
    theirs = theirs.model_copy(update={"seed": 7, "pause_s": (1.0, 1.0), "stops_beyond": 1})
    own, usual = own_plan(theirs, 42, False), Plan.of(experiment(), "delta")
    for name in (name for name, decided in INPUTS.items() if decided is Authority.BY_SITE):
        key = name.removeprefix("plan.").replace("seed", "task_seed")
        assert getattr(theirs, key) != getattr(usual, key) == getattr(own, key)
