"""Tables as people, spreadsheets and databases save them: what is read, and what is refused."""

import bz2
import datetime
import gzip
import io
import lzma
import random
import re
import zipfile
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from fluffle import ClientData, read_csv, read_parquet
from fluffle.schemas import UserError
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.files.table_formats import cell_parsing
from tests.workbooks import save_workbook

VISITS = """ward,age,stay,pain
north,61,3.5,mild
south,47,1,severe
north,70,2.25,mild
süd,1200,4,none
"""


def save(path: Path, text: str | bytes) -> Path:
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    return path


def same(data: ClientData, other: ClientData) -> bool:
    return (
        data.x.tolist() == other.x.tolist()
        and data.y.tolist() == other.y.tolist()
        and (data.y.dtype, data.classes, data.clients)
        == (other.y.dtype, other.classes, other.clients)
        and (data.owners is None or data.owners.tolist() == other.owners.tolist())
    )


def zipped(text: bytes) -> bytes:
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr("visits.csv", text)
    return packed.getvalue()


def lines_of(text: str, delimiter: str) -> list[str]:
    return text.replace(",", delimiter).splitlines(keepends=True)


def with_commas(text: str) -> str:
    return text.replace(",", ";").replace(".", ",")


@pytest.mark.parametrize(
    ("change", "left_out"),
    [
        (lambda text: with_commas(text), ""),
        (lambda text: with_commas(text).replace("1200", "1.200"), ""),
        (lambda text: with_commas(text).replace("1200", "1 200"), ""),
        (lambda text: text.replace(",", "\t"), ""),
        (lambda text: text.replace(",", "|"), ""),
        (lambda text: text.replace("1200", '"1,200"'), ""),
        (lambda text: re.sub("[^,\n]+", r'"\g<0>"', text).replace(",", ", "), ""),
        (lambda text: text.replace("\n", "\r"), ""),
        (lambda text: "\ufeff" + text.replace("\n", "\r\n"), ""),
        (lambda text: text.encode("utf-16"), ""),
        (lambda text: ("\ufeff" + text).encode("utf-16-be"), ""),
        (lambda text: gzip.compress(text.encode()), ""),
        (lambda text: bz2.compress(text.encode()), ""),
        (lambda text: lzma.compress(text.encode()), ""),
        (lambda text: zipped(text.encode()), ""),
        (lambda text: text.replace("ward,age,stay", "WARD, Age ,#Stay_"), ""),
        (lambda text: "sep=;\n" + text.replace(",", ";"), ""),
        (lambda text: "Visits of 2024\n\n# by hand\n" + text, "2 lines above the header"),
        (lambda text: text.replace("south", "\n  \n,,,\nsouth"), "3 empty rows"),
        (lambda text: text + "Total,1378,10.75,\n", "1 total row"),
        (lambda text: text + "Total,1378,10.75,\nAverage,344.5,2.6875,\n", "2 total rows"),
        (lambda text: text + "Min,47,1,\nMax,1200,4,\n", "2 total rows"),
        (lambda text: re.sub(r"(?m)^(?!ward)\w+", r'="\g<0>"', text), ""),
        (lambda text: text + "Source: the hospital\n", "1 footnote"),
        (lambda text: text + "Source: the hospital,,,\nMay 2024,,,\n", "2 footnotes"),
        (lambda text: text + text, "1 repeated header"),
        (lambda text: text.replace("pain\n", "pain\n,years,days,\n"), "1 row of units"),
        (lambda text: text.replace("\n", ",,\n"), "2 empty columns"),
        (lambda text: text.replace("pain\n", "pain,\n"), ""),
        (lambda text: text + "Source: the hospital\n\n\n", "1 footnote"),
        # As R writes it, without a name for the column of row names
        (
            lambda text: "".join(
                f"{n}\t" * (n > 0) + r for n, r in enumerate(lines_of(text, "\t"))
            ),
            "column 1 (row numbers)",
        ),
        (
            lambda text: "".join(
                f'"{n}",' * (n > 0) + r for n, r in enumerate(lines_of(text, ","))
            ),
            "column 1 (row numbers)",
        ),
        # As PostgreSQL prints it
        (
            lambda text: (
                text.replace(",", " | ").replace("pain\n", "pain\n---+---+--+--\n") + "(4 rows)\n\n"
            ),
            "1 ruled line, 1 footnote",
        ),
    ],
)
def test_a_table_is_read_as_people_save_it(
    tmp_path: Path, change: Callable[[str], str | bytes], left_out: str
) -> None:
    # Given a table, and the same in another form
    plain = read_csv(save(tmp_path / "plain.csv", VISITS), target="pain", client="ward")
    changed = change(VISITS)
    path = save(tmp_path / "visits.csv", changed)
    # When this is read
    data = read_csv(path, target="pain", client="ward")
    # Then it has the same examples, and says what it has left out
    assert data.understood.partition("left out: ")[2] == left_out
    if left_out == "1 repeated header":
        assert data.x.tolist() == plain.x.tolist() * 2
    else:
        assert same(data, plain)


