"""A site's account of DP-SGD, against an accountant that sees only what has reached the broker."""

import json
import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from fluffle.schemas import UserError
from fluffle.schemas.privacy_accounting import epsilon_of
from fluffle.schemas.study.proposals import Refusal, Study, site_settings
from fluffle.site import audit_log
from fluffle.site.audit_log import AuditLog
from fluffle.site.studies.disclosure_sheet import disclosure_sheet
from fluffle.site.studies.other_federations import OtherFederations
from fluffle.site.studies.privacy_text import covered_trainings, patient_account_lines
from fluffle.site.studies.store import StoredStudy
from tests.site.epsilon_oracle import oracle
from tests.site.private_federation import Federation, plan_with, private
from tests.stored.commands import fluffle


@pytest.mark.parametrize("plan", [private(), private(8.0), private(2.0, 0.02, 20)])
def test_the_planned_trainings_use_nearly_all_of_the_stated_epsilon(plan):
    assert 0.98 < oracle([(plan, plan.dp_sgd.trainings)]) / plan.dp_sgd.epsilon <= 1


@pytest.mark.parametrize("seed", range(5))
def test_an_update_leaves_exactly_if_its_run_and_the_budget_cover_it(tmp_path, seed):
    rng = random.Random(seed)
    federations = [Federation(tmp_path, {"dp_sgd": {"epsilon": 3.0}}, n) for n in ("first", "b")]
    plans = {"a": private(), "b": private(2.0), "c": private(trainings=1)}
    sent, counts, refusals = {}, {}, set()
    for _ in range(40):
        one, run_id = rng.choice(federations), rng.choice("abc")
        if rng.random() < 0.3:
            one.log.close()
            one.start()
        key = one.name, run_id
        after = sent | {key: sent.get(key, 0) + 1}
        is_covered = oracle((plans[run], n) for (_, run), n in after.items()) <= 3
        update = one.train(run_id, plans[run_id])
        assert bool(update) == (is_covered and after[key] <= plans[run_id].dp_sgd.trainings)
        if update:
            sent = after
            assert update.examples == counts.setdefault(key, update.examples)
        else:
            refusals.add(Refusal.of(one.last("withheld")["why"]))
    assert refusals == {Refusal.BUDGET_SPENT, Refusal.TRAININGS_DONE}
    spent = oracle((plans[run], n) for (_, run), n in sent.items())
    for one in federations:
        assert epsilon_of(one.report().account.releases(), 1e-5) == pytest.approx(spent)


def test_federations_that_send_at_once_share_the_last_of_the_budget(tmp_path):
    federations = [Federation(tmp_path, {"dp_sgd": {"epsilon": 1.0}}, n) for n in "abcd"]
    models = [one.publish("run", private(trainings=1)) for one in federations]
    with ThreadPoolExecutor(4) as pool:
        assert sum(map(bool, pool.map(Federation.answer, federations, models))) == 1


def test_nothing_leaves_while_the_log_of_another_federation_is_missing(tmp_path):
    first, other = (Federation(tmp_path, {"dp_sgd": {"epsilon": 9.0}}, n) for n in ("first", "b"))
    other.path.unlink()
    assert first.train("run", private()) is None
    assert "audit logs cannot be read" in first.last("withheld")["why"]


class Hospital:
    """Site folders with the same patients, and the steps that people take with them."""

    def __init__(self, place, seed):
        self.place, self.rng, self.names = place, random.Random(seed), iter(range(10**6))
        self.folders = [self.new_folder("one")]
        self.sent = []

    def new_folder(self, broker, account=""):
        folder = self.place / f"site-{next(self.names)}"
        folder.mkdir()
        keys = {"name": "lab", "broker": broker, "federation": "first", "account": account}
        (folder / "site.toml").write_text("".join(f'{k} = "{v}"\n' for k, v in keys.items()))
        (folder / "policy.toml").write_text("[dp_sgd]\nepsilon = 3.0\n")
        return folder

    def away(self, path):
        return path.rename(self.place / f"away-{next(self.names)}")

    def train(self):
        folder, name = self.rng.choice(self.folders), self.rng.choice(["first", "b"])
        one = Federation(folder, {"dp_sgd": {"epsilon": 3.0}}, name)
        after = [*self.sent, (private(trainings=1), 1)]
        has_left = one.train(f"run-{next(self.names)}", private(trainings=1)) is not None
        one.log.close()
        assert has_left == (oracle(after) <= 3)
        self.sent = after if has_left else self.sent

    def leave_federation(self):
        if (records := self.rng.choice(self.folders) / "federations/b").exists():
            self.away(records)

    def begin_new_log(self):
        for file in [*self.rng.choice(self.folders).glob("audit.jsonl*")]:
            self.away(file)

    def lose_power(self):
        with (self.rng.choice(self.folders) / "account.jsonl").open("a") as file:
            file.write('{"sha256": "')

    def add_broker(self):
        self.folders.append(self.new_folder(f"other-{next(self.names)}", f"../{self.holder}"))

    def move_all(self):
        self.place = self.place.rename(self.place.with_name(f"machine-{next(self.names)}"))
        self.folders = [self.place / folder.name for folder in self.folders]

    def make_anew(self):
        old = self.away(self.folders[0])
        self.new_folder("one").rename(self.folders[0])
        if [*old.rglob("*.jsonl")]:
            for _ in range(2):
                assert fluffle("site", "account", self.folders[0], "--add", old)[0] == 0

    @property
    def holder(self):
        return self.folders[0].name


