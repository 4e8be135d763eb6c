"""A study's declared columns: the fit of a site's table, its mapping, and the run's scales."""

import tomllib
from contextlib import closing, suppress
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fluffle import read_inputs
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.config.experiment_file import experiment_of
from fluffle.runner.initial_weights import with_model_scales
from fluffle.schemas import GlobalModel, Plan, RunStamp, UserError
from fluffle.schemas.codec import decode, encode
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.tables.columns import encoding_of
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.gate import Gate
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.service.service import SiteService
from fluffle.site.studies.store import StudyStore
from fluffle.site.studies.task_choice import TaskChoice
from fluffle.site.training_process.launcher import Launcher
from fluffle.site.training_process.task_proxy import TaskProxy
from fluffle.worker.files.study_columns.column_matching import match_file
from fluffle.worker.tasks import registry
from fluffle.worker.tasks.task_hash_check import OtherTask
from tests.cli import says
from tests.site.column_study import CODE, EXPORT, HEAT, ILL, MAPPING, SEX, proposed, task_with
from tests.site.policies import policy_of
from tests.site.proposals import approve, experiment, refusal, run_of
from tests.site.proposals import tasks as tasks

pytestmark = pytest.mark.usefixtures("tasks")

TELLS_INPUTS = """
read = Logistic.dataset
Logistic.dataset = lambda task: np.save("inputs.npy", read(task).x) or read(task)
"""


def fit(file="export.csv", mapping=MAPPING):
    columns = experiment(task=task_with(HEAT, SEX, ILL)).task.columns
    return match_file(Path(file), columns, TableMapping.model_validate(tomllib.loads(mapping)))


def test_each_form_of_an_export_gives_the_clean_values():
    Path("export.csv").write_text(EXPORT)
    Path("windows.csv").write_text(f"Ward 7\n\n{EXPORT};;\n", "utf-16", newline="\r\n")
    frame = pd.read_csv("export.csv", sep=";", decimal=",")
    frame.to_csv("pandas.csv")
    frame.to_parquet("typed.parquet")
    for file in ("export.csv", "windows.csv", "pandas.csv", "typed.parquet"):
        found = fit(file)
        assert found.verdict.endswith("uses 60 of 60 rows."), found
        values = np.column_stack([one.values for one in found.columns])
        np.testing.assert_allclose(values, [[37, 1, 0], [45, 0, 1], [35, np.nan, 0]] * 20, 1e-6)


def trained_encoding():
    columns = experiment(task=task_with(HEAT | {"standardize": [37, 2]}, SEX, ILL)).task.columns
    return encoding_of(columns)


def test_new_rows_of_an_export_get_the_inputs_of_training():
    like = trained_encoding()
    Path("mapping.toml").write_text(MAPPING)
    Path("new.csv").write_text("Geschlecht;Temp\n1;98,6\nNA;95\n")
    for table in ("new.csv", pd.read_csv("new.csv", sep=";", decimal=",")):
        x = read_inputs(table, like=like, mapping="mapping.toml")
        np.testing.assert_allclose(x, [[0, 0, 1, 0], [-1, 0, 0, 1]], atol=1e-5)
    Path("new.csv").write_text("Geschlecht;Temp\n1;98,6\n2;\n")
    with pytest.raises(UserError, match="heat is empty in 1 row"):
        read_inputs("new.csv", like=like, mapping="mapping.toml")
    with pytest.warns(UserWarning, match="heat is not within 30 to 45 in 1 row"):
        read_inputs(pd.DataFrame({"heat": [98.6], "sex": ["f"]}), like=like)


def test_a_first_model_keeps_its_scales(caplog):
    new = experiment(task=task_with(HEAT, SEX, ILL))
    assert with_model_scales(Path("first.npz"), new).task == new.task
    assert "new means and deviations" in caplog.text
    Path("first.encoding.json").write_text(trained_encoding().as_json())
    assert with_model_scales(Path("first.npz"), new).task.columns[0].standardize == (37, 2)
    assert "another encoding" not in caplog.text
    swapped = experiment(task=task_with(HEAT, SEX | {"categories": ["m", "f"]}, ILL))
    with_model_scales(Path("first.npz"), swapped)
    assert "another encoding" in caplog.text