@pytest.mark.parametrize(
    ("spelled", "expected", "unit"),
    [
        (["12,5", "9,25", "30", "1.200"], [12.5, 9.25, 30, 1200], ""),
        (["12.5", "9.25", "30", "95,500"], [12.5, 9.25, 30, 95500], ""),
        (["210 EUR", "95", "1.050,50 EUR"], [210, 95, 1050.5], ", in EUR"),
        (["$5", "-$1,200.50"], [5, -1200.5], ", in $"),
        (["5 %", "12.5 %"], [5, 12.5], ", in %"),
        (["1'200.5", "1 300", "1\u202f400"], [1200.5, 1300, 1400], ""),
        (["−5", "５"], [-5, 5], ""),
        (["1,5E+03", "2"], [1500, 2], ""),
        (["true", "FALSE"], [1, 0], ""),
        (["3", "1", "9007199254740993"], [3, 1, 9007199254740993], ""),
    ],
)
def test_a_target_is_a_number_however_it_is_spelled(
    tmp_path: Path, spelled: list[str], expected: list[float], unit: str
) -> None:
    text = "\n".join(["age;price", *(f"1;{cell}" for cell in spelled)])
    data = read_csv(save(tmp_path / "prices.csv", text), target="price")
    assert data.y.tolist() == expected
    assert data.classes == ()
    assert f"{unit})" in data.understood


@pytest.mark.parametrize(
    ("spelled", "classes"),
    [
        (["no", "yes"], ("no", "yes")),
        (["F", "N"], ("F", "N")),
        (["01067", "10115"], ("01067", "10115")),
        (["2D", "3D"], ("2D", "3D")),
        (["20s", "30s"], ("20s", "30s")),
        (["+", "-"], ("+", "-")),
        (["0-17", "65+"], ("0-17", "65+")),
        (["DE", "NA"], ("DE", "NA")),
        (["None", "Severe"], ("None", "Severe")),
        (["4 stars", "5 stars"], ("4 stars", "5 stars")),
        (["F32.1", "F32.2"], ("F32.1", "F32.2")),
    ],
)
def test_a_target_of_words_or_codes_has_classes(
    tmp_path: Path, spelled: list[str], classes: tuple[str, ...]
) -> None:
    text = "\n".join(["age,kind", *(f"1,{cell}" for cell in spelled)])
    data = read_csv(save(tmp_path / "kinds.csv", text), target="kind")
    assert (data.classes, data.y.tolist()) == (classes, [0, 1])


@pytest.mark.parametrize(
    ("spelled", "says"),
    [
        (["12.5", "?", "30"], "line 3, column 'price': '?' is a missing value. Correct the cell"),
        (["0", "1", "unknown"], "line 4, column 'price': 'unknown' is a missing value"),
        (["12.5", "9.25", "1o.5"], "line 4, column 'price': '1o.5' is not a number, but 2 of 3"),
        (["1,234", "5"], "line 2, column 'price': '1,234' is 1234 with a decimal point, but 1.234"),
        ([f"{n}.5 mph" for n in range(13)], "'0.5 mph' looks like a number with extra text"),
        ([f"{n}.5 mph" for n in range(101)] * 3, "'0.5 mph' looks like a number with extra text"),
        (["300 g", *(f"{n} kg" for n in range(13))], "'300 g' has another unit than '12 kg'"),
        ([f"{n}/02/2024" for n in range(1, 14)], "line 2, column 'price': '1/02/2024' is a date"),
    ],
)
def test_a_target_that_is_not_clear_is_refused_and_an_argument_decides(
    tmp_path: Path, spelled: list[str], says: str
) -> None:
    path = save(tmp_path / "prices.csv", "\n".join(["n;price", *(f"1;{cell}" for cell in spelled)]))
    with pytest.raises(UserError, match=re.escape(says)):
        read_csv(path, target="price")
    for data in (
        read_csv(path, target="price", classes=sorted(set(spelled))),
        read_csv(path, target="price", target_kind="classes"),
    ):
        assert [data.classes[y] for y in data.y] == spelled