STEPS = ["leave_federation", "begin_new_log", "lose_power", "add_broker", "move_all", "make_anew"]


@pytest.mark.parametrize("seed", range(4))
def test_no_step_lowers_the_account(tmp_path, seed):
    (tmp_path / "machine").mkdir()
    hospital = Hospital(tmp_path / "machine", seed)
    for step in hospital.rng.sample(STEPS * 2, 12):
        hospital.train()
        getattr(hospital, step)()
        for folder in hospital.folders:
            _, said, _ = fluffle("site", "account", folder)
            assert f"used epsilon {oracle(hospital.sent):.3g} of 3 " in said, step
    assert 3 < len(hospital.sent) < 12


def test_a_new_log_renews_neither_the_run_nor_the_budget_of_the_site(tmp_path):
    site = Federation(tmp_path / "a", OF_SITE)
    assert site.train("run", noisy(2.0))
    patients = Federation(tmp_path / "b", {})
    assert patients.train("run", private(trainings=1))
    for one in (site, patients):
        one.log.close()
        for file in [*one.path.parent.glob("audit.jsonl*")]:
            file.unlink()
        one.start()
    assert site.gate.rho == site.report().rho == 0.5
    assert Federation(tmp_path / "a", OF_SITE, "other").gate.rho == 0.5
    assert patients.train("run", private(trainings=1)) is None


def test_nothing_leaves_after_a_running_federation_was_moved_away(tmp_path):
    site = Federation(tmp_path / "site", OF_PATIENTS, "b")
    model = site.publish("run", private())
    shutil.move(site.path.parent, tmp_path / "archive")
    with pytest.raises(UserError, match="moved or changed"):
        site.answer(model)
    assert not site.taken()


def test_an_account_that_is_lost_or_damaged_is_refused(tmp_path):
    hospital = Hospital(tmp_path, 0)
    hospital.train()
    hospital.add_broker()
    first, second = hospital.folders
    third = hospital.new_folder("three", f"../{second.name}")
    assert "no account key itself" in fluffle("site", "account", third)[2]
    assert "cannot be read" in fluffle("site", "account", first, "--add", first / "site.toml")[2]
    (first / "account.jsonl").write_text("damaged\n")
    assert "has a damaged line" in fluffle("site", "account", second)[2]
    hospital.away(first)
    assert "no site's folder is visible" in fluffle("site", "account", second)[2]


def test_a_new_account_is_announced(tmp_path):
    invitation = {"name": "lab", "broker": "amqp://localhost", "federation": "first"}
    invitation |= {"kind": "fluffle-invitation", "password": "p", "policy": "dp_sgd.epsilon = 2.0"}
    (tmp_path / "lab.json").write_text(json.dumps(invitation))
    assert (
        "begins at epsilon 0" in fluffle("site", "init", tmp_path / "lab.json", tmp_path / "a")[1]
    )
    site = Federation(tmp_path / "a", OF_PATIENTS)
    code = {"task": "site.py:Site", "files": {"site.py": ""}}
    study = Study(name="s", purpose="p", settings=site_settings(private()), **code)
    for is_new in (True, False):
        note = covered_trainings(study, site.policy, 0.0, site.report().account)
        assert ("begins at epsilon 0" in note) == is_new
        assert site.train("run", private())


def test_an_update_has_no_loss_and_no_duration_whatever_the_policy_allows(tmp_path):
    update = Federation(tmp_path, {"metrics": {"may_leave": ["loss"]}}).train("run", private())
    assert (update.metrics, update.train_s, update.slot_s) == ({}, 0, 0)
    assert update.privacy_unit == "group"


def test_the_policy_demands_dp_sgd_by_patient_and_hides_failures(tmp_path):
    site = Federation(tmp_path, {"dp_sgd": {"epsilon": 9.0}})
    assert site.train("run", plan_with()) is None
    assert "requires [dp_sgd]" in site.last("withheld")["why"]
    assert site.train("run", private(), unit="row") is None
    assert 'unit = "row"' in site.last("withheld")["why"]
    assert "failed training" in site.fail()


