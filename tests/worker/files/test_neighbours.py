"""Under [dp_sgd] at a site, one more patient in the files changes no other patient's examples."""

import json
import os
import random
import re
import sys
import zipfile
from collections import defaultdict
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from PIL import Image
from pyarrow import parquet
from pydantic import TypeAdapter

from fluffle import StudyTable, Task, read_csv, read_hub, read_images, read_npz, read_parquet
from fluffle.schemas import UserError
from fluffle.schemas.metadata.column_mapping import TableMapping
from fluffle.schemas.tables.columns import Columns
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.data.readings import end_run
from fluffle.worker.language.text_files import rows_of
from tests.scans import AGE, IMAGE, MASK, PATIENT, save
from tests.workbooks import save_workbook

#: For a longer search.
ROUNDS = int(os.environ.get("FLUFFLE_TEST_ROUNDS", "1"))
NAMES = ["patient", "dose", "sex", "note", "ill"]
DOSE = {"name": "dose", "unit": "mg", "range": [0, 5000], "standardize": [0, 100]}
SEX = {"name": "sex", "categories": ["männlich", "f"], "may_be_empty": True}
ILL = {"name": "ill", "role": "target", "categories": ["0", "1"]}
#: Their second lines look like rows.
NOTES = ["seen\n" + mark.join(["77", "8", "f", "again"]) for mark in ",;\t"]
ODD_NAMES = ["odd"] * 8 + ["", "NA", "Total", "1.2E+17", "#7", "{x", "\0", "RDX1", '="099"', "99.0"]
ODD_CELLS = [
    *("", " ", "NA", "-", "1", "2", "0.5", "1,5", "1.5", "1,234", "1.234,5", "-9", "1e39", "nan"),
    *("5 kg", "5 mg", "50 %", "007", "0x1F", "true", "<5", "f", "F", "x", "ü", "Ω", "kg", "Mean"),
    *('"', '"x', 'x"', ' "a"', '="1"', "a\nb", "a\rb", "a,b", "a;b", "a\tb", "2024-13-01", "\0"),
    *("patient,dose,sex,ill", "9" * 500, 0.5, 1.5, 3, 10**17, True, None),
]


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    end_run()


@contextmanager
def private(**more):
    with reading_context(at_site=True, among_sites=True, by_patient=True, **more):
        yield


def examples(data):
    """Returns all that a training gets of each patient, and the patient's side of the split.

    A fraction changes the targets' dtype, which the trainers convert or warn of.
    """
    found = defaultdict(list)
    for side, part in enumerate(data.split(0.4)):
        files = [row["image"] + row["mask"] for row in part.rows] if part.files else part.groups
        for name, x, y, file in zip(part.groups, part.x, part.y, files, strict=True):
            found[name].append((side, x.dtype, x.tobytes(), y.tolist(), file))
    return found


def check_neighbours(read, add_patient, count):
    """Also checks that the site reads ordinary files as it does without [dp_sgd]."""
    ordinary = read()
    with private():
        before = read()
        assert not before.doubts
        assert len(before.y) == count
        for part in ("x", "y", "groups"):
            np.testing.assert_array_equal(getattr(before, part), getattr(ordinary, part))
        expected = examples(before)
        added = add_patient()
        after = examples(read())
    assert {name: after[name] for name in expected} == expected, added


class Study(Task):
    model = dataset = test = None


def study_table(data, columns, /, **mapping):
    task = Study(0, PartitionTable(), 0)
    task.data_dir = Path(data)
    task._fluffle.columns = TypeAdapter(Columns).validate_python(columns)
    task._fluffle.mapping = TableMapping(**mapping)
    return StudyTable(task).read()


def with_arguments(path, **more):
    read = read_parquet if "parquet" in str(path) else read_csv
    features = {"features": ["dose", "sex"], "categories": {"sex": SEX["categories"]}}
    return read(path, target="ill", group="patient", **features, **more)


READERS = {
    "columns": lambda path: study_table(path, [PATIENT, DOSE, SEX, ILL]),
    "classes": lambda path: with_arguments(path, classes=["0", "1"]),
    "numbers": lambda path: with_arguments(path, fill=0, missing=[-9]),
}