@pytest.mark.parametrize(
    ("spelled", "warns"),
    [
        (["0", "1", "2", "3+"], "'3+' is not a number, but 3 of 4 cells are"),
        (["250.01", "V57", "428", "E885"], "'V57' is not a number, but 2 of 4 cells are"),
        (["None", "mild", "severe"], "None in 1 row is read as a class"),
        (["-", "1+", "2+"], "- in 1 row is read as a class"),
        (["mild", "#WERT!"], "#WERT! in 1 row is read as a class"),
        (["08:00", "12:00"], "'08:00' is a date or a time"),
        (["Fri, 3 May 2024", "2-Jan"], "'Fri, 3 May 2024' is a date or a time"),
        (["500MB", "1GB"], "'500MB' has another unit than '1GB'"),
        (["1.6L", "2.0L"], "'1.6L' looks like a number with extra text"),
        (["(350)", "(1.200,50)"], "'(350)' looks like a number with extra text"),
        (["mild", "Mild"], "'Mild' and 'mild' are each read as a class"),
        (["yes", "no", "Y"], "'Y' and 'yes' are each read as a class"),
    ],
)
def test_doubtful_classes_are_read_with_a_warning_that_an_argument_ends(
    tmp_path: Path, spelled: list[str], warns: str, caplog: pytest.LogCaptureFixture
) -> None:
    path = save(tmp_path / "kinds.csv", "\n".join(["n;kind", *(f"1;{cell}" for cell in spelled)]))
    data = read_csv(path, target="kind")
    assert [data.classes[y] for y in data.y] == spelled
    assert [(record.levelname, warns in record.message) for record in caplog.records] == [
        ("WARNING", True)
    ]
    assert read_csv(path, target="kind", target_kind="classes").doubts == ()


def test_the_user_decides_what_the_decimal_mark_and_the_delimiter_are(tmp_path: Path) -> None:
    path = save(tmp_path / "a.csv", "n;price\n1;1.234\n2;5\n")
    assert read_csv(path, target="price", decimal=".").y.tolist() == [np.float32(1.234), 5]
    assert read_csv(path, target="price", decimal=",").y.tolist() == [1234, 5]
    path = save(tmp_path / "b.tsv", "a;b\n1;2\n")
    assert read_csv(path, target="b", delimiter=";").y.tolist() == [2]
    save(path, "a\tb\n1\t2\n")
    assert read_csv(path, target="b", delimiter=";").y.tolist() == [2]


@pytest.mark.parametrize(
    "names", [["007", "7", "0012", "12"], ["89490200001234567891", "89490200001234567892"], ["1.0"]]
)
def test_names_of_clients_are_text(tmp_path: Path, names: list[str]) -> None:
    text = "\n".join(["sim,calls,left", *(f"{name},1,0" for name in names)])
    data = read_csv(save(tmp_path / "cards.csv", text), target="left", client="sim")
    assert sorted(data.clients) == sorted(names)


def test_clients_whose_names_differ_in_what_is_not_seen_are_one(tmp_path: Path) -> None:
    text = "ward,calls,left\nnorth w,1,0\nnorth\u00a0w\u200b,2,1\n"
    path = save(tmp_path / "calls.csv", text)
    assert read_csv(path, target="left", client="ward").clients == ("north w",)
    save(path, text.replace("north\u00a0w", "North W"))
    data = read_csv(path, target="left", client="ward")
    assert data.clients == ("North W", "north w")
    assert "ward: 'North W' and 'north w' are each read as a client" in data.understood


def test_numbers_that_a_spreadsheet_has_shortened_are_not_names(tmp_path: Path) -> None:
    path = save(tmp_path / "cards.csv", "sim,calls,left\n8.949E+19,1,0\n8.949E+19,2,0\n")
    with pytest.raises(
        UserError, match=r"line 2, column 'sim': a program saved this long number as 8\.949E\+19"
    ):
        read_csv(path, target="left", client="sim")


@pytest.mark.parametrize(
    ("head", "numbers"),
    [
        (",age,pain", "012"),
        ("Unnamed: 0,age,pain", "520"),
        (",age,pain", "010"),
    ],
)
def test_row_numbers_are_not_learnt_from(tmp_path: Path, head: str, numbers: str) -> None:
    # Given what pandas and R write, the last of them of two joined tables
    rows = [f"{number},{age},0" for number, age in zip(numbers, (54, 61, 47), strict=True)]
    data = read_csv(save(tmp_path / "visits.csv", "\n".join([head, *rows])), target="pain")
    assert data.x.tolist() == [[54], [61], [47]]
    assert "feature age;" in data.understood
    assert "(row numbers)" in data.understood


