"""Splits by groups, classes, time and folds, and the validation share that follows them."""

import hashlib
import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import fluffle as fl
from fluffle.schemas.tables.task_and_partition import TaskTable
from fluffle.worker.checks.held_out import check_auc_can_decide, held_out_warnings
from fluffle.worker.data.date_parsing import as_times
from fluffle.worker.data.readings import end_run
from fluffle.worker.tasks.internals import TaskInternals
from fluffle.worker.tasks.task import examples_of, positive_of
from tests.worker.data.split_tasks import task_of


def visits(rng: np.random.Generator, count: int = 300) -> pd.DataFrame:
    patient = rng.integers(120, size=count)
    table = {"patient": patient, "who": patient, "day": rng.integers(400, size=count)}
    return pd.DataFrame(table | {"ward": patient % 3, "ill": (patient % 10 == 0).astype(int)})


def read(table: pd.DataFrame, **more: Any) -> fl.ClientData:
    return fl.read_frame(table, target="ill", features=["who", "day"], **more)


@pytest.fixture(autouse=True)
def new_script() -> None:
    end_run()


@pytest.mark.parametrize("seed", range(4))
def test_no_patient_changes_sides_when_rows_are_added_deleted_or_sorted(seed: int) -> None:
    rng = np.random.default_rng(seed)
    table = visits(rng)
    how = {"test": 0.25} if seed % 2 else {"fold": 1, "folds": 4}
    sides: dict[float, int] = {}
    for spelling in ("{}", "{:05}", "{}.0", " {}") * 2:
        table = pd.concat([table, visits(rng, 40)]).sample(frac=0.9, random_state=rng)
        saved = table.assign(patient=table.patient.map(spelling.format))
        train, test = read(saved, group="patient", client="ward").split(seed=seed, **how)
        aside = task_of(train, test)._held_out
        for side, x in enumerate([np.delete(train.x, aside, 0), train.x[aside], test.x]):
            assert {sides.setdefault(patient, side) for patient in x[:, 0]} == {side}


@pytest.mark.parametrize("dtype", [int, float, str, object])
def test_groups_that_change_in_their_array_are_split_by_their_new_names(dtype: Any) -> None:
    rows = np.arange(100, 300)
    data = fl.ClientData(rows[:, None], rows)
    held_out = {*data.split(test=0.5, groups=rows)[1].y.tolist()}
    groups = rows.astype(dtype)
    data.split(test=0.5, groups=groups)
    groups[:] = groups[::-1].copy()
    _, test = data.split(test=0.5, groups=groups)
    assert {*(399 - test.y).tolist()} == held_out


def test_the_side_of_a_name_is_the_same_in_every_release() -> None:
    names = [f"p{number}" for number in range(200)]
    _, test = fl.ClientData(np.arange(200), np.zeros(200)).split(0.25, 7, groups=names)
    assert [*test.groups] == [
        n for n in names if hashlib.sha256(f"7:{n}".encode()).digest()[0] < 64
    ]


@pytest.mark.parametrize("group", [None, "patient"])
def test_stratified_folds_hold_out_each_row_once_and_each_class_evenly(group: Any) -> None:
    table = visits(np.random.default_rng(0)).assign(day=range(300))
    data = read(table, group=group, client="ward")
    tests = [data.split(fold=k, folds=5, stratify=True, stable=not group)[1] for k in range(5)]
    assert sorted(np.concatenate([test.x[:, 1] for test in tests])) == [*range(300)]
    for label in (0, 1):
        assert np.ptp([len({*test.x[test.y == label, int(not group)]}) for test in tests]) <= 1


@pytest.mark.parametrize("form", ["%Y-%m-%d", "%d.%m.%Y %H:%M", "%Y%m%d", None])
def test_each_clients_latest_rows_are_held_out(form: str | None) -> None:
    table = visits(np.random.default_rng(0))
    dates = pd.to_datetime(table.day, unit="D", origin="2023-06-01")
    table["date"] = dates.dt.strftime(form) if form else dates
    train, test = read(table, time="date", client="ward").split(0.2)
    assert len(test.y) == pytest.approx(60, abs=3)
    for ward in range(3):
        assert train.x[train.owners == ward, 1].max() < test.x[test.owners == ward, 1].min()


@pytest.mark.parametrize(
    "clock", [" %H:%M", ":%H:%M:%S", " %I:%M %p", " %H:%M UTC", "T%H:%M+00:00"]
)
def test_dates_are_read_as_programs_write_them(clock: str) -> None:
    seconds = np.random.default_rng(0).integers(10**7, 3 * 10**7, 100) * 60
    for date in ("%Y-%m-%d", "%d.%m.%y", "%m/%d/%y", "%d/%m/%Y", "%d%b%Y", "%B %d, %Y"):
        texts = pd.to_datetime(seconds, unit="s").strftime(date + clock)
        np.testing.assert_array_equal(as_times(np.array(texts), "day"), seconds)


