"""Words and empty cells. The right inputs come from pandas and scikit-learn."""

import ast
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import fluffle as fl
from fluffle import UserError
from fluffle.worker.data.reading_context import reading_context
from tests.workbooks import save_workbook
from tests.worker.files.patient_table import ALL, INPUTS, by_pandas, patients

SMALL = "age,sex,ward,y\n30,f,a,0\n,m,b,1\n50,f,a,1\n70,m,,0\n"


def read(folder: Path, text: str, name: str = "t.csv", **arguments: Any) -> fl.ClientData:
    (folder / name).write_text(text, encoding="utf-8")
    return fl.read_csv(folder / name, target="y", **arguments)


def saved(form: str, frame: pd.DataFrame, folder: Path, **arguments: Any) -> fl.ClientData:
    arguments["target"] = "ill"
    if form == "frame":
        return fl.read_frame(frame, **arguments)
    if form == "frame with types":
        return fl.read_frame(frame.convert_dtypes().astype({"sex": "category"}), **arguments)
    if form == "parquet":
        frame.astype({"pain": float}).to_parquet(folder / "t.parquet")
        return fl.read_parquet(folder / "t.parquet", **arguments)
    if form == "folder":
        for name, part in frame.groupby(np.arange(len(frame)) // 20):
            part.to_csv(folder / f"{name}.csv", index=False)
        return fl.read_csv(folder, **arguments)
    if form.endswith("no header"):
        arguments["names"] = [*frame.columns]
    if form.startswith("workbook"):
        rows = frame.astype(object).where(frame.notna(), None).to_numpy().tolist()
        head = [] if "names" in arguments else [[*frame.columns]]
        return fl.read_csv(save_workbook(folder / "t.xlsx", Data=[*head, *rows]), **arguments)
    options: dict[str, Any] = {
        "German": {"sep": ";", "decimal": ",", "index": False, "encoding": "utf-16"},
        "R": {"na_rep": "NA", "quoting": 2},
        "no header": {"header": False, "index": False, "na_rep": "?"},
    }
    frame.astype({"pain": float}).to_csv(folder / "t.csv", **options[form])
    return fl.read_csv(folder / "t.csv", **arguments)


FORMS = ["frame", "frame with types", "parquet", "folder", "German", "R", "no header"]
FORMS += ["workbook", "workbook with no header"]


@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_a_table_gives_the_inputs_of_pandas(form: str, tmp_path: Path) -> None:
    frame = patients()
    data = saved(form, frame, tmp_path, **ALL)
    assert (data.columns, data.doubts) == (INPUTS, ())
    np.testing.assert_allclose(data.x, by_pandas(frame, frame), atol=1e-5)
    assert "empty cells: 12 of age" in data.understood


@pytest.mark.extras
def test_a_test_table_gets_the_inputs_of_scikit_learn() -> None:
    pytest.importorskip("sklearn")
    from sklearn import compose, impute, pipeline, preprocessing

    train, test = patients(), patients(1).replace({"pain": {10: 3}})
    numbers = pipeline.make_pipeline(preprocessing.StandardScaler(), impute.SimpleImputer())
    encoder = compose.make_column_transformer(
        (numbers, ["age"]),
        (impute.MissingIndicator(), ["age"]),
        (numbers, ["weight"]),
        (preprocessing.OneHotEncoder(handle_unknown="ignore"), ["sex", "pain"]),
    ).fit(train)
    data = fl.read_frame(test, target="ill", like=fl.read_frame(train, target="ill", **ALL))
    np.testing.assert_allclose(data.x, encoder.transform(test), atol=1e-5)


def test_split_takes_the_encoding_only_from_the_training_rows() -> None:
    frame = patients().assign(ill=np.arange(60))
    kept, aside = (part.y for part in fl.read_frame(frame, target="ill", **ALL).split(0.25))
    frame.loc[aside, "weight"] = 1e4
    frame.loc[aside[0], "sex"] = "d"
    train, test = fl.read_frame(frame, target="ill", **ALL).split(0.25)
    assert train.columns == test.columns == INPUTS
    for part, rows in ((train, kept), (test, aside)):
        np.testing.assert_allclose(part.x, by_pandas(frame.loc[rows], frame.loc[kept]), atol=2e-4)
    assert "sex: 'd' (1×) is none of the categories f, m" in test.understood
    with pytest.raises(UserError, match="Split first"):
        replace(train, x=train.x / 2).split(0.5)


def test_given_values_are_used_as_they_are(tmp_path: Path) -> None:
    data = read(
        tmp_path,
        SMALL,
        categories={"sex": ["m", "d", "f"], "ward": ["b", "a"]},
        fill={"AGE": 40, "ward": "b"},
        missing={"age": [70]},
        mark_missing=["ward"],
        standardize={"age": (50, 10)},
    )
    assert data.x.tolist() == [
        [-2, 0, 0, 1, 0, 1, 0],
        [-1, 1, 0, 0, 1, 0, 0],
        [0, 0, 0, 1, 0, 1, 0],
        [-1, 1, 0, 0, 1, 0, 1],
    ]


def test_other_spellings_and_unknown_categories_are_named_and_shift_nothing(tmp_path: Path) -> None:
    text = "sex,y\nm,0\nM,1\nm ,1\nf,0\nNA,1\n,0\n"
    data = read(tmp_path, text, categories=["sex"])
    assert data.columns == ("sex=f", "sex=m", "sex=NA")
    assert "reads 'M' as 'm'" in data.understood
    assert "categories of sex (f, m, NA)" in data.understood
    data = read(tmp_path, text, categories={"sex": ["m", "f"]})
    assert data.x.tolist() == [[1, 0], [1, 0], [1, 0], [0, 1], [0, 0], [0, 0]]
    assert "'NA' (1×) is none of the categories" in data.understood
    data = read(tmp_path, text, categories={"sex": ["m", "M", "f"]}, missing=["NA"])
    assert (data.x.sum(axis=0).tolist(), data.doubts) == ([2, 1, 1], ())


@pytest.mark.parametrize(
    ("rows", "missing"),
    [
        ("a,y 0.000,1 2.000,0 4.000,1", 0),
        ("a,y 99.90,1 2,0 4,1", 99.9),
        ("a;y 99,9;1 2,0;0 4,0;1", 99.9),
        ("a,y 0kg,1 2kg,0 4kg,1", 0),
    ],
)
def test_a_number_that_means_missing_may_have_any_spelling(
    rows: str, missing: float, tmp_path: Path
) -> None:
    (tmp_path / "t.csv").write_text("\n".join(rows.split()))
    data = fl.read_csv(tmp_path / "t.csv", target="y", missing=[missing], fill="mean")
    assert data.x.ravel().tolist() == [3, 2, 4]


def test_a_code_keeps_its_category_if_a_program_has_saved_it_again(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("ward,y\n1,0\n02,1\n-1.000,0\nicu\0\0,1\n")
    wards = {"ward": ["01", "02", "-1", "icu"]}
    data = fl.read_csv(tmp_path / "t.csv", target="y", categories=wards)
    np.testing.assert_array_equal(data.x, np.eye(4))


def test_a_client_may_lack_all_values_of_a_column(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("age,dose,y\n1,,0\n2,,1\n")
    (tmp_path / "b.csv").write_text("age,dose,y\n3,2 mg,0\n4,4 mg,1\n")
    data = fl.read_csv(tmp_path, target="y", fill="mean")
    assert (data.x[:, 1].tolist(), data.units) == ([3, 3, 2, 4], ("dose in mg",))
    with pytest.raises(UserError, match="has the unit kg, but the training data have mg"):
        fl.read_inputs(pd.DataFrame({"age": [1], "dose": ["2 kg"]}), like=data)


def test_the_arguments_in_the_refusals_can_be_pasted(tmp_path: Path) -> None:
    arguments: dict[str, Any] = {}
    for pattern in (r"add (fill='mean')\.$", r"write (categories=\['sex', 'ward'\])\.$"):
        with pytest.raises(UserError, match=pattern) as refusal:
            read(tmp_path, SMALL, **arguments)
        arguments |= eval(f"dict({re.findall(pattern, str(refusal.value))[0]})")
    assert read(tmp_path, SMALL, **arguments).x[1].tolist() == [50, 0, 1, 0, 1]


WORDS = {"categories": ["sex", "ward"]}
MANY = "id,y\n" + "".join(f"p{n},0\n" for n in range(1001))


@pytest.mark.parametrize(
    ("text", "arguments", "said"),
    [
        (SMALL, {"categories": ["sexx"]}, "names 'sexx', which is not a feature. Did you mean"),
        (SMALL, {"categories": ["y"]}, "names 'y', which is not a feature"),
        (SMALL, {"categories": True}, "must name columns"),
        (SMALL, {"categories": {"sex": "fm"}}, "must have a list of 1 to 1,000 different words"),
        (SMALL, {"categories": {"sex": {"f", "m"}}}, "has no order"),
        (SMALL, {"categories": {"sex": None}}, "has None for 'sex'"),
        (SMALL, WORDS | {"fill": "median"}, "must be 'mean' or a number for 'age'"),
        (SMALL, WORDS | {"fill": float("nan")}, "must be 'mean' or a number"),
        (SMALL, WORDS | {"fill": {"sex": "mean"}}, "so fill= must name one"),
        (SMALL, WORDS | {"mark_missing": ["age"]}, "Add fill={'age': 'mean'}"),
        (SMALL, WORDS | {"standardize": ["sex"]}, "Remove it from standardize="),
        (SMALL, WORDS | {"standardize": {"age": (1, 0)}}, "a deviation above 0"),
        (SMALL, {"like": "nowhere.json"}, "which cannot be read"),
        (SMALL, {"like": __file__}, "is not an encoding"),
        ("a,y\n1,0\n-9.0,1\n", {"missing": [-9]}, "line 3, column 'a': '-9.0' is a missing value"),
        ("a,y\n1,0\nn.d.,1\n", {"fill": 0}, "add missing=['n.d.']."),
        ("a,b,y\n1,,0\n2,,1\n", {"fill": {"b": "mean"}}, "'b' has only empty cells"),
        ("a,y\n1,0\n2,\n", {"fill": 0}, "drop_rows_with={'y': ['']}."),
        pytest.param(MANY, {"categories": ["id"]}, "more than 1,000 categories", id="many"),
        ("0.5,0.25,A\n0.1,0.75,B\n", {}, "no header, name its 3 columns in names=[…]"),
        ("x,s,e\nx,t,p\n", {}, "no header, name its 3 columns"),
        ("1,2,A\n3,4,B\n", {"names": ["a", "y"]}, "has 2 names, but the rows of"),
        ("x,2,A\n3,4,B\n", {"names": ["a", "b", "y"]}, "line 1, column 'a': 'x' is not a number"),
    ],
)
def test_a_refusal_names_its_cause(
    text: str, arguments: dict[str, Any], said: str, tmp_path: Path
) -> None:
    with pytest.raises(UserError, match=re.escape(said)):
        read(tmp_path, text, **arguments)


def test_a_test_file_that_is_encoded_by_itself_gets_a_warning(tmp_path: Path) -> None:
    train = read(tmp_path, SMALL, "train.csv", fill="mean", **WORDS)
    assert "like=train" not in train.understood
    assert "like=train" in read(tmp_path, SMALL, "test.csv", fill="mean", **WORDS).understood
    with pytest.raises(UserError, match="like= already says"):
        read(tmp_path, SMALL, like=train, fill=0)


def test_new_rows_are_encoded_by_the_file_and_each_row_stays(tmp_path: Path) -> None:
    train = fl.read_frame(patients(), target="ill", fill="mean", categories=["sex", "pain"])
    assert train.encoding is not None
    (tmp_path / "e.json").write_text(train.encoding.as_json())
    new = pd.DataFrame(
        {"note": None, "pain": [2, None], "sex": ["x", None], "weight": [70, None], "age": None}
    )
    with pytest.warns(UserWarning, match=r"sex: 'x' \(1×\) is none of the categories f, m"):
        x = fl.read_inputs(new, like=tmp_path / "e.json")
    age = patients().age.mean()
    np.testing.assert_allclose(x, [[age, 70, 0, 0, 0, 1, 0], [np.nan] * 7], rtol=1e-6)


def test_clients_that_were_read_one_by_one_must_have_one_encoding() -> None:
    first = fl.read_frame(patients(), target="ill", **ALL)
    alone = fl.read_frame(patients(1), target="ill", **ALL)
    with pytest.raises(UserError, match="b has another encoding"):
        fl.ClientData.of({"a": first.examples, "b": alone.examples})
    second = fl.read_frame(patients(1), target="ill", like=first)
    train, _ = fl.ClientData.of({"a": first.examples, "b": second.examples}).split(0.2)
    assert (train.encoding, train.columns) == (first.encoding, INPUTS)


@pytest.mark.parametrize("form", ["frame", "parquet", "folder", "German"])
@pytest.mark.parametrize("arguments", [ALL, {"features": ["weight"]}])
def test_like_keeps_the_numbers_of_classes(
    form: str, arguments: dict[str, Any], tmp_path: Path
) -> None:
    frame = patients().replace({"ill": {0: "well", 1: "sick"}})
    train = fl.read_frame(frame, target="ill", classes=["rare", "well", "sick"], **arguments)
    likes: list[Any] = [train]
    if train.encoding is not None:
        (tmp_path / "e.json").write_text(train.encoding.as_json())
        likes += [train.encoding, tmp_path / "e.json"]
    (tmp_path / "data").mkdir()
    for like in likes:
        with reading_context(among_sites=True):
            test = saved(form, frame, tmp_path / "data", like=like)
        assert (test.classes, test.y.tolist()) == (train.classes, train.y.tolist())
    with pytest.raises(UserError, match="'new', but like= has only rare, well, sick"):
        fl.read_frame(frame.assign(ill="new"), target="ill", like=train)
    assert not fl.read_frame(patients(), target="ill", like=train, target_kind="numbers").classes


@pytest.mark.parametrize("first", [(), ["-1"], {"a": -1}])
def test_a_pasted_suggestion_leaves_out_only_the_rows_that_it_is_about(
    first: Any, tmp_path: Path
) -> None:
    text = "a,ward,y\n1,n,0\n,n,1\n3,,1\n5,s,\n-1,s,0\n"
    arguments = {"client": "ward", "fill": 9, "drop_rows_with": first}
    for _ in ("y", "ward"):
        with pytest.raises(UserError) as refusal:
            read(tmp_path, text, **arguments)
        pasted = str(refusal.value).partition("drop_rows_with=")[2].rstrip(".")
        arguments["drop_rows_with"] = ast.literal_eval(pasted)
    assert read(tmp_path, text, **arguments).x.ravel().tolist() == [1, 9, *[-1] * (not first)]
    arguments["drop_rows_with"] = [""]
    assert "rows that fill= would fill" in read(tmp_path, text, **arguments).understood
    with pytest.raises(UserError, match="has no column 'wart'"):
        read(tmp_path, text, drop_rows_with={"wart": [""]})


@pytest.mark.parametrize("decimal", [",", None])
def test_a_category_with_a_decimal_comma_is_the_same_number(decimal: Any, tmp_path: Path) -> None:
    frame = pd.DataFrame({"sg": [1.02, 1.005, 1.02], "age": [1.5, 2, 3], "y": [0, 1, 0]})
    train = fl.read_frame(frame, target="y", categories=["sg"])
    text = "sg;age;y\n1,02;1,5;0\n1,005;2;1\n1,020;3;0\n"
    np.testing.assert_array_equal(read(tmp_path, text, like=train, decimal=decimal).x, train.x)


def test_a_row_of_empty_cells_keeps_its_place_but_gets_no_inputs(tmp_path: Path) -> None:
    train = read(tmp_path, "a,b,y\n1,2,0\n3,4,1\n", fill=9)
    file = tmp_path / "new.csv"
    file.write_text("a,b\n,\n# note\n1,2\n\n,\n3,\n,\n\n")
    with pytest.warns(UserWarning, match="NaN for 2 empty rows"):
        x = fl.read_inputs(file, like=train)
    np.testing.assert_array_equal(x, [[np.nan] * 2, [1, 2], [np.nan] * 2, [3, 9]])
    plain = read(tmp_path, "a,b,y\n1,2,0\n3,4,1\n")
    with pytest.raises(UserError, match="line 7, column 'b': the cell is empty"):
        fl.read_inputs(file, like=plain)