def test_a_parquet_file_of_a_database_and_of_pandas(tmp_path: Path) -> None:
    columns = {
        "price": pa.array([Decimal("12.50"), Decimal("30.25")], pa.decimal128(10, 2)),
        "ward": pa.array(["b", "a"]).dictionary_encode(),
        "rooms": pa.array([1, 2], pa.int16()),
        "day": pa.array([datetime.date(2024, 1, 2)] * 2),
        "__index_level_0__": pa.array([5, 3]),
    }
    parquet.write_table(pa.table(columns), path := tmp_path / "prices.parquet")
    given = {"client": "ward", "features": ["rooms"]}
    data = read_parquet(path, target="price", **given)
    assert (data.y.tolist(), data.clients) == ([12.5, 30.25], ("a", "b"))
    assert data.understood.endswith("out: column __index_level_0__ (row numbers), 1 column (day)")
    assert read_parquet(path, target="day", **given).classes == ("2024-01-02",)


def test_the_index_of_a_data_frame_is_not_learnt_from(tmp_path: Path) -> None:
    table = pa.table({"age": [54, 61, 47], "pain": [0, 1, 0], "patient": [7, 9, 8]})
    pandas = {b"pandas": b'{"index_columns": ["patient"], "columns": []}'}
    parquet.write_table(table.replace_schema_metadata(pandas), path := tmp_path / "visits.parquet")
    data = read_parquet(path, target="pain")
    assert data.x.tolist() == [[54], [61], [47]]
    assert data.understood.endswith("left out: column patient (pandas' index)")
    assert read_parquet(path, target="pain", client="patient").clients == ("7", "8", "9")


def test_a_workbook_is_read_as_the_text_would_be(tmp_path: Path) -> None:
    plain = read_csv(save(tmp_path / "plain.csv", VISITS), target="pain", client="ward")
    rows = [line.split(",") for line in VISITS.splitlines()]
    numbers = [[ward, float(age), float(stay), pain] for ward, age, stay, pain in rows[1:]]
    sheet = [["Visits"], [], rows[0], *numbers[:2], [], *numbers[2:], ["Total", 1378, 10.75]]
    path = save_workbook(tmp_path / "visits.xlsx", Notes=[["by hand"]], Data=sheet)
    data = read_csv(path, target="pain", client="ward")
    assert same(data, plain)
    assert data.understood.endswith(
        "left out: sheet Notes, 1 line above the header, 1 empty row, 1 total row"
    )
    sheet[4][2] = None
    save_workbook(path, Notes=[["by hand"]], Data=sheet)
    with pytest.raises(UserError, match="sheet 'Data', row 5, column 'stay': the cell is empty"):
        read_csv(path, target="pain", client="ward")
    save_workbook(path, May=sheet, June=[rows[0], *numbers[2:]])
    with pytest.raises(UserError, match="in the sheets May, June"):
        read_csv(path, target="pain", client="ward")
    assert len(read_csv(path, target="pain", client="ward", sheet="June").y) == 2
    save_workbook(path, Old=[rows[0], *numbers[:1]], June=[rows[0], *numbers[2:]])
    data = read_csv(path, target="pain", client="ward")
    assert data.understood.endswith("left out: sheet Old (hidden)")
    assert len(data.y) == 2


def test_hidden_rows_of_a_workbook_are_said(tmp_path: Path) -> None:
    path = save_workbook(
        tmp_path / "a.xlsx", Notes=[["by hand"]], A=[["age", "pain"], [5, 1], [6, 0]]
    )
    with zipfile.ZipFile(path) as archive:
        files = {name: archive.read(name) for name in archive.namelist()}
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in files.items():
            head, row, last = content.rpartition(b"<row>")
            archive.writestr(name, head + row.replace(b">", b' hidden="1">') + last)
    data = read_csv(path, target="pain")
    assert (len(data.y), "; including 1 hidden row" in data.understood) == (2, True)


def test_numbers_of_a_workbook_say_nothing_of_how_texts_beside_them_are_spelled(
    tmp_path: Path,
) -> None:
    rows = [["age", "price"], [1, 12.5], [2, "1.234"], [3, 7]]
    path = save_workbook(tmp_path / "prices.xlsx", A=rows)
    assert "price: 1.234 is read as 1.234" in read_csv(path, target="price").understood
    assert read_csv(path, target="price", decimal=",").y.tolist() == [12.5, 1234, 7]
    rows[2][1] = "5 kg"
    save_workbook(path, A=rows)
    with pytest.raises(UserError, match="'5 kg' has a unit, but '7' has no unit"):
        read_csv(path, target="age")
    names = [["who", "age", "pain"], ["b", 1, 0], [1.5, 2, 1], [7, 3, 1]]
    save_workbook(path, A=names)
    assert read_csv(path, target="pain", client="who").clients == ("1.5", "7", "b")


