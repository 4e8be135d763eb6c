"""A reader's argument gives the rows that pandas gives, or a line names the argument."""

import re
import warnings
from dataclasses import replace
from itertools import combinations, product
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import fluffle as fl


def slips_of(form: str) -> set[str]:
    """Each code replaced by a similar one, and each two codes exchanged."""
    slips = {form.replace(f"%{a}", f"%{b}") for a, b in ("mM", "Mm", "HI", "IH", "dj", "Yy", "MS")}
    for one, other in combinations(re.findall(r"%(\w)", form), 2):
        slips.add(form.translate(str.maketrans(one + other, other + one)))
    return slips


@pytest.mark.parametrize(
    "form",
    ["%Y-%m-%d", "%d.%m.%Y", "%Y%m%d", "%m/%d/%Y %I:%M %p", "%Y-%m-%d %H:%M:%S", "%d-%b-%Y %H:%M"],
)
def test_a_time_format_gives_the_order_of_pandas_or_is_named(form: str) -> None:
    rng = np.random.default_rng([*form.encode()])
    data = fl.ClientData(np.arange(40), np.zeros(40))
    for seconds in (10**8, 13 * 3600, 24 * 3600) if ":" in form else (10**8, 10**7):
        times = pd.to_datetime(rng.integers(seconds, size=40), unit="s", origin="2021-11-23")
        texts = times.strftime(form)
        wanted = data.split(0.25, times=pd.to_datetime(texts, format=form))[1].x.tolist()
        for given in {form, *slips_of(form)}:
            try:
                test = data.split(0.25, times=texts, time_format=given)[1]
                said = str(test.doubts)
            except fl.UserError as error:
                said = str(error)
            assert given != form if "time_format=" in said else test.x.tolist() == wanted, given


@pytest.mark.parametrize(
    ("written", "given", "start", "said"),
    [
        ("%Y-%m-%d", "%Y-%M-%d", "2020", "Write time_format='%Y-%m-%d'"),
        ("%d/%m/%y", "%d/%m/%y", "1967", "a date in 2068"),
        ("%d/%m/%y", None, "1967", "a date in 2068"),
        ("%d/%m/%y", "%y/%m/%d", "2020", "when from 2001-01-20 to 2029-10-21"),
    ],
)
def test_a_reader_says_what_became_of_dates(
    written: str, given: Any, start: str, said: str
) -> None:
    when = pd.date_range(start, periods=60, freq="23D").strftime(written)
    table = pd.DataFrame({"when": when, "a": 1, "y": 0})
    assert said in fl.read_frame(table, target="y", time="when", time_format=given).understood


@pytest.mark.parametrize("form", ["%Y-W%W", "%G-W%V", "%U/%Y", "%G%V", "%G-W%V-%u", "%y W%W"])
def test_the_latest_weeks_are_held_out(form: str) -> None:
    when = pd.date_range("2020-05-04", periods=200, freq="7D").strftime(form)
    table = pd.DataFrame({"when": when, "a": np.arange(200) / 2, "y": 0})
    data = fl.read_frame(
        table.sample(frac=1, random_state=0), target="y", time="when", time_format=form
    )
    assert not data.doubts
    assert sorted(data.split(0.25)[1].x[:, 0]) == table.a[150:].tolist()


@pytest.mark.parametrize(("form", "said"), [("%Y-W%V", "ISO year"), ("%G-W%Q", "bad directive")])
def test_no_cell_is_blamed_for_a_wrong_format(form: str, said: str) -> None:
    with pytest.raises(fl.UserError, match=f"strptime refuses.*{said}"):
        fl.ClientData(np.ones(2), np.ones(2)).split(0.5, times=["2022-W07"] * 2, time_format=form)


def visits(seed: int) -> pd.DataFrame:
    rng = np.random.default_rng(seed)
    return pd.DataFrame(
        {
            "kg": rng.choice([-9, 0.5, 70, 90.25, np.nan], 120),
            "ward": rng.choice(["ICU", "süd", "unknown", "rare"], 120, p=[0.4, 0.3, 0.28, 0.02]),
            "left": rng.random(120) < 0.3,
            "day": pd.to_datetime(rng.integers(3, size=120), unit="D", origin="2024-01-01"),
            "who": rng.integers(60, size=120),
            "row": range(120),
        }
    )


HOW: Any = {"target": "row", "features": ["kg", "ward"], "categories": ["ward"], "fill": "mean"}


