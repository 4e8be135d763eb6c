"""From one approval to the table, with three sites on a real broker."""

import signal
from pathlib import Path

import pytest

import fluffle as fl
from tests.cli import says
from tests.exported_model import figures_of_export
from tests.heart import expected_aucs, table_of, trained, write_study
from tests.integration.processes import version, wait_until
from tests.integration.site_actions import approve, sent
from tests.integration.study_federation import wards  # noqa: F401
from tests.site.policies import write_policy

pytestmark = [pytest.mark.rabbitmq, pytest.mark.timeout(600), pytest.mark.nightly]

POLICY = "[statistics]\n[evaluation]\nmin_per_auc_bin = 5\nintervals = true\n"
GRID = "--grid=learning_rate=0.01,2.0"


@pytest.fixture
def federation_of_three(wards):  # noqa: F811
    rows = write_study()
    for name in "abc":
        wards.start("site", "join", wards.site(name, policy=POLICY), "--stay")
    return wards, rows


def lines_of(*words, code=0):
    return {line["site"]: line for line in table_of(*words, code=code)}


def test_one_approval_covers_a_sweep_that_is_killed_and_a_late_validator(federation_of_three):
    centre, rows = federation_of_three
    centre.start("evaluator", *centre.place, "--task", "heart.py:Heart", "--stay")
    study = centre.propose("heart", GRID)
    for site in "ab":
        approve(site, study)
    # When a run is outside the plan, then it does not start
    sweep = ("sweep", "heart.toml", *centre.place, "--out=s")
    for words, key in {
        ("--grid=learning_rate=0.01,0.5",): "training.learning_rate is 0.5",
        (GRID, "--set=transfer.bits=8"): "transfer.bits is 8",
    }.items():
        refused = centre.start(*sweep, *words)
        assert (refused.wait(), key in refused.output, Path("s").exists()) == (2, True, False)
    # When the sweep is killed in its second run, then all runs are those of a plain loop
    killed = centre.start(*sweep, GRID)
    wait_until(lambda: version(Path("s/learning_rate=0.01,fold=1,seed=42")) >= 0, killed)
    killed.process.send_signal(signal.SIGKILL)
    killed.wait()
    again = centre.start(*sweep, GRID)
    assert again.wait() == 0, again.output
    assert len(fl.Sweep("s").runs) == 4
    # And only the study's table, which hides small counts, is offered for a paper
    assert ("study table" in again.output, "--format latex" in again.output) == (True, False)
    plain = centre.start("results", "s", "--format=latex")
    assert (plain.wait(), "does not hide" in plain.output) == (0, True)
    for run in fl.Sweep("s"):
        own = rows[(rows.site != "c") & (rows.fold != run.experiment.task.fold)]
        weights = trained(own, run.experiment.training.learning_rate, 3)
        assert run.weights()["trainable/w"] == pytest.approx(weights[:2], abs=1e-5)
    # When the validator has not decided, then the table says so
    assert "decision" in lines_of("s", *centre.place, code=1)["c"]["notes"]
    # When it approves after the code has changed, then only it is asked, about the chosen models
    Path("heart.py").write_text("raise SystemExit")
    before = len(sent("a"))
    approve("c", study)
    lines = lines_of("s", *centre.place)
    values = {name: line["value"] for name, line in lines.items()}
    assert values == pytest.approx(expected_aucs(rows, "s", "c"), abs=0.004)
    assert all(line["low"] < line["value"] < line["high"] for line in lines.values())
    assert [lines[site]["patients"] for site in "abc"] == [120, 80, 60]
    assert {entry["subject"] for entry in sent("c")} == {"assessment", "patient-table"}
    assert (sum("approved_at" in entry for entry in sent("c")), len(sent("a"))) == (2, before)