def test_a_folder_of_tables_of_several_kinds(tmp_path: Path) -> None:
    save(tmp_path / "site-10.csv", "age,pain\n1,0\n")
    save_workbook(tmp_path / "site-2.xlsx", A=[["age", "pain"], [2, 1]])
    save(tmp_path / "site-3.csv.gz", gzip.compress(b"pain,age\n0,3\n"))
    save_workbook(tmp_path / "site-10.xlsx", A=[["age", "pain"], [2, 1]])
    save(tmp_path / "notes.txt", "by hand")
    plain = read_csv(tmp_path, target="pain")
    assert plain.clients == ("site-10",)
    assert plain.doubts == (
        (
            "files of another format are not read: site-2.xlsx, site-3.csv.gz. To read them, add "
            'files="*"'
        ),
    )
    data = read_csv(tmp_path, target="pain", files="*")
    assert data.clients == ("site-2", "site-3", "site-10")
    assert data.x.tolist() == [[2], [3], [1]]
    assert data.understood == (
        f"{tmp_path.name}: 3 files; 3 rows; feature age; target pain (whole numbers from 0 to 1); "
        "3 clients by file; left out: notes.txt, site-10.xlsx (site-10.csv is read instead)"
    )


def test_what_is_left_out_of_many_files_is_counted_together(tmp_path: Path) -> None:
    for number in range(1, 4):
        save(tmp_path / f"{number}.csv", "Visits\n,age,pain\n0,5,1\n" + ",,\n" * number)
    assert read_csv(tmp_path, target="pain").understood.endswith(
        "left out: 3 lines above the header, 6 empty rows, column 1 (row numbers) in 3 files"
    )


def test_notes_on_all_files_of_a_folder_are_said(tmp_path: Path) -> None:
    save(tmp_path / "a.csv", "age,stay,pain\n5,7,1\n6,999,0\n")
    save(tmp_path / "b.csv", "age,stay,pain\n-9,7,1\n7,8,0\n")
    understood = read_csv(tmp_path, target="pain").understood
    assert all(f"{cell} in 1 row is read" in understood for cell in ("stay: 999", "age: -9"))


def test_a_copy_of_a_file_is_said(tmp_path: Path) -> None:
    for name in ("visits.csv", "visits (1).csv", "others.csv"):
        save(tmp_path / name, VISITS if "visits" in name else VISITS.replace("61", "62"))
    understood = read_csv(tmp_path, target="pain", client="ward").understood
    assert understood.endswith("; visits.csv has the same rows as visits (1).csv")


def test_files_of_one_folder_have_the_same_units(tmp_path: Path) -> None:
    save(tmp_path / "a.csv", "weight,pain\n5 kg,0\n")
    save(tmp_path / "b.csv", "weight,pain\n6 kg,1\n")
    assert "feature weight in kg;" in read_csv(tmp_path, target="pain").understood
    save(tmp_path / "b.csv", "weight,pain\n6000 g,1\n")
    with pytest.raises(UserError, match=r"'weight' has the unit kg in .*a\.csv, but g in .*b\.csv"):
        read_csv(tmp_path, target="pain")


@pytest.mark.parametrize(
    ("first", "second", "says"),
    [
        ("north,1,no", "North,2,no", "ward: 'North' and 'north' are each read as a client"),
        ("north,1,no", "north,2,No", "pain: 'No' and 'no' are each read as a class"),
        ("7,1,no", "7.0,2,no", "1 client by ward"),
    ],
)
def test_spellings_are_compared_across_the_files_of_a_folder(
    tmp_path: Path, first: str, second: str, says: str
) -> None:
    save(tmp_path / "a.csv", f"ward,age,pain\n{first}\n")
    save(tmp_path / "b.csv", f"ward,age,pain\n{second}\n")
    assert says in read_csv(tmp_path, target="pain", client="ward").understood


@pytest.mark.parametrize(
    ("target", "copy", "is_said"),
    [
        (["yes", "no", "no", "yes", "no", "no"], [1, 2, 2, 1, 2, 2], True),
        ([12, 7, 30, 4, 9, 8], [12, 7, 30, 4, 9, 8], True),
        ([12, 7, 30, 4, 9, 8], [13, 8, 31, 5, 10, 9], False),
        (["yes", "no", "no", "yes", "no", "no"], [1, 2, 2, 1, 2, 1], False),
    ],
)
def test_a_feature_that_is_the_target_again_is_said(
    tmp_path: Path, target: list[Any], copy: list[int], is_said: bool
) -> None:
    rows = [
        f"{one},{n % 4},{other}" for n, (one, other) in enumerate(zip(target, copy, strict=True))
    ]
    text = "\n".join(["pain,age,pain_code", *rows])
    understood = read_csv(save(tmp_path / "visits.csv", text), target="pain").understood
    assert ("pain_code has one value for each value of pain" in understood) == is_said
    assert "age has" not in understood