def test_a_few_implausible_rows_are_left_out_and_named():
    Path("export.csv").write_text(f"{EXPORT}986;1;no\n;1;no\n99;1;\n")
    assert fit().kept.tolist() == [*range(60)]
    assert fit().columns[0].text.endswith("left out as empty or implausible: 2 rows")


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        (", subtract = 32, divide_by = 1.8", "", "60 values are not within 30 to 45"),
        (', missing = ["NA"]', "", "the table has 'NA'"),
        ('"Temp"', '"Fieber"', "no column 'Fieber'"),
        ('"Temp"', '"Fieber"', "Correct it there, or use no mapping."),
        ('1 = "m"', 'm = "1"', "Write the site's code first"),
        ("subtract = 32", "absent = true", "the study needs this column"),
        ("subtract = 32", "subtract = 32, missing = [95]", "needs a value in 95%"),
        ("divide_by", "divide", "unknown key columns.heat.divide"),
        ("heat =", "body.heat =", "a dot needs quotes"),
        ('1 = "m"', '1.0 = "m"', "a dot needs quotes"),
        ("1.8", "0", "greater than 0"),
    ],
)
def test_a_table_that_does_not_fit_cannot_be_approved(old, new, said):
    study = proposed()
    Path("site/mapping.toml").write_text(MAPPING.replace(old, new))
    assert said in refusal("site", "approve", "site", study.sha256, "--data", "export.csv")
    assert not StudyStore(Path("site")).decisions()
    assert not Path("has-run").exists()


@pytest.mark.slow
def test_any_cells_give_plausible_values_or_a_reason():
    cell = st.sampled_from(["", "1", "99", "1e38", "nan", "inf", "no", '"', "9 kg", "ü", "1,5"])

    @settings(max_examples=60, derandomize=True, deadline=None)
    @given(st.lists(st.tuples(cell, cell, cell).map(";".join), max_size=3))
    def check(rows):
        Path("export.csv").write_text(EXPORT + "\n".join(rows))
        with suppress(UserError):
            found = fit()
            heat = found.columns[0]
            assert not heat.fits or (abs(heat.values[found.kept] - 37.5) < 7.6).all()

    check()


@pytest.mark.parametrize(
    ("columns", "said"),
    [
        ([HEAT, SEX], 'one column with role = "target"'),
        ([HEAT, HEAT, ILL], "'heat' twice"),
        ([{"name": "x"}, ILL], "needs either range"),
        ([HEAT | {"units": "K"}, ILL], "did you mean task.columns.0.unit"),
        ([HEAT | {"standardize": [50, 1]}, ILL], "a mean within its range"),
        ([HEAT | {"standardize": [37, 1e-6]}, ILL], "a thousandth of the range"),
        ([*(HEAT | {"name": f"x{n}"} for n in range(300)), ILL], "at most 300 columns"),
    ],
)
def test_a_wrong_declaration_is_refused(columns, said):
    with pytest.raises(UserError, match=said):
        experiment_of({"task": {"columns": columns}}, Path(), "study.toml")


def test_the_most_columns_travel_with_a_model():
    about = {"meaning": "m" * 30, "standardize": [37.12345, 1.234]}
    columns = [HEAT | about | {"name": f"x{n}"} for n in range(299)]
    plan = Plan.of(experiment(task=task_with(*columns, ILL)), "delta")
    run = RunStamp(run_id="run", run_started=1, epoch=1)
    model = GlobalModel(run=run, version=0, plan=plan, tensors={})
    assert decode(encode(model)).plan.task == plan.task