def test_each_site_decides_about_its_role_and_what_it_shares(federation_of_three):
    centre, _ = federation_of_three
    text = Path("heart.toml").read_text().replace('validators = ["c"]', "")
    Path("heart.toml").write_text(text.replace(", standardize = [0, 1]", ""))
    study = centre.propose("heart")
    approve("a", study, "--evaluations=2")
    approve("b", study, "--trainings=0")
    approve("c", study)
    write_policy("b", "[statistics]\n[evaluation]\n")
    # When a listed site only validates, then rounds go on, and the organiser hears of limits
    keys = '--set=residents=["a", "b"]', "--set=seed=1"
    lead = centre.lead("heart", "out", *keys)
    assert lead.wait() == 0, lead.output
    assert all(words in lead.output for words in ("--evaluations", "self.seed is 42"))
    assert "1 of 2 sites" in says("results", "out", "--format=markdown", "--caption")
    asked = [one["content"] for one in sent("b") if one.get("subject") == "statistics"]
    assert {bool(answer["content"]) for answer in asked} == {False}
    # When the organiser asks for more than was approved, then it gets reasons
    lines = lines_of("out", *centre.place, "--validator=c")
    assert (lines["a"]["value"], "used up" in lines["a"]["notes"]) == (None, True)
    assert (lines["c"]["value"], "--trainings 0" in lines["c"]["notes"]) == (None, True)
    assert (lines["b"]["examples"], lines["b"]["external"]) == (160, True)
    assert "intervals = true" in lines["b"]["notes"]
    assessment, patients = sent("b")[-2:]
    assert "[patient_table]" in patients["content"]["refusal"]
    findings = assessment["content"]["content"]
    assert not any(findings[name] for name in ("errors", "patients", "outcomes", "bins"))
    assert "typo" not in lines_of("out", *centre.place, "--validator=typo", "--wait=0", code=1)
    assert "assessment" not in says("verify", "out", *centre.place)
    # When the run is extended after its table, then the sites follow it
    longer = centre.lead("heart", "out", *keys, "--set=versions=4")
    assert (longer.wait(), version(Path("out"))) == (0, 4), longer.output


def test_validators_measure_only_the_final_model_and_its_export_agrees(federation_of_three):
    centre, rows = federation_of_three
    text = Path("heart.toml").read_text().replace(", standardize = [0, 1]", "")
    text = text.replace("folds = 2", "folds = 2\nfinal_model = true\nthreshold = 0.4")
    Path("heart.toml").write_text(text.replace("epochs = 3", "epochs = 3\nlearning_rate = 1.0"))
    centre.start("evaluator", *centre.place, "--task", "heart.py:Heart", "--stay")
    study = centre.propose("heart")
    for site, more in {"a": (), "b": ("--trainings=0",), "c": ()}.items():
        write_policy(site, POLICY + "min_per_cell = 1\n")
        approve(site, study, *more)
    # When the sweep is killed in its final run, then the same command ends it
    sweep = ("sweep", "heart.toml", *centre.place, "--out=s")
    killed = centre.start(*sweep)
    wait_until(lambda: any(version(one) >= 0 for one in Path("s").glob("final*")), killed)
    killed.process.send_signal(signal.SIGKILL)
    killed.wait()
    again = centre.start(*sweep)
    assert again.wait() == 0, again.output
    (final,) = fl.Sweep("s").final_models
    scales = {one.name: one.standardize for one in final.experiment.task.columns[1:3]}
    scaled = rows.assign(**{n: (rows[n] - mean) / sd for n, (mean, sd) in scales.items()})
    weights = trained(scaled[scaled.site == "a"], 1.0, final.summary["versions"])
    assert final.weights()["trainable/w"] == pytest.approx(weights[:2], abs=1e-5)
    lines = lines_of("s", *centre.place)
    assert "evaluation" in {one["type"] for one in sent("a")}
    assert "evaluation" not in {one["type"] for one in sent("a") if one.get("run_id") == final.id}
    says("export", final.folder, "--format=npz", "--out=model.npz")
    for site in "bc":
        expected = figures_of_export("model.npz", f"tables/{site}.csv", "ill")
        # Sites round what they share to three digits.
        assert {name: lines[site][name] for name in expected} == pytest.approx(expected, abs=5e-4)
        assert (
            sum("approved_at" in one for one in sent(site) if one.get("subject") == "assessment")
            == 1
        )