def test_columns_that_are_probably_meant_otherwise_are_said(tmp_path: Path) -> None:
    rows = [f"{n},{n * n % 7},{n % 3}0/{n}5" for n in range(1, 10)]
    path = save(tmp_path / "visits.csv", "\n".join(["id,age,pressure", *rows]))
    understood = read_csv(path, target="pressure").understood
    assert "id seems to have row numbers" in understood
    assert "almost every row has its own class of pressure" in understood


@pytest.mark.parametrize(
    ("named", "says"),
    [
        ({"target": "pain", "features": ["age", "pain"]}, "together name pain twice"),
        ({"target": "pain", "features": ["age", "Age"]}, "together name age twice"),
        ({"target": "pain", "client": "part"}, "part: test and train are read as clients"),
        ({"target": "pain", "client": "day"}, "and '2024-05-01 00:00:00' are each read as a"),
    ],
)
def test_columns_that_are_named_for_what_they_are_not(
    tmp_path: Path, named: dict[str, Any], says: str
) -> None:
    text = "part,day,age,pain\ntrain,2024-05-01,5,1\ntest,2024-05-01 00:00:00,6,0\n"
    path = save(tmp_path / "visits.csv", text)
    (doubt,) = read_csv(path, **{"features": ["age"], **named}).doubts
    assert says in doubt


@pytest.mark.parametrize("encoding", ["cp1252", "cp850", "mac_roman"])
def test_a_code_page_matters_only_to_the_names_and_cells_that_are_read(
    tmp_path: Path, encoding: str
) -> None:
    text = "Übersicht\nage;Größe;ward;fee;pain\n5,5;1;Süd 1;2 £;no\n6,5;2;Süd 2;3 £;yes\n"
    path = save(tmp_path / "a.csv", text.encode(encoding))
    data = read_csv(path, target="pain", features=["age"])
    assert (data.x.tolist(), data.y.tolist()) == ([[5.5], [6.5]], [0, 1])
    for given in (
        {"client": "ward"},
        {"features": ["age", "Größe"], "client": "ward"},
        {"features": ["age"], "group": "ward"},
        {"features": ["ward"], "categories": ["ward"]},
        {"features": ["fee"]},
    ):
        with pytest.raises(UserError, match=r"is not text in UTF-8\. .* encoding="):
            read_csv(path, target="pain", **given)
        assert read_csv(path, target="pain", encoding=encoding, **given).y.tolist() == [0, 1]


def test_numbers_may_be_declared_as_classes(tmp_path: Path) -> None:
    path = save(tmp_path / "a.csv", "age,pain\n5,1.0\n6,0.0\n")
    data = read_csv(path, target="pain", classes=["0", "1"])
    assert (data.y.tolist(), data.classes) == ([1, 0], ("0", "1"))


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (b"PAR1\x15\x00\x15\xe0", "is no CSV file or workbook"),
        ("n,pain\n1,a\n".encode("utf-16-le"), "or name its encoding"),
        (b"<html><table>", "has only one column, '<html><table>'. Fluffle reads CSV files"),
        (b"\x1f\x8b\x08broken", "cannot be unpacked"),
        (b"PK\x03\x04broken", "cannot be unpacked"),
        (b"\xd0\xcf\x11\xe0broken", "cannot be read as a workbook"),
        ("n,pain\n1,für\n".encode("cp1252"), "line 2, column 'pain': 'f\ufffdr' is not text in"),
        ("n,Größe\n1,2\n".encode("mac_roman"), "is not text in UTF-8. Save the file as UTF-8"),
        (b'n,pain\n1,"a\nb"\n\n2,b,c\n', "line 5 has 3 cells, but the header has 2 columns"),
        (b"pain,height\nyes,12,5\nno,9,25\n", "line 2 has 3 cells, but the header has 2"),
        (b'n,pain\n1,"a\nb"\n\nx,b\n', "line 5, column 'n': 'x' is not a number"),
        (b",n,pian\n0,1,a\n", "has no column 'pain'. Did you mean 'pian'? Its columns: , n, pian"),
        (
            b'n,pain\n1,"a\n2,b\n3,c\n',
            "line 2: unexpected end of data. Check for a quote that is not closed",
        ),
        (
            b'n, pain\n1, "a\n2, "b"\n',
            "line 2: ',' expected after '\"'. Check for a quote that is not closed",
        ),
        (b"n pain\n1 a\n", "has only one column, 'n pain'"),
        (b"1,a\n2,b\n", "has no column 'pain'. Its columns: 1, a"),
        (b"1,2\n3,4\n", "has no header"),
        (b",,\n,,\n", "has no column 'pain'"),
    ],
)
def test_what_is_not_a_table_or_a_row_is_named(tmp_path: Path, content: bytes, says: str) -> None:
    path = save(tmp_path / "visits.csv", content)
    with pytest.raises(UserError, match=re.escape(says)) as raised:
        read_csv(path, target="pain")
    assert "\n" not in str(raised.value)


