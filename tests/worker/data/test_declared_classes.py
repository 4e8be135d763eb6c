"""Classes and columns that a task declares: what a number means, the same at every site."""

import logging
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pandas as pd
import pytest

from fluffle import ClientData, read_csv
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.tasks.registry import open_data, set_local_task, users_code
from fluffle.worker.tasks.task import Task, examples_of


class Wards(Task):
    """Two columns and three classes, from whatever ``given`` is."""

    classes = ("none", "mild", "severe")
    columns = ("age", "stay")
    given: ClassVar[Examples]

    def model(self) -> Any:
        raise NotImplementedError

    def dataset(self) -> Examples:
        return self.given

    def test(self) -> Examples:
        return self.given


def of_wards(x: Any, y: Any) -> Examples:
    task = type("Here", (Wards,), {"given": Examples(x, y)})(1, PartitionTable(), 0)
    return examples_of(task, "dataset")


def test_arrays_and_frames_of_a_task_are_of_the_classes_and_columns_that_it_declares() -> None:
    # Given words of two classes of three, and a frame whose columns stand in another order
    frame = pd.DataFrame({"stay": [2, 4], "pulse": [9, 9], "age": [1, 3]})
    x, y = of_wards(frame, np.array(["severe", "none"]))
    # Then a number is the same class whatever is here, and a column the same feature
    assert (x.tolist(), x.dtype) == ([[1, 2], [3, 4]], np.float32)
    assert (y.tolist(), y.dtype) == ([2, 0], np.int32)
    # And numbers are taken as they are
    array, labels = np.ones((2, 2), np.float32), np.array([2, 0])
    same = of_wards(array, labels)
    assert same.x is array
    assert same.y.tolist() == [2, 0]


@pytest.mark.parametrize(
    ("x", "y", "said"),
    [
        (np.ones((1, 2)), np.array(["mid"]), "has the class 'mid', which is not one of none, mild"),
        (np.ones((1, 2)), np.array([3]), "label 3, but the task has 3 classes, 0 to 2"),
        (np.ones((1, 2)), np.array([-1]), "label -1"),
        (
            np.ones((1, 3)),
            np.array([0]),
            r"shape \(1, 3\), but the task has 2 columns: age, stay",
        ),
        (pd.DataFrame({"age": [1], "stays": [1]}), np.array([0]), "no column 'stay'. Did you mean"),
    ],
)
def test_what_is_none_of_them_is_refused(x: Any, y: Any, said: str) -> None:
    with pytest.raises(UserError, match=said):
        of_wards(x, y)


