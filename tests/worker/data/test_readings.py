"""Facts travel with the data. Those that cannot belong to the task that has read the data."""

import gc
import io
import pickle
import weakref
from dataclasses import replace
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest

import fluffle as fl
from fluffle.schemas.metadata.provenance import DataDescription
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.checks.held_out import held_out_warnings
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.described_arrays import description_in
from fluffle.worker.data.readings import end_run
from fluffle.worker.data.stored_readings import reading_as
from fluffle.worker.tasks.data_description import describe
from fluffle.worker.tasks.pickling import reducer_for
from fluffle.worker.tasks.registry import class_in_file
from fluffle.worker.tasks.task import examples_of
from fluffle.worker.training.dp_sgd.patients import privacy_unit

TASK = """
from functools import cache
import numpy as np
import fluffle as fl

@cache
def arrays(name):
    data = fl.read_csv({folder!r} + name, target="ill", {arguments})
    return fl.Examples(data.x / 2, data.y + 0)

{at_import}

class Mine(fl.Task):
    def model(self): ...
    def dataset(self): return arrays("/a.csv")
    def test(self): return arrays("/b.csv")
"""


@pytest.fixture(autouse=True)
def tables(tmp_path: Path) -> None:
    end_run()
    rows = "".join(f"{n % 5},{n},{'ab'[n % 2]}\n" for n in range(13))
    for name in ("a.csv", "b.csv"):
        (tmp_path / name).write_text(f"patient,age,ill\n{rows}")


def class_of(folder: Path, name: str, arguments: str, at_import: bool) -> type[fl.Task]:
    first = 'arrays("/a.csv"), arrays("/b.csv")' if at_import else ""
    text = TASK.format(folder=str(folder), arguments=arguments, at_import=first)
    (folder / f"{name}.py").write_text(text)
    return class_in_file(f"{folder / name}.py:Mine")


def used(kind: type[fl.Task]) -> fl.Task:
    task = kind(1, PartitionTable(), 0)
    for part in ("dataset", "test"):
        examples_of(task, part)
    return task


@pytest.mark.parametrize(
    "dtype", [bool, "uint8", ">i4", "float16", "U3", object, "M8[D]", "i4,f8", ml_dtypes.bfloat16]
)
@pytest.mark.parametrize("rows", [slice(None), slice(None, None, -2), slice(0)])
def test_the_arrays_of_data_are_plain_and_share_the_given_memory(dtype, rows: slice) -> None:
    x = np.arange(12).reshape(3, 4).astype(dtype).T[rows]
    x.flags.writeable = False
    data = fl.ClientData(x, np.zeros(len(x)), classes=("a",), columns=("u", "v", "w"))
    for array in (data.x, replace(data, classes=("b",)).x):
        assert type(array) is np.ndarray
        assert (array.dtype, array.flags.writeable) == (x.dtype, False)
        assert np.shares_memory(array, x) or not x.size
        assert pickle.loads(pickle.dumps(array)).tolist() == x.tolist()


def test_views_keep_the_description_of_their_own_data_and_computed_arrays_have_none() -> None:
    data = fl.ClientData(np.eye(2), np.arange(2), classes=("no", "yes"), columns=("u", "v"))
    other = replace(data, classes=("ill", "well"), columns=("p", "q"))
    for x, y in [(data.x, data.y), (data.x[:1], np.asarray(data.y)[:1])]:
        about = description_of((x, y))
        assert (about.columns, about.classes) == (("u", "v"), ("no", "yes"))
    assert description_of((other.x, other.y)).classes == ("ill", "well")
    about = description_of((data.x[:, ::-1], 1 - data.y))
    assert (about.columns, about.classes) == ((), None)


def test_the_arrays_of_a_script_reach_other_processes_with_their_description(
    tmp_path: Path,
) -> None:
    data = fl.read_csv(tmp_path / "a.csv", target="ill", client="patient")
    reducer = reducer_for(class_of(tmp_path, "any", "", False)(1, PartitionTable(), 0))
    sender = type("Sender", (pickle.Pickler,), {"reducer_override": staticmethod(reducer)})
    sender(sent := io.BytesIO()).dump((data.x[2:], data.y[2:], data.owners))
    x, y, owners = pickle.loads(sent.getvalue())
    assert (x.tolist(), y.tolist()) == (data.x[2:].tolist(), data.y[2:].tolist())
    about = description_of((x, y))
    assert (about.columns, about.classes) == (("age",), ("a", "b"))
    assert description_in(owners).clients == data.clients


def test_the_memory_of_data_is_freed_with_their_last_view() -> None:
    x = np.zeros((4, 1))
    alive = weakref.ref(x)
    view = fl.ClientData(x, np.zeros(4), columns=("u",), groups=np.arange(4)).x[:2]
    del x
    assert alive() is not None
    del view
    assert alive() is None


@pytest.mark.parametrize("at_import", [False, True])
def test_lost_groups_count_against_each_task_of_their_class_and_no_other(
    tmp_path: Path, at_import: bool
) -> None:
    grouped = class_of(tmp_path, "grouped", 'group="patient"', at_import)
    for _ in range(2):  # the second task gets its arrays from the module's cache
        with pytest.raises(fl.UserError, match="data with groups were read"):
            privacy_unit(used(grouped))
    gc.collect()
    assert privacy_unit(used(class_of(tmp_path, "plain", "", at_import))) == "row"


@pytest.mark.parametrize("at_import", [False, True])
def test_the_files_of_two_tasks_are_not_compared(tmp_path: Path, at_import: bool) -> None:
    (other := tmp_path / "other").mkdir()
    for name in ("a.csv", "b.csv"):
        (other / name).write_bytes((tmp_path / name).read_bytes())
    used(class_of(tmp_path, "first", 'classes=["a", "b"]', at_import))
    second = used(class_of(other, "second", 'classes=["b", "a"]', at_import))
    assert [*held_out_warnings(second)] == []


def test_each_run_stores_the_reading_of_data_that_a_script_has_read_once(tmp_path: Path) -> None:
    train, test = fl.read_csv(tmp_path / "a.csv", target="ill").split(0.25)
    for _ in range(2):

        class Scaled(fl.Task):
            def model(self): ...

            def dataset(self):
                return train.x / 2, train.y

            def test(self):
                return test.x / 2, test.y

        with reading_as(DataDescription(), "Scaled", tmp_path):
            stored = describe(used(Scaled), DataDescription())
        assert stored.files["a.csv (ill)"].count == 13
        assert stored.parts["dataset()"].columns == ("patient", "age")
        end_run()