def test_any_text_is_a_time_or_is_refused() -> None:
    rng = np.random.default_rng(0)
    pieces = ["2024", "0001", "-", "-", ".", "/", "1", "12", "31", " ", "T", "08:00", "+", "٣", "e"]
    for _ in range(1000):
        try:
            times = as_times(np.array(["".join(rng.choice(pieces, rng.integers(8)))]), "day")
        except fl.UserError:
            continue
        assert np.isfinite(times).all()


def test_pictures_have_their_group_in_their_path(tmp_path: Path) -> None:
    for number in range(40):
        (folder := tmp_path / "ab"[number % 2]).mkdir(exist_ok=True)
        Image.new("L", (1, 1), number // 2).save(folder / f"p{number // 2}_{number}.png")
    train, test = fl.read_images(tmp_path, size=(1, 1), group=r"p(\d+)_").split(0.5)
    assert not {*train.x.flat} & {*test.x.flat}
    with pytest.raises(fl.UserError, match="finds nothing in a/"):
        fl.read_images(tmp_path, size=(1, 1), group="patient")


@pytest.mark.parametrize(
    ("how", "said"),
    [
        ({"groups": [1, 2, 3], "stratify": True}, "add stable=False"),
        ({"groups": "patient"}, "give the reader group="),
        ({"groups": [1, None, 3]}, "example 2 has no group"),
        ({"groups": [1, 1, 1]}, "on one side"),
        ({"times": ["01/02/2024"] * 3}, "which part of '01/02/2024' is the day"),
        ({"times": ["13/02/2024", "02/13/2024", "02/14/2024"]}, "unlike the others"),
        ({"times": ["12.2023", "01.2024", "02.2024"]}, "a date or a number"),
        ({"times": ["31122023", "1012024", "02012024"]}, "a date or a number"),
        ({"stratify": True}, "needs one class"),
        ({"test": None, "fold": 3, "folds": 3}, "fold= is 0 to 2"),
    ],
)
def test_a_split_that_cannot_be_made_names_the_argument(how: Any, said: str) -> None:
    with pytest.raises(fl.UserError, match=said):
        fl.ClientData(np.ones(3), np.ones(3) / 2).split(**{"test": 0.5} | how)


def test_a_rare_class_is_among_the_validation_examples_or_a_line_says_how() -> None:
    pair = np.zeros((300, 1)), (np.arange(300) < 15).astype(int)
    lacking = 0
    for seed in range(12):
        stratified = task_of(pair, pair, seed, _fluffle=TaskInternals(stratify=True))
        assert pair[1][stratified._held_out].sum() in (1, 2)
        task = task_of(pair, pair, seed)
        if not pair[1][task._held_out].any():
            lacking += 1
            assert "lack the class 1. Set task.stratify" in next(held_out_warnings(task))
            with pytest.raises(fl.UserError, match="same class"):
                check_auc_can_decide(task)
    assert lacking


@pytest.mark.parametrize(
    ("labels", "positive"), [([True, False], True), (["TRUE", "FALSE"], True), (["b", "a"], "B")]
)
def test_the_positive_class_may_be_written_as_pandas_shows_it(labels: Any, positive: Any) -> None:
    data = fl.read_frame(pd.DataFrame({"a": 1, "y": labels}), target="y")
    given = TaskTable(positive=positive).positive
    assert positive_of(task_of(data, data, _fluffle=TaskInternals(positive=given))) == data.y[0]


def test_a_description_reaches_other_processes_and_copied_arrays_get_a_warning() -> None:
    train = fl.read_frame(pd.DataFrame({"a": 1, "b": 2, "y": [*"pqr"]}), target="y")
    test = fl.read_frame(pd.DataFrame({"b": 2, "a": 1, "y": [*"qr"]}), target="y")
    x, y = examples_of(task_of(*pickle.loads(pickle.dumps((train, test.examples)))), "test")
    assert (x[0].tolist(), y.tolist()) == ([1, 2], [1, 2])
    doubt = next(held_out_warnings(task_of(*[(d.x / 2, d.y.copy()) for d in (train, test)])))
    assert "in the order b, a" in doubt
    assert "numbers its classes as q, r" in doubt


def test_other_units_codes_and_shared_patients_are_named_wherever_tables_meet() -> None:
    rng = np.random.default_rng(0)
    table = visits(rng).assign(sex=rng.choice([*"FM"], 300))
    how = {"target": "ill", "features": ["day", "sex"], "categories": ["sex"], "group": "patient"}
    assert not fl.read_frame(table, client="ward", **how).doubts
    other = table.assign(day=table.day * 24, sex=table.sex.replace("F", "W"), ward=9)
    both = fl.read_frame(pd.concat([table, other]), client="ward", **how)
    assert [one[:23] for one in both.doubts] == [
        "day differs at client 9",
        "sex differs at client 9",
    ]
    train = fl.read_frame(table, **how)
    test = fl.read_frame(other, target="ill", like=train, group="patient")
    said = " ".join(held_out_warnings(task_of(train, test)))
    assert f"shares {table.patient.nunique()} groups" in said
    assert "24 times larger" in said