def test_numbers_are_read_in_every_spelling_that_has_one_reading() -> None:
    draw = random.Random(0)
    for _ in range(2000):
        value = round(draw.choice([-1, 1]) * 10 ** draw.uniform(-3, 9), draw.randrange(5))
        # Given a number as English and as German programs write it, with thousands or without
        english = f"{value:{draw.choice(['', ','])}}"
        german = english.translate(str.maketrans(".,", ",."))
        # Then either is the number where its marks say so, and else one of two readings
        for text, mark in ((english, "point"), (german, "comma")):
            read = cell_parsing.parse_number(text)
            assert read is not None
            assert float(getattr(read, mark)) == value
            assert read.unclear == bool(re.fullmatch(r"-?[1-9]\d{0,2}[.,]\d{3}", text))


def test_a_damaged_table_is_read_or_refused_in_one_line(tmp_path: Path) -> None:
    draw = random.Random(0)
    plain = save_workbook(tmp_path / "a.xlsx", A=[["age", "pain"], [1, 0], [2, 1]]).read_bytes()
    pieces = [b'"', b",", b";", b"\n", b"\r", b"\0", b"\xff", b"1.234", b"Total", b"#", b"sep=;\n"]
    path = tmp_path / "damaged"
    for _ in range(300):
        content = bytearray(draw.choice([VISITS.encode(), plain]))
        for _ in range(draw.randint(1, 5)):
            at = draw.randrange(len(content))
            content[at : at + draw.choice([0, 0, 1, 9])] = draw.choice(pieces)
        save(path, bytes(content))
        # When it is read, then nothing but a refusal comes out, or whole examples
        refused = ""
        try:
            data = read_csv(path, target="pain", features=["age"])
        except UserError as error:
            refused = str(error)
        assert "\n" not in refused
        assert refused or (np.isfinite(data.x).all() and len(data.x) == len(data.y))


@pytest.mark.parametrize(
    ("cells", "said"),
    [
        (["01067", "80331"], "place: 01067 is read as 1067"),
        (["1067", "80331", "16777217"], ""),
        (
            ["12.5", "-999", "0", "-999"],
            (
                "place: -999 in 2 rows is read as a number. If it means a missing value, add "
                "drop_rows_with=['-999']"
            ),
        ),
        (["12.5", "-990", "-3"], ""),
        (
            ["34", "999", "81", "999"],
            (
                "place: 999 in 2 rows is read as a number. If it means a missing value, add "
                "drop_rows_with=['999']"
            ),
        ),
        (["34", "999", "881"], ""),
    ],
)
def test_numbers_that_lose_something_are_said(tmp_path: Path, cells: list[str], said: str) -> None:
    text = "\n".join(["place,price", *(f"{cell},1.5" for cell in cells)])
    data = read_csv(save(tmp_path / "prices.csv", text), target="price")
    assert data.understood.partition("target price (a number)")[2].removeprefix("; ") == said


@pytest.mark.parametrize("name", ["{} Total", "{} Ergebnis", "Subtotal", "Total {}"])
def test_rows_that_sum_up_a_group_are_no_examples(tmp_path: Path, name: str) -> None:
    # Given a table with a sum below each ward, as spreadsheets write it
    rows = ["north,1,2", "north,3,4", "T0,4,6", "south,5,6", "T1,5,6", "Grand Total,9,12"]
    text = "\n".join(["ward,calls,left", *rows])
    for place, ward in enumerate(["north", "south"]):
        text = text.replace(f"T{place}", name.format(ward))
    data = read_csv(save(tmp_path / "calls.csv", text), target="left", client="ward")
    assert (data.clients, data.y.tolist()) == (("north", "south"), [2, 4, 6])
    assert data.understood.endswith("left out: 3 total rows")
    # But a company may be called so
    for firms in ("Shell Total Shell Total", "Shell Total Total Total"):
        rows = [f"{firm},{place},{place + 1}" for place, firm in enumerate(firms.split(), 1)]
        text = "\n".join(["firm,calls,left", *rows])
        data = read_csv(save(tmp_path / "firms.csv", text), target="left", client="firm")
        assert len(data.y) == 4


def test_a_class_or_client_that_may_be_a_missing_value_is_said(tmp_path: Path) -> None:
    text = "ward,age,pain\nnorth,5,ja\nunknown,6,nein\nnorth,7,unbekannt\n"
    data = read_csv(save(tmp_path / "visits.csv", text), target="pain", client="ward")
    assert data.classes == ("ja", "nein", "unbekannt")
    assert "pain: unbekannt in 1 row is read as a class. If it means" in data.understood
    assert "ward: unknown in 1 row is read as a client. If it means" in data.understood