def test_the_report_names_rows_and_earlier_updates_without_protection(tmp_path):
    assert Federation(tmp_path, {}, "b").train("plain", plan_with(), unit=None)
    site = Federation(tmp_path, {"dp_sgd": {"epsilon": 9.0, "unit": "row"}})
    assert site.train("run", private(), unit="row")
    report = site.report()
    lines = patient_account_lines(site.policy, report.account, report.of_study("").account, [])
    text = " ".join(lines)
    assert f"epsilon {oracle([(private(), 1)]):.3g} of 9 for each row (not patient)" in text
    assert "1 update that the site has sent without DP-SGD" in text


def noisy(std):
    return plan_with(update=[{"kind": "clip", "norm": 1.0}, {"kind": "noise", "std": std}])


OF_SITE = {"privacy": {"epsilon": 8.0}, "steps": {"clip_norm": 1.0, "noise_std": 2.0}}
OF_PATIENTS = {"dp_sgd": {"epsilon": 1.7}}


@pytest.mark.parametrize(
    ("policy", "plan", "cheaper"),
    [(OF_SITE, noisy(2.0), noisy(200.0)), (OF_PATIENTS, private(), private(0.1))],
)
def test_a_cheaper_plan_that_arrives_during_a_training_does_not_lower_its_cost(
    tmp_path, policy, plan, cheaper
):
    site = Federation(tmp_path, policy)
    site.train("undisturbed", plan)
    model = site.publish("run", plan)
    site.gate.begin_training(model)
    site.publish("run", cheaper)
    site.answer(model)
    first, second = (
        (entry["rho"], entry.get("dp_sgd", {}).get("noise_multiplier"))
        for entry in audit_log.read(site.path)
        if entry["what"] == "sending"
    )
    assert first == second


@pytest.mark.parametrize(("policy", "plan"), [(OF_SITE, noisy(3.0)), (OF_PATIENTS, private())])
def test_the_approval_names_as_many_trainings_as_the_gate_then_lets_leave(tmp_path, policy, plan):
    site = Federation(tmp_path, policy)
    assert site.train("earlier", plan)
    code = {"task": "site.py:Site", "files": {"site.py": ""}}
    study = Study(name="s", purpose="p", settings=site_settings(plan), **code)
    text = covered_trainings(study, site.policy, site.report().rho, site.report().account)
    left = sum(bool(site.train(f"run-{n // 3}", plan)) for n in range(12))
    assert 1 < left < 12
    assert f"covers {left} trainings" in text


@pytest.mark.parametrize("has_study", [True, False])
def test_a_studys_report_counts_the_updates_of_earlier_logs(tmp_path, has_study):
    code = {"task": "site.py:Site", "files": {"site.py": ""}}
    study = Study(name="s", purpose="p", settings=site_settings(private()), **code)
    site = Federation(tmp_path, {"dp_sgd": {"epsilon": 9.0}})
    assert site.train("pattern", private())
    (line,) = (one for one in audit_log.read(site.path) if one["what"] == "sending")
    sent = {key: line[key] for key in ("type", "bytes", "dp_sgd")}
    site.log.close()
    (tmp_path / "account.jsonl").unlink()
    for run_id in ("first", "second"):
        for file in site.path.parent.glob("audit.jsonl*"):
            file.unlink()
        named = {"study": study.sha256} if has_study or run_id == "second" else {}
        with closing(AuditLog(site.path)) as log:
            log.add("sending", run_id=run_id, **sent, **named)
        OtherFederations(site.site, site.name).account.save()
    kept = StoredStudy(study.sha256, study, 0.0, None)
    report = disclosure_sheet([kept], "lab", [], site.policy, site.report())
    epsilon = oracle([(private(), 1)] * (1 + has_study))
    assert report.parts["privacy budget"][0].startswith(f"This study has epsilon {epsilon:.3g} ")
    assert "The last run, second," in report.parts["privacy budget"][0]
    assert ("1 more update" if has_study else "may be too low") in report.facts["other logs"]


def test_a_report_counts_what_was_withheld_before_a_run_had_a_study(tmp_path):
    code = {"task": "site.py:Site", "files": {"site.py": ""}}
    study = Study(name="s", purpose="p", settings=site_settings(private()), **code)
    site = Federation(tmp_path, {"dp_sgd": {"epsilon": 9.0}})
    site.log.add("withheld", type="client-failed", run_id="unread", why="the policy")
    kept = StoredStudy(study.sha256, study, 0.0, None)
    report = disclosure_sheet([kept], "lab", [], site.policy, site.report())
    assert "held back by the policy: 1." in " ".join(report.parts["what has left the site"])