def test_a_site_says_which_classes_it_lacks_and_where_none_are_declared(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    code = """
import numpy as np
from fluffle import Examples, Task, read_csv

class Site(Task):
    def model(self): ...
    def dataset(self): return Examples(np.ones((2, 1), np.float32), np.array([0, 1]))
    def test(self): return self.dataset()
    {declared}
"""
    caplog.set_level(logging.INFO, "fluffle.worker.tasks.registry")
    table = tmp_path / "table.csv"
    table.write_text("age,y\n1,a\n2,b\n")
    reader = f"read_csv({str(table)!r}, target='y', features=['age'], classes=['a', 'b', 'c'])"
    found = []
    for name, declared in (
        ("plain", "pass"),
        ("named", 'classes = ["a", "b", "c"]'),
        ("read", f"def dataset(self): return {reader}.examples"),
        ("numbers", "def dataset(self): return Examples(np.ones((2, 1)), np.array([0.5, 1]))"),
    ):
        caplog.clear()
        file = tmp_path / f"{name}.py"
        file.write_text(code.replace("{declared}", declared))
        plan = Plan.of(
            Experiment.model_validate(
                {
                    "task": {"name": f"{file}:Site", "clients": 0},
                    "participation": {"residents": ["here"]},
                }
            ),
            "delta",
        )
        set_local_task(f"{file}:Site", None)
        try:
            open_data(plan)
        finally:
            set_local_task(None, None)
        found += [line for line in caplog.messages if "this site's data" in line]
    assert found[0].startswith("the labels in this site's data are 0, 1. Write classes = [...]")
    assert found[1:] == ["this site's data have no example of the classes c"] * 2


def test_a_test_file_without_a_class_has_the_numbers_of_the_training_file(tmp_path: Path) -> None:
    # Given a training file with three classes, and a test file that lacks the one in the middle
    files = {"train": "cat dog fox", "test": "fox cat fox", "strange": "cat emu"}
    read = {}
    for name, kinds in files.items():
        path = tmp_path / f"{name}.csv"
        path.write_text("\n".join(["age,kind", *(f"1,{kind}" for kind in kinds.split())]))
        read[name] = read_csv(path, target="kind").examples

    def labels(part: str, **more: Any) -> list[int]:
        of = {"dataset": lambda self: read["train"], "test": lambda self: read[part], **more}
        task = type("Here", (Wards,), {"classes": None, "columns": None, **of})
        return examples_of(task(1, PartitionTable(), 0), "test").y.tolist()

    # Then a number is the same class in both, also where the task names the classes
    assert labels("test") == [2, 0, 2]
    assert labels("test", classes=("fox", "dog", "cat")) == [0, 2, 0]
    # And a class that nobody learns is refused
    with pytest.raises(UserError, match=r"test\(\) has the class 'emu', but the classes to learn"):
        labels("strange")


def test_a_test_file_has_its_columns_in_the_order_of_the_training_file(tmp_path: Path) -> None:
    files = {
        "train": "age,stay,y\n50,1,0",
        "test": "y,Stay,age\n1,2,60",
        "strange": "age,bmi,y\n1,2,0",
    }
    read = {}
    for name, text in files.items():
        (tmp_path / f"{name}.csv").write_text(text)
        read[name] = read_csv(tmp_path / f"{name}.csv", target="y").examples

    def inputs(part: str) -> list[list[float]]:
        of = {"dataset": lambda self: read["train"], "test": lambda self: read[part]}
        task = type("Here", (Wards,), {"classes": None, "columns": None, **of})
        return examples_of(task(1, PartitionTable(), 0), "test").x.tolist()

    assert inputs("test") == [[60, 2]]
    with pytest.raises(
        UserError, match=r"test\(\) has the column bmi and lacks the column stay, unlike"
    ):
        inputs("strange")


@pytest.mark.parametrize(
    ("training", "other", "says"),
    [
        ("5 kg,1", "5000 g,1", r"has weight in g, but the file of the training data has weight in"),
        ("50%,1", "0.5,1", r"has no units, but the file of the training data has weight in %"),
        ("5,01", "5,1", "the targets are the classes 01, 02 in one file, but numbers in the other"),
        ("5,1", "5,sick", "the targets are the classes sick, well in one file, but numbers in the"),
        ("5,sick", "5,1", "the targets are the classes sick, well in one file, but numbers in the"),
        ("5,1", "5,yes", ""),
        ("5,1", "5,0", ""),
    ],
)
def test_a_test_file_has_the_units_and_the_kind_of_target_of_the_training_file(
    tmp_path: Path, training: str, other: str, says: str
) -> None:
    read = []
    for name, row in (("a", training), ("b", other)):
        second = row.replace("sick", "well").replace("01", "02").replace("yes", "no")
        (tmp_path / f"{name}.csv").write_text(f"weight,pain\n{row}\n{second}\n")
        read.append(read_csv(tmp_path / f"{name}.csv", target="pain").examples)
    of = {"dataset": lambda self: read[0], "test": lambda self: read[1]}
    task = type("Here", (Wards,), {"classes": None, "columns": None, **of})
    try:
        examples_of(task(1, PartitionTable(), 0), "test")
        refused = ""
    except UserError as error:
        refused = str(error)
    assert says in refused
    assert bool(says) == bool(refused)


def test_test_examples_need_no_training_examples(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    # Given a process that has only the test file
    (tmp_path / "test.csv").write_text("age,kind\n5,cat\n6,dog\n")
    of = {
        "dataset": lambda self: read_csv(tmp_path / "train.csv", target="kind").examples,
        "test": lambda self: read_csv(tmp_path / "test.csv", target="kind").examples,
    }
    task = type("Here", (Wards,), {"classes": None, "columns": None, **of})
    assert examples_of(task(1, PartitionTable(), 0), "test").y.tolist() == [0, 1]
    assert "columns of test() are not compared with the training data: there is no" in caplog.text


def test_a_test_frame_without_names_keeps_its_columns() -> None:
    frames = [pd.DataFrame([[1, 2]], columns=names) for names in (["age", "stay"], [0, 1])]
    train, test = (Examples(frame, np.array([0])) for frame in frames)
    of = {"dataset": lambda self: train, "test": lambda self: test}
    task = type("Here", (Wards,), {"classes": None, "columns": None, **of})
    assert examples_of(task(1, PartitionTable(), 0), "test").x is frames[1]


def test_a_test_file_is_numbered_as_the_training_file_beside_it(tmp_path: Path) -> None:
    def read(name: str, kinds: str, **options: Any) -> tuple[list[int], tuple[str, ...]]:
        path = tmp_path / name
        path.write_text("\n".join(["age,kind", *(f"1,{kind}" for kind in kinds.split())]))
        data = read_csv(path, target="kind", **options)
        return data.y.tolist(), data.classes

    assert read("pets_train.csv", "cat dog fox") == ([0, 1, 2], ("cat", "dog", "fox"))
    # A class that is not there leaves the others' numbers, and a new one comes after them
    assert read("pets_test.csv", "fox cat") == ([2, 0], ("cat", "dog", "fox"))
    assert read("pets_val.csv", "fox bee") == ([2, 3], ("cat", "dog", "fox", "bee"))
    # But another file has its own, and so has one whose classes are given
    assert read("zoo_test.csv", "fox cat") == ([1, 0], ("cat", "fox"))
    assert read("pets_test.csv", "fox cat", classes=["fox", "cat"]) == ([0, 1], ("fox", "cat"))
    assert read("pets_train.csv", "cat fox") == ([0, 1], ("cat", "fox"))


def test_a_feature_that_is_learned_has_no_classes_of_the_target(tmp_path: Path) -> None:
    path = tmp_path / "pets.csv"
    path.write_text("age,weight,kind\n1,5,cat\n0,7,dog\n")
    data = read_csv(path, target="kind")
    of = {"given": Examples(data.x, data.x[:, 0]), "columns": None, "classes": None}
    task = type("Here", (Wards,), of)(1, PartitionTable(), 0)
    assert examples_of(task, "test").y.tolist() == [1, 0]
    # And a list is as good as an array
    assert ClientData([[1], [2]], [0, 1], classes=("a", "b")).classes == ("a", "b")  # type: ignore


def test_a_model_without_an_output_is_told_to_name_the_classes() -> None:
    class Sick(Wards):
        def model(self) -> Any:  # as Keras refuses Dense(0)
            raise ValueError("Received an invalid value for `units`. Received: units=0")

    task = Sick(1, PartitionTable(), 0)
    with pytest.raises(UserError, match=r"units=0\. The target .*=\[0, 1\]"), users_code(task):
        task.model()