def test_people_may_be_called_like_statistics(tmp_path: Path) -> None:
    text = VISITS + "Min,50,2,mild\nMax,60,3,mild\n"
    data = read_csv(save(tmp_path / "visits.csv", text), target="pain", client="ward")
    assert len(data.x) == 6


@pytest.mark.parametrize(
    "names",
    [
        ["train", "test"],
        ["visits_train", "visits-test", "notes"],
        ["a-train", "a-test", "b-train", "b-test"],
    ],
)
def test_training_and_test_files_are_not_clients(tmp_path: Path, names: list[str]) -> None:
    for name in names:
        save(tmp_path / f"{name}.csv", VISITS)
    named = {"target": "pain", "features": ["age"]}
    with pytest.raises(UserError, match=r'not clients. Read each part .* files="\*train\*"'):
        read_csv(tmp_path, **named)
    training = read_csv(tmp_path, files="*train*", **named)
    assert training.clients == tuple(name for name in names if "train" in name)
    # But a column can name the clients of all files
    together = read_csv(tmp_path, client="ward", **named)
    assert len(together.y) == 4 * len(names)
    assert "are read together. To read only one, name it in files=" in together.doubts[0]


@pytest.mark.parametrize(
    "names", [["dev", "prod", "test"], ["site1_test12", "site11_test2"], ["a1_train", "a_train1"]]
)
def test_clients_may_be_called_like_parts(tmp_path: Path, names: list[str]) -> None:
    for name in names:
        save(tmp_path / f"{name}.csv", "age,pain\n5,1\n6,0\n")
    assert read_csv(tmp_path, target="pain").clients == tuple(names)


@pytest.mark.parametrize("names", [["part-00000-5f1a", "part-00001-5f1a"], ["part.0", "part.1"]])
def test_the_pieces_of_one_table_are_not_clients(tmp_path: Path, names: list[str]) -> None:
    # Given a table that Spark or Dask has saved in pieces
    for name in names:
        save(tmp_path / f"{name}.csv", VISITS)
    save(tmp_path / "_SUCCESS", "")
    # Then it is read as one table, of which a column can name the clients
    data = read_csv(tmp_path, target="pain", features=["age"])
    assert (len(data.y), data.owners) == (8, None)
    assert read_csv(tmp_path, target="pain", client="ward").clients == ("north", "south", "süd")
    assert read_csv(tmp_path, target="pain", features=["age"], by_file=True).clients == (*names,)


def test_formulas_that_were_never_computed_are_not_zeros(tmp_path: Path) -> None:
    def with_formulas(results: tuple[int, int], settings: str) -> Path:
        rows = [["age", "months", "pain"], [5, -2, 1], [6, -3, 0]]
        path = save_workbook(tmp_path / "a.xlsx", A=rows)
        with zipfile.ZipFile(path) as archive:
            files = {name: archive.read(name).decode() for name in archive.namelist()}
        with zipfile.ZipFile(path, "w") as archive:
            for name, saved in files.items():
                text = saved.replace("</sheets>", f"</sheets>{settings}")
                for row, result in enumerate(results, 2):
                    formula = f'<c r="B{row}"><f>A{row}*12</f><v>{result}</v></c>'
                    text = text.replace(f"<c><v>-{row}</v></c>", formula)
                archive.writestr(name, text)
        return path

    # Given a workbook as XlsxWriter saves it
    to_compute = '<calcPr fullCalcOnLoad="1"/>'
    path = with_formulas((0, 0), to_compute)
    with pytest.raises(UserError, match="row 2, column 'months': the formula has no stored result"):
        read_csv(path, target="pain")
    assert read_csv(path, target="pain", features=["age"]).x.tolist() == [[5], [6]]
    # And as openpyxl saves it
    for results in (("", ""), (60, "")):
        with pytest.raises(UserError, match="formula"):
            read_csv(with_formulas(results, ""), target="pain", fill="mean")
    # But results that a program has stored count, also if they are 0
    assert read_csv(with_formulas((0, 72), to_compute), target="pain").x[:, 1].tolist() == [0, 72]
    assert read_csv(with_formulas((0, 0), ""), target="pain").x[:, 1].tolist() == [0, 0]
    # And with [dp_sgd], another patient's result decides only about a warning
    for other in (0, 72):
        with reading_context(by_patient=True):
            data = read_csv(
                with_formulas((0, other), to_compute), target="pain", features=["months"]
            )
        assert data.x[:, 0].tolist() == [0, other]
        assert ("never computed" in str(data.doubts)) == (other == 0)