@pytest.mark.nightly
def test_an_approval_covers_one_scale_for_each_run_and_no_other_range():
    study = proposed(CODE + TELLS_INPUTS)
    Path("site/mapping.toml").write_text(MAPPING)
    approve(study, "export.csv")
    Path("site/mapping.toml").unlink()

    def heat_after_a_start(run_id, **changes):
        plan = run_of(study, run_id, task=task_with(HEAT | changes, SEX, ILL))
        registry.set_local_task()
        with closing(AuditLog(Path("site/audit.jsonl"))) as log:
            gate = Gate(EmbeddedBroker().worker("lab-1", 0), policy_of({}), log)
            site = SiteService(gate, "lab-1", studies=StudyStore(Path("site")))._site
            site.choose_task(plan)
            with closing(site.task):
                site.task.open(plan)
            return {*np.load("inputs.npy")[:, 0].round(3)}

    assert heat_after_a_start("one", standardize=[37, 2]) == {-1, 0, 4}
    with pytest.raises(OtherTask, match="has changed the means"):
        heat_after_a_start("one", standardize=[35, 2])
    assert heat_after_a_start("two", standardize=[35, 2]) == {0, 1, 5}
    with pytest.raises(OtherTask, match=r"differs from the study .* in task\.columns"):
        heat_after_a_start("three", range=[30, 46])
    assert "examples 36" in says("site", "check", "site", "--offline", "--study", study.sha256)
    Path("export.csv").write_text(EXPORT.replace("98,6", "37"))
    with pytest.raises(OtherTask, match=r"^the site's table does not fit the study in heat$"):
        heat_after_a_start("four")


@pytest.mark.slow
def test_a_task_must_not_ignore_the_columns():
    study = proposed(CODE.replace("self.parts[0].examples", "np.ones((5, 4)), np.ones(5)"))
    Path("site/mapping.toml").write_text(MAPPING)
    approve(study, "export.csv")
    said = refusal("site", "check", "site", "--offline", "--study", study.sha256)
    assert "dataset() does not use them" in said


PRIVATE = {"dp_sgd": {"epsilon": 1.0, "clip_norm": 1.0}}
DOSE = {"name": "dose", "range": [0, 5000]}


def test_with_dp_sgd_an_approval_counts_the_rows_that_a_run_loses():
    study = proposed(columns=(DOSE, ILL), **PRIVATE)
    rows = "name;dose;ill\nMean;7;no\n" + "Doe;1;yes\n" * 9
    Path("export.csv").write_text(rows)
    command = "site", "approve", "site", study.sha256, "--data", "export.csv"
    said = refusal(*command)
    assert "leaves out 1 of the 10 rows" in said
    assert "line 2, column 'name': the row seems to have totals" in said
    assert "If it is a patient's, put another column first" in said
    Path("export.csv").write_text(rows + "Doe;2;no\n" * 10)
    assert "leaves out 1 of the 20 rows" in says(*command)


def test_with_dp_sgd_an_approval_names_identifiers_that_are_merged():
    study = proposed(columns=({"name": "id", "role": "group"}, DOSE, ILL), **PRIVATE)
    Path("export.csv").write_text("id,dose,ill\n" + "".join(f"3.{n},1,no\n" for n in range(1, 12)))
    said = says("site", "approve", "site", study.sha256, "--data", "export.csv")
    assert "'3.1' and '3.10' count as one patient. If this is right" in said


@pytest.mark.parametrize("lost", ["", "Mean;7;no\n"])
def test_with_dp_sgd_an_approval_asks_for_the_decimal_mark(lost):
    study = proposed(columns=(DOSE, ILL), **PRIVATE)
    Path("export.csv").write_text(f"name;dose;ill\n{lost}" + "Doe;1.234;no\nDoe;1,5;yes\n" * 10)
    said = refusal("site", "approve", "site", study.sha256, "--data", "export.csv")
    assert 'Write decimal = "." or decimal = "," into the mapping' in said
    Path("site/mapping.toml").write_text('decimal = ","')
    approve(study, "export.csv")
    assert StudyStore(Path("site")).decisions()[0].mapping.decimal == ","


@pytest.mark.slow
def test_with_dp_sgd_a_new_patient_changes_no_other_input():
    study = proposed(CODE + TELLS_INPUTS, columns=(DOSE, ILL), **PRIVATE)
    Path("export.csv").write_text("dose;ill\n" + "1.250;no\n" * 20)
    approve(study, "export.csv")
    plan = run_of(study, task=task_with(DOSE | {"standardize": [0, 10]}, ILL), **PRIVATE)
    with Path("export.csv").open("a") as file:
        file.write('0,0;no\n7;perhaps\n"8;no\n9000;no\n9000;yes\n')
    registry.set_local_task()
    tasks = TaskChoice(SitePolicy, StudyStore(Path("site")))
    with closing(TaskProxy(tasks.choose(plan).source, Launcher(), lambda: policy_of({}))) as task:
        task.open(tasks.own_plan(plan))
    assert {*np.load("inputs.npy")[:, 0]} - {0} == {0.125}