def test_rows_are_dropped_as_by_pandas_in_every_form(tmp_path: Path) -> None:
    table = visits(0)
    table.to_csv(tmp_path / "a.csv")
    table.to_csv(tmp_path / "b.csv", sep=";", decimal=",", float_format="%.2f")
    cells = [*product(["kg"], [-9, -9.0, 0.5, None, np.nan]), ("left", True), ("who", 7.0)]
    for name, cell in [*cells, ("day", "2024-01-02"), ("ward", "ICU")]:
        kept = table[name].notna() if pd.isna(cell) else table[name] != cell
        how = HOW | {"drop_rows_with": {name: [cell]}}
        for data in (
            fl.read_frame(table, **how),
            *(fl.read_csv(f, **how) for f in tmp_path.iterdir()),
        ):
            assert data.y.tolist() == table.row[kept].tolist(), (name, cell)


def test_a_decimal_comma_that_no_cell_confirms_is_named(tmp_path: Path) -> None:
    file = tmp_path / "t.csv"
    visits(0).assign(kg=3.125).to_csv(file)
    assert "3.125 is read as 3125" in fl.read_csv(file, **HOW, decimal=",").understood


def test_a_set_of_features_is_sorted(tmp_path: Path) -> None:
    file = tmp_path / "t.csv"
    visits(0).assign(kg=3).to_csv(file)
    names = {"who", "left", "kg"}
    assert fl.read_csv(file, target="row", features=names).columns == ("kg", "left", "who")


def test_new_rows_in_any_format_keep_their_numbers_or_name_the_decimal_mark(tmp_path: Path) -> None:
    file = tmp_path / "t.csv"
    formats = [*product(",;\t|", ".,")]
    for old in formats:
        pd.DataFrame({"kg": [2.5, 3.25], "y": 0}).to_csv(file, sep=old[0], decimal=old[1])
        train = fl.read_csv(file, target="y", decimal=old[1])
        for new in formats:
            pd.DataFrame({"kg": [3.125], "y": 0}).to_csv(file, sep=new[0], decimal=new[1])
            with warnings.catch_warnings(record=True, action="always") as heard:
                try:
                    x = fl.read_inputs(file, like=train).item()
                    said = str([one.message for one in heard])
                except fl.UserError as error:
                    x, said = None, str(error)
            must_be_right = new == old or (new[1] == "." and new[0] != old[0])
            assert x == 3.125 or ("decimal=" in said and not must_be_right), (old, new)


def test_groups_are_counted_and_doubted_in_any_spelling() -> None:
    table = visits(0)
    spelt = [("{}", "{:03}", "{}.0")[row % 3].format(who) for row, who in enumerate(table.who)]
    data = fl.read_frame(table.assign(who=spelt), **HOW, group="who")
    for line in (data.understood, data.split(0.3)[0].division.line):
        assert f" {table.who.nunique()} groups" in line
    for cell in ("#N/A", "#NV", "#REF!", "#I/T", "Err:502", "\\N", "unknown"):
        groups = [cell, *spelt[1:]]
        read = fl.read_frame(table.assign(who=groups), **HOW, group="who")
        for part in (read.split(0.3)[0], data.split(0.3, groups=groups)[0]):
            assert sum("is read as a group" in doubt for doubt in part.doubts) == 1


@pytest.mark.parametrize("seed", range(12))
def test_all_parts_of_any_splits_get_the_encoding_of_the_training_rows(seed: int) -> None:
    rng = np.random.default_rng(seed)
    table = visits(seed)
    how = HOW | {"standardize": True, "group": "who" if seed % 2 else None}
    parts = [fl.read_frame(table[:90], **how)]
    for _ in range(3):
        at = rng.choice([at for at, part in enumerate(parts) if len(part.y) > 25])
        parts[at : at + 1] = parts[at].split(**rng.choice([{"test": 0.4}, {"fold": 1, "folds": 3}]))
    parts.append(fl.read_frame(table[90:], **how))
    train = table.iloc[parts[0].y]
    scaled = ((table.kg - train.kg.mean()) / train.kg.std(ddof=0)).fillna(0)
    wanted = np.column_stack([scaled, pd.get_dummies(table.ward)[sorted({*train.ward})]])
    for part in parts:
        again = part.encoded_like(parts[0])
        np.testing.assert_allclose(again.x, wanted[part.y], atol=1e-5)
        assert again.encoding == parts[0].encoding
        assert again.groups is part.groups
    with pytest.raises(fl.UserError, match="x was changed"):
        replace(part, x=part.x * 2).encoded_like(parts[0])
    with pytest.raises(fl.UserError, match="different ways"):
        fl.read_frame(table, **how, missing=[-9]).encoded_like(parts[0])
