"""Tables that can be read in two ways: the default reading, and the argument for the other one."""

import gzip
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle import ClientData, read_csv
from fluffle.schemas import UserError


def read(folder: Path, text: str, **arguments: Any) -> ClientData:
    path = folder / "table.csv"
    path.write_text(text)
    return read_csv(path, **{"target": "y", **arguments})


@pytest.mark.parametrize(
    "names",
    [["EMEA", "NA"], ["John", "john"], ["-", "north"], ["None", "north"], ["dev", "test"]],
)
def test_a_doubtful_name_is_a_client_with_a_warning(tmp_path: Path, names: list[str]) -> None:
    data = read(tmp_path, f"who,a,y\n{names[0]},1,0\n{names[1]},2,1\n", client="who")
    assert data.clients == tuple(names)
    assert len(data.doubts) == 1


def test_only_columns_that_are_read_make_a_point_a_thousands_separator(tmp_path: Path) -> None:
    text = "a;tags;y\n1.234;1,5;0\n2.345;2,5;1\n"
    data = read(tmp_path, text, features=["a"])
    assert data.x[:, 0] == pytest.approx([1.234, 2.345])
    assert data.doubts == ("a: 1.234 is read as 1.234. If it means 1234, add decimal=','",)
    assert read(tmp_path, text, features=["a"], decimal=".").doubts == ()
    assert read(tmp_path, text).x.tolist() == [[1234, 1.5], [2345, 2.5]]


def test_a_row_may_equal_a_header_of_numbers(tmp_path: Path) -> None:
    data = read(tmp_path, "0,1,2\n0,1,2\n5,3,1\n", target="2")
    assert data.x.tolist() == [[0, 1], [5, 3]]
    assert data.doubts == ("line 2 equals the header, and is read as a row",)


def test_the_targets_may_be_the_features(tmp_path: Path) -> None:
    data = read(tmp_path, "a,b\n1,2\n3,4\n", target=["a", "b"], features=["a", "b"])
    assert data.x.tolist() == data.y.tolist() == [[1, 2], [3, 4]]


def test_features_without_a_name_or_in_hexadecimal(tmp_path: Path) -> None:
    data = read(tmp_path, "a,,y\n0x1F,7,true\n0x20,4,0\n")
    assert (data.x.tolist(), data.y.tolist()) == ([[31, 7], [32, 4]], [1, 0])
    assert "features a, a column without a name" in data.understood


def test_a_column_may_be_named_like_the_beginning_of_another_format(tmp_path: Path) -> None:
    assert read(tmp_path, "PAR1,RDX,y\n1,2,0\n").columns == ("PAR1", "RDX")


def test_the_user_decides_the_kind_of_target(tmp_path: Path) -> None:
    assert read(tmp_path, "a,y\n1,01\n1,10\n", target_kind="numbers").y.tolist() == [1, 10]
    assert read(tmp_path, "a,y\n1,01\n1,1\n").y.tolist() == [1, 1]
    assert read(tmp_path, "a,y\n1,4GB\n1,8GB\n", target_kind="classes").classes == ("4GB", "8GB")
    text = "a,y\n1,10\n1,2\n"
    assert read(tmp_path, text, target_kind="classes").classes == ("2", "10")
    assert read(tmp_path, text, target_kind="classes", class_order="text").classes == ("10", "2")
    with pytest.raises(UserError, match=r"line 3, column 'y': '3\+' is not a number"):
        read(tmp_path, "a,y\n1,2\n1,3+\n", target_kind="numbers")


def test_row_numbers_and_totals_can_be_kept(tmp_path: Path) -> None:
    assert read(tmp_path, ",a,y\n0,5,1\n1,7,0\n", keep_index=True).x.tolist() == [[0, 5], [1, 7]]
    text = "firm,a,y\nShell,1,1\nEni,2,1\nTotal,3,2\n"
    assert read(tmp_path, text, client="firm").clients == ("Eni", "Shell")
    assert read(tmp_path, text, client="firm", keep_totals=True).clients[-1] == "Total"


def test_rows_with_gaps_are_left_out_on_request(tmp_path: Path) -> None:
    text = "who,a,note,y\nn,1,,0\nn,,,1\nNA,3,,0\ns,4,NA,1\ns,5,,NA\n"
    named = {"client": "who", "features": ["a"]}
    with pytest.raises(UserError, match=r"line 3, column 'a': .* drop_rows_with=\[''\]"):
        read(tmp_path, text, **named)
    data = read(tmp_path, text, drop_rows_with=["", "NA"], **named)
    assert (data.x.tolist(), data.y.tolist(), data.clients) == ([[1], [4]], [0, 1], ("n", "s"))
    assert "left out: 1 row with an empty cell, 2 rows with NA" in data.understood


def test_other_files_beside_the_clients_files_are_no_clients(tmp_path: Path) -> None:
    for name in ("north.csv", "south.csv", "east.txt"):
        (tmp_path / name).write_text("a,y\n1,0\n")
    (tmp_path / "west.csv").write_text("a,y\n")
    (tmp_path / "north-2023.csv.gz").write_bytes(gzip.compress(b"a,y\n2,1\n"))
    (tmp_path / "codebook.xlsx").write_text("never opened")
    data = read_csv(tmp_path, target="y")
    assert data.clients == ("north", "south")
    assert "not read: codebook.xlsx, north-2023.csv.gz" in data.doubts[0]
    assert data.doubts[1] == "1 client without examples is left out: west"
    chosen = read_csv(tmp_path, target="y", files=["*.txt", "north*", "!north.csv"])
    assert chosen.clients == ("east", "north-2023")
    assert read_csv(tmp_path, target="y", files="!south.csv").clients == ("north",)
    assert read_csv(tmp_path, target="y", by_file=False).owners is None
    assert np.array_equal(read_csv(tmp_path, target="y", files="*.gz").x, [[2]])


@pytest.mark.parametrize(
    "arguments",
    [
        {"target_kind": "words"},
        {"target_kind": "numbers", "classes": ["0"]},
        {"class_order": "size"},
        {"files": "*.csv"},
        {"by_file": True, "client": "a"},
    ],
)
def test_an_argument_that_cannot_work_is_named(tmp_path: Path, arguments: dict[str, Any]) -> None:
    with pytest.raises(UserError, match=f"{next(iter(arguments))}="):
        read(tmp_path, "a,y\n1,0\n", **arguments)
