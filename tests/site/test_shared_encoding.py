"""Sites find one encoding by statistics, train only with it, and store it beside the model."""

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from rich.console import Console

import fluffle as fl
from fluffle.commands.statistics import _print_columns, _print_encoding
from fluffle.organiser.statistics.pooled_encoding import arguments_of, learnt_values
from fluffle.organiser.statistics.pooling import PooledStatistics
from fluffle.schemas import ClientUpdate, Plan
from fluffle.schemas.metadata.table_encoding import LEARNT_VALUES
from fluffle.schemas.study.statistics import Statistics
from fluffle.site.gate.gate import Gate
from fluffle.site.measurements.data_statistics import statistics_of
from fluffle.site.service.service import SiteService
from fluffle.site.training_process.raw_columns import read_columns
from fluffle.worker.data.alignment import description_of
from fluffle.worker.tasks import registry
from fluffle.worker.tasks.task import examples_of
from tests.results.table_run import TASK
from tests.site.policies import policy_of
from tests.site.scripted_leader import Scripted, experiment
from tests.worker.files.patient_table import ALL, INPUTS, by_pandas, patients

FEATURES = {"features": ["age", "weight", "sex", "pain"]}
RUN = experiment(task={"name": "linear.py:Linear", "clients": 0}, training={})


def use(folder: Path, frame: pd.DataFrame, arguments: dict[str, Any]) -> None:
    frame.to_csv(folder / "t.csv", index=False)
    (folder / "linear.py").write_text(TASK.replace("ARGUMENTS", repr(FEATURES | arguments)))
    registry.unload_tasks()
    registry.set_local_task(f"{folder / 'linear.py'}:Linear", folder)


def told(
    folder: Path, frame: pd.DataFrame, arguments: dict[str, Any] = ALL, **policy: Any
) -> Statistics:
    use(folder, frame, arguments)
    plan = Plan.of(RUN, "delta")
    allowed = policy_of({"statistics": policy}).statistics
    answer = statistics_of(read_columns(plan), "r", allowed, b"secret")
    return Statistics.model_validate_json(answer.body())


def serve(folder: Path) -> list[object]:
    """Lets the site train once, and ends the run. Returns the site's answers."""
    federation = Scripted()
    weights = {"trainable/w": np.zeros(len(INPUTS), np.float32)}
    answers: list[object] = []

    def end_the_run(answer: object) -> None:
        answers.append(answer)
        federation.publish(1, final=True, experiment=RUN, tensors=weights)

    gate = Gate(federation.port, policy_of({}))
    service = SiteService(gate, "lab-3", models_folder=folder, on_turn=end_the_run)
    federation.publish(0, experiment=RUN, tensors=weights)
    service.run()
    return answers


def test_the_printed_arguments_encode_as_all_rows_together_do(
    tmp_path: Path, said: list[str]
) -> None:
    # Given sites with other spellings, of which one lacks a category and one has a rare word
    north = patients(1, 400)
    south = patients(2, 200).query("pain != 10").assign(age=lambda rows: rows.age + 5)
    north.loc[:2, "sex"] = "rare"
    shouting = south.assign(sex=south.sex.str.upper())
    answers = {
        site: told(tmp_path, rows, noise=0, category_names=["*"])
        for site, rows in {"north": north, "south": shouting}.items()
    }
    assert b"rare" not in answers["north"].body()
    # When the organiser pastes what the command prints
    console = Console(record=True, markup=False, width=100)
    _print_columns(console, PooledStatistics(answers))
    assert "pain=10" in console.export_text()
    _print_encoding(console, PooledStatistics(answers))
    printed = console.export_text()
    assert f"The model then has {len(INPUTS)} inputs." in printed
    lines = [line for line in printed.splitlines() if line.endswith(",")]
    arguments = eval(f"dict({''.join(lines)})")
    # Then a site trains, names its word, and stores the encoding of all rows
    said.clear()
    use(tmp_path, north, arguments)
    assert isinstance(serve(tmp_path)[0], ClientUpdate)
    assert any("sex: 'rare' (3×) is none of the categories f, m" in line for line in said)
    x = fl.read_inputs(south, like=tmp_path / "run" / "model.encoding.json")
    np.testing.assert_allclose(x, by_pandas(south, pd.concat([north, south])), atol=0.02)


def test_the_encoding_of_a_run_completes_the_reader_of_its_task(tmp_path: Path) -> None:
    north, south = patients(1, 400), patients(2, 200).query("pain != 10")
    tables = {"north": north, "south": south}
    answers = {s: told(tmp_path, rows, noise=0, category_names=["*"]) for s, rows in tables.items()}
    text = LEARNT_VALUES.dump_json(learnt_values(PooledStatistics(answers))).decode()
    plan = Plan.of(RUN, "delta")
    plan = plan.model_copy(update={"task": plan.task.model_copy(update={"encoding": text})})
    encoding = description_of(examples_of(registry.open_data(plan), "dataset")).encoding
    x = fl.read_inputs(south, like=encoding)
    np.testing.assert_allclose(x, by_pandas(south, pd.concat([north, south])), atol=0.02)
    with pytest.raises(fl.UserError, match="no site has enough rows to tell categories="):
        learnt_values(PooledStatistics({"north": told(tmp_path, north)}))


def test_a_site_does_not_train_with_its_own_means(tmp_path: Path) -> None:
    use(tmp_path, patients(), ALL)
    with pytest.raises(fl.UserError, match=r"the same encoding.*fluffle statistics prints them"):
        serve(tmp_path)


def test_the_policy_withholds_categories_and_the_order_of_rows_does_not_matter(
    tmp_path: Path,
) -> None:
    frame = patients(1, 200)
    policy = {"may_leave": ["age", "pain"], "category_names": ["*"]}
    answer = told(tmp_path, frame, **policy)
    assert answer == told(tmp_path, frame[::-1], **policy)
    arguments = arguments_of(PooledStatistics({"north": answer}))
    assert arguments["categories"] == {"sex": None, "pain": ["1", "2", "10"]}
    assert arguments["fill"] == {"age": pytest.approx(frame.age.mean(), abs=2), "weight": None}


def test_words_from_cells_leave_only_if_the_policy_says_so(tmp_path: Path) -> None:
    def named(answer: Statistics) -> dict[str, list[str]]:
        found = {one.name: [*one.encoded.categories] for one in answer.columns if one.encoded}
        return {column: words for column, words in found.items() if words}

    frame = patients(1, 400)
    assert named(told(tmp_path, frame)) == {}
    assert named(told(tmp_path, frame, category_names=["sex"])) == {"sex": ["f", "m"]}
    # The task's own list tells nothing about the cells.
    listed = ALL | {"categories": {"sex": ["f", "m"], "pain": [1, 2, 10]}}
    assert named(told(tmp_path, frame, listed)) == {"sex": ["f", "m"], "pain": ["1", "2", "10"]}


@pytest.mark.parametrize("values", [0, 3])
def test_a_column_that_a_site_hardly_has_is_marked_and_named(values: int, tmp_path: Path) -> None:
    south = patients(2, 200)
    south.loc[values:, "weight"] = np.nan
    answers = {"north": told(tmp_path, patients(1, 200)), "south": told(tmp_path, south)}
    weight = answers["south"].columns[1]
    assert (weight.name, weight.count, weight.missing) == ("weight", None, None)
    assert arguments_of(PooledStatistics(answers))["mark_missing"] == ["age", "weight"]
    (line,) = PooledStatistics(answers).differences()
    assert line.startswith("weight is withheld at south: it is almost always empty there")