def ordinary_rows(rng):
    dose = rng.choice([lambda n: f"1.{200 + n}", lambda n: 1.25 + n, lambda n: n, "{} mg".format])
    notes = ["", "seen", 'a "b", c', "two\nlines", *NOTES]
    return [
        [n // 2 + 1, dose(n), rng.choice(SEX["categories"]), rng.choice(notes), n % 2]
        for n in range(16)
    ]


def odd_rows(rng, like):
    name = rng.choice(ODD_NAMES)
    rows = [[name, *like[1:]] for _ in range(rng.choice([1, 1, 3]))]
    for row in rows:
        for place in rng.sample(range(1, len(row)), rng.choice([1, 1, 2, 4])):
            row[place] = rng.choice(ODD_CELLS)
    return rows


def write_text(path, rows, odd, place, rng, names=NAMES):
    mark, end = rng.choice(",;\t"), rng.choice(["\n", "\r\n"])
    encoding = rng.choice(["utf-8", "utf-8-sig", "utf-16-le"])

    def line(cells, quotes=True):
        texts = ["" if cell is None else str(cell) for cell in cells]
        if quotes:
            texts = ['"' + t.replace('"', '""') + '"' if {*t} & {*'",;\n'} else t for t in texts]
        return mark.join(texts) + end

    lines = [line(row).encode(encoding.removesuffix("-sig")) for row in rows]
    for row in odd:
        text = line([*row, "", "x"][: rng.choice([5, 5, 5, 3, 6, 7])], rng.random() < 0.5)
        own = encoding if "16" in encoding else rng.choice(["utf-8", "cp1252"])
        lines.insert(place, text.encode(own, "replace"))
    head = line(names) if names else ""
    head = "\ufeff" + head if head and "16" in encoding else head
    path.write_bytes(head.encode(encoding) + b"".join(lines))


def write_workbook(path, rows, odd, place, rng):
    odd = [[cell.replace("\0", "") if type(cell) is str else cell for cell in row] for row in odd]
    odd = [row + ["x"] * rng.randrange(2) for row in odd]
    save_workbook(path, Data=[NAMES, *rows[:place], *odd, *rows[place:]])


def write_parquet(path, rows, odd, place, rng):
    """As an export does, it gives each column the type that all its cells fit."""
    as_bytes = rng.random() < 0.3
    columns = []
    for cells in zip(*rows[:place], *odd, *rows[place:], strict=True):
        if {*map(type, cells)} <= {int, float, type(None)} and 10**17 not in cells:
            columns.append(pa.array(cells))
        else:
            texts = ["" if cell is None else str(cell) for cell in cells]
            raw = [text.encode("cp1252" if text == "ü" else "utf-8") for text in texts]
            columns.append(pa.array(raw if as_bytes else texts))
    parquet.write_table(pa.table(columns, NAMES), path)


WRITERS = {"csv": write_text, "xlsx": write_workbook, "parquet": write_parquet}


def check_table(seed, path, write, read):
    rng = random.Random(seed)
    rows = ordinary_rows(rng)
    odd, place = odd_rows(rng, rows[0]), rng.choice([0, 5, len(rows)])
    write(path, rows, [], 0, random.Random(seed))

    def add_patient():
        write(path, rows, odd, place, random.Random(seed))
        return seed, odd

    check_neighbours(lambda: read(path), add_patient, len(rows))


@pytest.mark.slow
@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("ending", WRITERS)
def test_an_odd_patient_in_a_table(ending, reader):
    for seed in range((30 if ending == "csv" else 10) * ROUNDS):
        check_table(f"{reader}{seed}", Path(f"t.{ending}"), WRITERS[ending], READERS[reader])


def test_a_note_with_several_lines_is_one_cell():
    for seed in range(20 * ROUNDS):
        rng = random.Random(seed)
        notes = ["\n".join(rng.choices([*NOTES, "", '"'], k=rng.randint(1, 3))) for _ in range(6)]
        rows = [[n // 3, n, "f", note, n % 2] for n, note in enumerate(notes)]
        write_text(Path("t.csv"), rows, [], 0, rng)
        with private():
            data = READERS["classes"]("t.csv")
        assert data.groups.tolist() == [*"000111"], notes


@pytest.mark.parametrize("mark", ".,")
def test_a_gap_makes_pandas_write_fractions(mark):
    head = "patient;dose;sex;ill\n"
    rows = "".join(f"{n};{n};f;{n % 2}\n" for n in range(1, 9))
    with_gaps = re.sub(r"\d", rf"\g<0>{mark}0", rows) + ";;f;\n"
    for read in READERS.values():
        Path("t.csv").write_text(head + rows)
        check_neighbours(
            partial(read, "t.csv"), lambda: Path("t.csv").write_text(head + with_gaps), 8
        )


@pytest.mark.parametrize("ending", ["csv", "parquet"])
@pytest.mark.parametrize("first", [10**9, 10**14, 3 * 10**15])
def test_a_gap_among_long_identifiers(ending, first):
    rows = [{"patient": first + n, "dose": n, "sex": "f", "ill": n % 2} for n in range(30)]

    def write(*more):
        getattr(pd.DataFrame([*rows, *more]), f"to_{ending}")(f"t.{ending}", index=False)

    for read in READERS.values():
        write()
        check_neighbours(partial(read, f"t.{ending}"), lambda: write({"dose": 1, "ill": 0}), 30)


def test_an_odd_patient_without_a_header():
    def write(path, *rest):
        write_text(path, *rest, names=None)

    def read(path):
        encoding = "utf-16-le" if path.read_bytes().endswith(b"\n\0") else None
        return with_arguments(path, names=NAMES, encoding=encoding)

    for seed in range(20 * ROUNDS):
        check_table(seed, Path("t.csv"), write, read)


def test_an_odd_file_among_tables():
    for seed in range(8 * ROUNDS):
        rng = random.Random(seed)
        rows, folder = ordinary_rows(rng), Path(str(seed))
        folder.mkdir()
        ending, other = rng.choice([("xlsx", "csv"), ("csv", "csv"), ("csv", "xlsx")])
        for start in (0, 8):
            WRITERS[ending](folder / f"p{start}.{ending}", rows[start : start + 8], [], 0, rng)

        def add_patient(file=folder / f"odd.{other}", rng=rng, like=rows[0]):
            WRITERS[file.suffix[1:]](file, [], odd_rows(rng, like), 0, rng)
            file.write_bytes(file.read_bytes()[: rng.choice([9, None])])

        check_neighbours(lambda path=folder: with_arguments(path), add_patient, len(rows))


def test_a_row_of_totals_is_no_patient():
    rows = "".join(f"{n},{n},f,,{n % 2}\n" for n in range(1, 9))
    for last in ("Mean,4.5,f,,0.5\n", "Mean,4.5,f,,0.5\n9,9,f,,1\n"):
        Path("t.csv").write_text(f"{','.join(NAMES)}\n{rows}{last}")
        with private():
            assert "Mean" not in with_arguments("t.csv").groups


@pytest.mark.parametrize("reader", ["columns", "classes"])
def test_a_label_of_totals_beside_an_identifier_is_a_patients(reader):
    rows = "".join(f"{['Total', 'Media'][n % 2]},{n},{n},f,{n % 2}\n" for n in range(1, 9))
    for last, count in (("", 8), ("Sum,,36,f,1\n", 8), ("Max,8,8,f,1\n", 9)):
        Path("t.csv").write_text(f"surgery,patient,dose,sex,ill\n{rows}{last}")
        with private():
            data = READERS[reader]("t.csv")
        assert len(data.y) == count
        assert ("line 10 begins with a label" in data.understood) == (count == 9)
        assert last or not data.doubts


@pytest.mark.parametrize(
    ("label", "classes", "last"),
    [("total", "01", "Total,36,4"), ("minimum", "ny", "Maximum,8,"), ("average", "01", "Max,8,1")],
)
def test_a_row_with_a_class_is_a_patients_whatever_its_first_cell_says(label, classes, last):
    rows = "".join(f"{[label, 'partial'][n % 2]},{n},{classes[n % 3 % 2]}\n" for n in range(1, 9))
    Path("t.csv").write_text(f"kind,dose,ill\n{rows}{last}\n")
    with private():
        assert len(read_csv("t.csv", target="ill", features=["dose"], classes=[*classes]).y) == 8


def test_the_remedy_for_row_names_works():
    text = "patient\tdose\tsex\till\nr1\t1\t2\tf\t0\nr2\t2\t3\tf\t1\n"
    Path("t.csv").write_text(text)
    with private():
        with pytest.raises(UserError, match="name this column in the header"):
            READERS["columns"]("t.csv")
        Path("t.csv").write_text(f"row\t{text}")
        assert READERS["columns"]("t.csv").groups.tolist() == ["1", "2"]


@pytest.mark.parametrize("number", [1615800000, -1e300])
def test_a_number_that_is_too_large_for_a_duration_costs_only_its_row(number):
    rows = [[None, n, n, "f", number if n == 2 else 1, n % 2] for n in range(1, 5)]
    plain = save_workbook(Path("plain.xlsx"), Data=[[], [None, *NAMES], *rows])
    with zipfile.ZipFile(plain) as source, zipfile.ZipFile("t.xlsx", "w") as archive:
        for name in source.namelist():
            cell = f"><v>{number!r}<"
            archive.writestr(name, source.read(name).decode().replace(cell, f' s="1"{cell}'))
        formats = '<cellXfs><xf numFmtId="0"/><xf numFmtId="46"/></cellXfs>'
        archive.writestr("xl/styles.xml", f"<styleSheet>{formats}</styleSheet>")
    with private():
        data = READERS["columns"]("t.xlsx")
    assert data.groups.tolist() == ["1", "3", "4"]
    assert "row 4: a number is too large" in data.doubts[0]
    with pytest.raises(UserError, match="row 4: a number is too large"):
        READERS["columns"]("t.xlsx")


@pytest.mark.skipif(sys.platform != "linux", reason="other systems refuse such names")
def test_a_parquet_file_whose_name_is_no_utf_8():
    Path("parquet").mkdir()
    for n, name in enumerate([b"a", b"M\xfcller"]):
        write_parquet(Path("new"), [[n, 1, "f", "", 0]], [], 0, random.Random(0))
        Path("new").rename(os.fsdecode(b"parquet/" + name + b".parquet"))
    with private():
        assert len(READERS["classes"]("parquet").y) == 2


def test_a_split_by_time_blames_no_date_and_suggests_nothing_that_is_refused():
    Path("t.csv").write_text("patient,dose,sex,day,ill\n1,1,f,01/02/2021,0\n2,1,f,13/02/2021,1\n")
    with private(), pytest.raises(UserError, match=r"has no \[dp_sgd\], add stable=False"):
        with_arguments("t.csv", time="day").split(0.5)


def test_the_site_hears_what_is_left_out_or_assumed():
    Path("t.csv").write_text("patient;dose;sex;ill\n1;1.234;f;0\n2;1,5;f;1\n3;<5;f;1\n4;7000;f;0\n")
    with private():
        data = READERS["columns"]("t.csv")
    assert data.groups.tolist() == ["1", "2"]
    unreadable, assumed, share = data.doubts
    assert "1 row that cannot be read: t.csv, line 4, column 'dose': '<5' is not" in unreadable
    assert "1.234 is read as 1.234. If it means 1234" in assumed
    assert "1 values are not within 0 to 5000" in share


def test_the_range_or_the_mapping_decides_about_thousands():
    Path("t.csv").write_text("patient;dose;ill\n1;3.500;0\n2;2,750;1\n")
    weight = DOSE | {"range": [300, 6000], "standardize": [1000, 1000]}
    with private():
        assert study_table("t.csv", [PATIENT, weight, ILL]).x.tolist() == [[2.5], [1.75]]
        stated = study_table("t.csv", [PATIENT, DOSE, ILL], decimal=",")
    np.testing.assert_allclose(stated.x, [[35], [0.0275]], 1e-6)


def test_a_table_without_any_readable_row_is_refused():
    Path("t.csv").write_text("patient,dose,sex,ill\n1,2,f,yes\n2,3,f,no\n")
    with private(), pytest.raises(UserError, match="line 2, column 'ill': 'yes' is none of 0, 1"):
        READERS["columns"]("t.csv")


def test_whole_targets_stay_whole():
    Path("t.csv").write_text("patient,dose,sex,ill\n1,2,f,0\n2,3,f,1\n")
    with private():
        assert with_arguments("t.csv").y.dtype == np.int64
        assert with_arguments("t.csv", target_kind="numbers").y.dtype == np.float32


@pytest.mark.parametrize("dtype", ["uint8", "float32"])
@pytest.mark.parametrize("file", ["a.npz", "p1.npz", "z.npz"])
def test_an_odd_patient_among_arrays(file, dtype):
    def read(folder):
        with private():
            data = read_npz(folder, example=(np.zeros(2, dtype), 0))
        return data, {(x.tobytes(), y.tobytes()) for x, y in zip(data.x, data.y, strict=True)}

    for seed in range(20 * ROUNDS):
        rng, folder = random.Random(seed), Path(str(seed))
        folder.mkdir()
        rows = {f"p{n}.npz": [([n, row], row % 2) for row in range(8)] for n in range(3)}

        def save_all(rows=rows, folder=folder):
            for name, own in rows.items():
                np.savez(folder / name, x=[x for x, _ in own], y=[y for _, y in own])

        save_all()
        data, before = read(folder)
        assert not data.doubts
        np.testing.assert_array_equal(data.x, read_npz(folder).x)
        cells = [1, 0.5, -1, 300, 1e39, np.nan, "<5", "", b"1"]
        is_new = file not in rows
        odd = rng.choices(cells, k=rng.choice([2, 2, 3]) if is_new else 2)
        rows.setdefault(file, []).append((odd, rng.choice(cells)))
        save_all()
        if is_new and rng.random() < 0.2:
            (folder / file).write_bytes((folder / file).read_bytes()[:90])
        assert before <= read(folder)[1], rows[file]


def test_what_does_not_fit_the_example_is_refused_or_named():
    np.savez("t.npz", x=[1, 0.5, 2], y=["no", "no", "maybe"], site=[*"abc"])
    for example, why in [((0, ""), "input 1 does not fit"), (([0], ""), "shape"), (0, "one input")]:
        with pytest.raises(UserError, match=why):
            read_npz("t.npz", example=example)
    with private():
        data = read_npz("t.npz", client="site", example=(0, ""))
    assert (data.x.tolist(), data.y.tolist(), data.clients) == ([1, 2], ["no", "maybe"], (*"ac",))
    assert "leaves out 1 example" in data.understood


def test_the_site_hears_that_a_folder_of_arrays_needs_an_example():
    np.savez("p1.npz", x=np.eye(2), y=[0, 1])
    assert not read_npz(".").doubts
    with private():
        assert not read_npz("p1.npz").doubts
        data = read_npz(".")
    assert data.doubts
    assert "[dp_sgd] does not cover" in data.understood


@pytest.mark.extras
@pytest.mark.slow
def test_the_site_hears_that_read_hub_is_not_covered(monkeypatch, tmp_path):
    monkeypatch.setattr(pytest.importorskip("datasets").config, "HF_DATASETS_CACHE", tmp_path / "c")
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", True)
    Path("t.csv").write_text("dose,ill\n1,0\n2,1\n")
    assert not read_hub("t.csv", x="dose", y="ill").doubts
    with private():
        data = read_hub("t.csv", x="dose", y="ill")
    assert data.doubts
    assert "[dp_sgd] does not cover" in data.understood


@pytest.mark.parametrize("place", [0, 1, 3])
@pytest.mark.parametrize(
    ("file", "odd"),
    [("t.csv", odd) for odd in (b'"open,1', b"a,b,1", b"M\xfcller,1", b'"a\nb,0\nc",1,2', b"x")]
    + [("t.jsonl", odd) for odd in (b'{"text', b"null", b'{"t": "\xfc"}', b'{"t": ["\\ud83d"]}')],
)
def test_an_odd_line_among_texts(file, odd, place):
    rows = [{"text": text, "label": "0"} for text in (" ü", "two\nlines, 1", "three")]
    head, lines = [], [json.dumps(row).encode() for row in rows]
    if file == "t.csv":
        head, lines = [b"text,label"], [" ü,0".encode(), b'"two\nlines, 1",0', b"three,0"]
    Path(file).write_bytes(b"\n".join([*head, *lines[:place], odd, *lines[place:]]))
    with private():
        found = rows_of(Path(file))
    assert found.cells == rows
    assert "leaves out 1 row" in found.unreadable.warnings[0]


GREY = np.arange(16, dtype=np.uint8).reshape(4, 4)
ODD_PIXELS = [GREY, GREY[:1], GREY.astype(np.uint16), GREY * np.uint16(4000), np.dstack([GREY] * 4)]
ODD_PICTURES = [
    *("a/patient99.png", "b/patient99.tif", "a/patient99.jpg", "b/nobody.png", "b/patientNA.png"),
    *("c/patient99.png", "d/patient99.txt", "a/patient99/1.png", "patient99.png", "a/patient99"),
]


@pytest.mark.parametrize("ending", ["png", "tif"])
@pytest.mark.parametrize("odd", ODD_PICTURES)
def test_an_odd_patient_among_pictures(ending, odd):
    for seed in range(3 * ROUNDS):
        rng, top = random.Random(f"{odd}{ending}{seed}"), Path(str(seed))
        for number in range(8):
            folder = top / "ab"[number % 2]
            folder.mkdir(parents=True, exist_ok=True)
            Image.fromarray(GREY + number).save(folder / f"patient{number}.{ending}")

        def add_patient(file=top / odd, rng=rng):
            file.parent.mkdir(exist_ok=True)
            Image.fromarray(rng.choice(ODD_PIXELS)).save(file, rng.choice(["PNG", "TIFF"]))
            file.write_bytes(file.read_bytes()[: rng.choice([40, None, None])])

        def read(top=top):
            return read_images(top, size=(4, 4), classes=["a", "b"], group=r"patient(\w+)")

        check_neighbours(read, add_patient, 8)


ONES = np.ones((3, 3, 2), np.uint8)
PATHS = {
    "beside": ("{patient}.nii*", "{patient}_gt.nii*"),
    "visits": ("{patient}_{visit}/image.nii*", "{patient}_{visit}/mask.nii*"),
    "classes": ("{ill}/{patient}.nii*", "masks/of/{patient}.nii*"),
}


def add_scans(top, layout, name, ill="1", ending=".nii", voxels=(ONES, ONES)):
    files = [
        top / path.format(patient=name, visit=1, ill=ill).replace(".nii*", ending)
        for path in PATHS[layout]
    ]
    for file, own in zip(files, voxels, strict=True):
        save(file, own)
    return files


@pytest.mark.parametrize("has_table", [False, True])
@pytest.mark.parametrize("layout", PATHS)
def test_an_odd_patient_among_scans(layout, has_table, caplog):
    caplog.set_level("ERROR", "fluffle")  # xdist cannot report a log with a name that is no UTF-8
    columns = [PATIENT, IMAGE, MASK, *([AGE] if has_table else [])]
    columns += [ILL | {"role": "input"}] if layout == "classes" else []
    columns = [one | {"standardize": [50, 10]} if one is AGE else one for one in columns]
    paths = {
        name: {"path": one} for name, one in zip(("image", "mask"), PATHS[layout], strict=True)
    }
    for seed in range(8 * ROUNDS):
        rng, top = random.Random(f"{layout}{has_table}{seed}"), Path(str(seed))
        for number in range(6):
            add_scans(top, layout, number)
        table = "patient;age\n" + "".join(f"{n};{n + 1}.125\n" for n in range(6))
        (top / "ages.csv").write_text(table)

        def add_patient(top=top, rng=rng, table=table):
            name = rng.choice(["odd", "odd", "odd", "NA", "o_d", "\udce4"])
            voxels = ONES, rng.choice([ONES, ONES, ONES * 7, ONES[1:]])
            files = add_scans(top, layout, name, rng.choice("1x"), voxels=voxels)
            if rng.random() < 0.3:
                add_scans(top, layout, name, ending=".nii.gz")
            rng.choice([lambda file: file.write_text("?"), Path.unlink, str])(rng.choice(files))
            row = f"{rng.choice([name, name, ''])};{rng.choice(['50', '1,5', 'old', '', '999'])}\n"
            text = table.replace("\n", "\n" + row * rng.choice([1, 2]), 1)
            (top / "ages.csv").write_text(text, errors="surrogateescape")
            if rng.random() < 0.3:
                (top / "odd.csv").write_text("slice,dose\n1,2\n")

        check_neighbours(lambda top=top: study_table(top, columns, columns=paths), add_patient, 6)
