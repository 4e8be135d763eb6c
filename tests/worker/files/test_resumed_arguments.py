"""In a run that an earlier release began, readers read files as that release did."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from PIL import Image

import fluffle as fl
from fluffle.schemas.metadata.provenance import DataDescription, ExampleFacts
from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable
from fluffle.worker.data.stored_readings import reading_as
from fluffle.worker.tasks.data_description import describe
from fluffle.worker.tasks.task import examples_of


@contextmanager
def run_of(release: str, root: Path) -> Iterator[DataDescription]:
    earlier = DataDescription(read_as=release)
    with reading_as(earlier, "task.py:Mine", root):
        yield earlier


def write_pictures(folder: Path, names: list[str]) -> None:
    for name in names:
        (folder / name).parent.mkdir(exist_ok=True)
        Image.new("L", (2, 2)).save(folder / name)


@pytest.mark.parametrize(
    ("targets", "classes", "numbers"),
    [
        (["50ml", "250ml"], ("250ml", "50ml"), [1, 0]),
        (["00", "10"], (), [0, 10]),
        (["b", "a"], ("a", "b"), [1, 0]),
    ],
)
def test_the_first_release_decides_what_a_target_is(
    tmp_path: Path, targets: list[str], classes: tuple[str, ...], numbers: list[int]
) -> None:
    (tmp_path / "t.csv").write_text(f",age,y\n0,30,{targets[0]}\n1,40,{targets[1]}\n")
    with run_of("0.1.0", tmp_path):
        data = fl.read_csv(tmp_path / "t.csv", target="y")
    assert (data.classes, data.y.tolist()) == (classes, numbers)
    assert data.x.tolist() == [[0, 30], [1, 40]]


def test_in_the_first_release_each_file_is_a_client(tmp_path: Path) -> None:
    for number in range(2):
        (tmp_path / f"part-0000{number}.csv").write_text(f"age,y\n3{number},1\n")
    assert fl.read_csv(tmp_path, target="y").clients == ()
    with run_of("0.1.0", tmp_path):
        assert len(fl.read_csv(tmp_path, target="y").clients) == 2


def test_the_second_release_read_all_formats(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("age,y\n30,1\n")
    (tmp_path / "b.tab").write_text("age\ty\n40\t0\n")
    write_pictures(tmp_path / ".", ["cats/1.png", "cats/2.tif"])
    (tmp_path / "cats" / "notes.txt").write_text("not a picture")
    with run_of("0.2.0", tmp_path):
        assert fl.read_csv(tmp_path, target="y").clients == ("a", "b")
        assert len(fl.read_images(tmp_path, size=(2, 2)).y) == 2
        assert fl.read_csv(tmp_path, target="y", files="*.csv").clients == ("a",)


@pytest.mark.slow
@pytest.mark.tensorflow
def test_a_script_that_reads_before_the_run_is_told_the_order_of_classes(tmp_path: Path) -> None:
    write_pictures(tmp_path, ["2/a.png", "10/a.png"])

    def described(data: fl.ClientData) -> DataDescription:
        task = fl.keras_task(list, data, data).of(TaskTable(clients=1), PartitionTable(), 0)
        examples_of(task, "dataset")
        with run_of("0.1.0", tmp_path) as earlier:
            return describe(task, earlier)

    with pytest.raises(fl.UserError, match='read the data with class_order="text"'):
        described(fl.read_images(tmp_path, size=(2, 2)))
    in_text_order = fl.read_images(tmp_path, size=(2, 2), class_order="text")
    assert described(in_text_order).parts["dataset()"].classes == ("10", "2")


def test_a_table_with_many_columns_keeps_their_order(tmp_path: Path) -> None:
    names = tuple(f"gene_{number:0100}" for number in range(200))
    (tmp_path / "t.csv").write_text(f"{','.join(names[::-1])},y\n{'1,' * 199}2,0\n")
    before = ExampleFacts(count=1, inputs="float32[200]", columns=names, fingerprint="")
    with reading_as(DataDescription(files={"t.csv (y)": before}), "task.py:Mine", tmp_path):
        data = fl.read_csv(tmp_path / "t.csv", target="y")
    assert (data.columns, data.x[0, 0]) == (names, 2)


def test_a_run_that_has_read_a_header_in_a_code_page_continues(tmp_path: Path) -> None:
    file = tmp_path / "t.csv"
    file.write_text("Größe;y\n170;0\n180;1\n", encoding="cp1252")
    with pytest.raises(fl.UserError, match="encoding="):
        fl.read_csv(file, target="y")
    before = ExampleFacts(count=2, inputs="", fingerprint="", columns=("Größe",))
    with reading_as(DataDescription(files={"t.csv (y)": before}), "task.py:Mine", tmp_path):
        assert fl.read_csv(file, target="y").columns == ("Größe",)
