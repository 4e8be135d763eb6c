"""What holds for every split of generated tables. pandas computes what is expected."""

from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import fluffle as fl
from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable
from tests.worker.data.split_tasks import task_of

#: The number of clients, of each one's patients (at least and at most), and of classes.
SHAPES = [(1, 900, 900, 2), (3, 150, 700, 3), (20, 20, 20, 20), (12, 16, 40, 7)]


def visits(rng: np.random.Generator, shape: tuple[int, ...], from_one: bool) -> pd.DataFrame:
    clients, least, most, classes = shape
    sizes = rng.integers(least, most + 1, clients)
    table = pd.DataFrame({"site": np.repeat(range(clients), sizes), "who": range(sizes.sum())})
    number = table.groupby("site").cumcount() + 1
    table["patient"] = number if from_one else table.who
    table["ill"] = number % classes if least == most else rng.integers(classes, size=len(table))
    table = table.loc[table.index.repeat(rng.integers(1, 4, len(table)))]
    table = table.sample(frac=1, random_state=rng, ignore_index=True)
    return table.assign(row=table.index, day=rng.permutation(len(table)) + 900 * table.site)


def read(table: pd.DataFrame, **more: Any) -> fl.ClientData:
    return fl.read_frame(table, target="ill", features=["row"], **more)


def rows_of(data: fl.ClientData) -> list[int]:
    return data.x[:, 0].astype(int).tolist()


def check_parts(rows: pd.DataFrame, unit: str, how: dict[str, Any], test: fl.ClientData) -> None:
    rows = rows.assign(held=rows.row.isin(rows_of(test)))
    assert rows.groupby(unit).held.nunique().max() == 1
    units = rows.groupby(unit).min()
    share = how.get("test") or 1 / how["folds"]
    due = units.groupby("site").size() * share
    miss = (units.groupby("site").held.sum() - due).abs()
    if unit == "who" and how["stable"]:
        assert (miss <= 4 * due**0.5).all()
        assert ((miss >= 2) & (miss > due / 2)).any() == ("stable=False" in str(test.doubts))
    else:
        assert (miss <= (np.maximum(1.5, due / 5) if how["stratify"] else 1)).all()
    if how["stratify"]:
        for cells in (units.groupby("ill"), units.groupby(["site", "ill"])):
            assert (cells.held.sum() - cells.size() * share).abs().max() <= 1
    if test.times is not None:
        first_held = units[units.held].groupby("site").day.min()
        assert (units[~units.held].groupby("site").day.max() < first_held).all()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(SHAPES)))
@pytest.mark.parametrize("time", [None, "day"])
@pytest.mark.parametrize("group", [None, "own names", "each counts from 1"])
def test_each_client_holds_out_its_share_of_whole_patients(
    group: Any, time: Any, seed: int
) -> None:
    rng = np.random.default_rng(seed)
    table = visits(rng, SHAPES[seed % len(SHAPES)], group == "each counts from 1")
    more = {"shared_groups": False} if group == "each counts from 1" else {}
    client = "site" if table.site.any() else None
    whole = read(table, client=client, group=group and "patient", time=time, **more)
    for stratify, folds, stable in product((False, True), (None, 4), (True, False)):
        how: dict[str, Any] = {"stratify": stratify, "stable": stable, "seed": seed}
        how |= (
            {"fold": (seed + seed // 4) % 4, "folds": 4}
            if folds
            else {"test": rng.choice([0.2, 0.25])}
        )
        is_refused = (stable and (time or stratify)) if group else not stable
        if is_refused or (time and (stratify or folds)):
            with pytest.raises(fl.UserError, match=r"stable=False|Omit stratify="):
                whole.split(**how)
            continue
        if group and stable and table.patient.nunique() < 100:
            continue  # by chance, a fold of so few names can be empty, which is refused
        data = whole
        for _ in range(3):
            train, test = data.split(**how)
            assert sorted(rows_of(train) + rows_of(test)) == rows_of(data)
            check_parts(table.loc[rows_of(data)], "who" if group else "row", how, test)
            if folds:
                tests = [data.split(**how | {"fold": fold})[1] for fold in range(folds)]
                assert sorted(np.concatenate([*map(rows_of, tests)])) == rows_of(data)
            data = train


@pytest.fixture
def table() -> pd.DataFrame:
    return visits(np.random.default_rng(0), SHAPES[1], from_one=True)


def test_a_second_split_has_its_share_or_a_warning_however_the_part_was_passed(table: Any) -> None:
    rest, test = read(table, group="who").split(0.2)
    for part in (test, replace(rest, x=rest.x / 2), fl.ClientData.of({"a": rest.examples})):
        for groups in (None, part.groups.astype(int)):
            share = len(part.split(0.25, groups=groups)[1].y) / len(part.y)
            assert share == pytest.approx(0.25, abs=0.07)
    read_again = read(table.loc[rows_of(rest)], group="who")
    assert "another seed=" in read_again.split(0.25)[1].doubts[0]


@pytest.mark.parametrize("time", [None, "day"])
@pytest.mark.parametrize("shared", [None, True])
def test_equal_names_are_one_patient_and_a_line_asks(table: Any, time: Any, shared: Any) -> None:
    data = read(table, client="site", group="patient", time=time, shared_groups=shared)
    train, test = data.split(0.25, stable=False)
    assert not {*train.groups} & {*test.groups}
    assert str(test.doubts).count("shared_groups=False") == (shared is None)


def test_a_simulated_hospital_sets_aside_the_patients_that_its_site_would(table: Any) -> None:
    def sides(rows: pd.DataFrame, **more: Any) -> pd.Series:
        train, test = read(rows, group="patient", **more).split(0.25)
        aside = train.x[task_of(train, test)._held_out, 0]
        return rows.row.isin(aside) + 2 * rows.row.isin(rows_of(test))

    alone = pd.concat(sides(rows) for _, rows in table.groupby("site"))
    assert sides(table, client="site", shared_groups=False).equals(alone.sort_index())


@pytest.mark.parametrize("feature", [{"range": [0, 99]}, {"file": "picture"}])
def test_the_hospitals_of_a_study_share_no_patient(feature: Any, tmp_path: Path) -> None:
    for name, count in (("east", 40), ("north", 8), ("west", 16)):
        rows = pd.DataFrame({"patient": range(count), "x": 1, "ill": 0})
        folder = tmp_path
        if "file" in feature:
            (folder := tmp_path / name).mkdir()
            rows["x"] = rows.patient.map("{}.png".format)
            for file in rows.x:
                Image.linear_gradient("L").resize((4, 4)).save(folder / file)
        rows.to_csv(folder / f"{name}.csv", index=False)
    target = {"name": "ill", "role": "target", "range": [0, 1]}
    columns = [{"name": "patient", "role": "group"}, {"name": "x", **feature}, target]
    study = type("Study", (fl.Task,), dict.fromkeys(("model", "dataset", "test")))
    task = study.of(TaskTable(clients=3, columns=columns), PartitionTable(), 0)
    task.data_dir = tmp_path
    _, test = fl.StudyTable(task).read().split(0.25, stable=False)
    assert np.bincount(test.owners).tolist() == [10, 2, 4]
    assert "divided by 64 groups" in test.division.line


@pytest.mark.parametrize("cell", [None, " ", "NULL", "#N/A", "\\N", "unknown", "--", "0", "-99"])
def test_what_is_no_identifier_is_named(table: Any, cell: Any) -> None:
    table["who"] = table.who.astype(str).mask(table.row % 20 == 0, cell)
    for make in (
        lambda: read(table, group="who"),
        lambda: read(table).split(0.25, groups=table.who)[1],
    ):
        try:
            said = str(make().doubts)
        except fl.UserError as error:
            said = str(error)
        assert "drop_rows_with=" in said


DATES = [
    mark.join(fields).replace("y", year)
    for fields in (["%d", "%m", "%y"], ["%m", "%d", "%y"], ["%y", "%m", "%d"], ["%d", "%b", "%y"],
                   ["%m", "%y"])
    for mark in ("", ".", "/", "-")
    for year in "yY"
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("form", [*DATES, "%Y%m", "%d%m%Y%H%M", "%d.%m.%y %H:%M"])
def test_dates_have_their_order_or_a_line_names_the_argument(form: str, tmp_path: Path) -> None:
    rng = np.random.default_rng([*form.encode()])
    for start in ("1998-06-01", "2010-03-01", "2022-11-14"):
        texts = pd.to_datetime(rng.integers(900, size=60), unit="D", origin=start).strftime(form)
        expected = pd.Series(pd.to_datetime(texts, format=form)).rank()
        table = pd.DataFrame({"seen": texts, "row": range(60), "ill": 0})
        table.to_csv(tmp_path / "t.csv", index=False)
        # pandas reads some dates as numbers, and so removes zeros.
        for rows, given in product((table, pd.read_csv(tmp_path / "t.csv")), (None, form)):
            may_ask = given is None or rows.seen.dtype.kind == "f"
            try:
                data = read(rows, time="seen", **({"time_format": given} if given else {}))
                said = str(data.doubts)
            except fl.UserError as error:
                said = str(error)
            assert (
                may_ask if "time_format=" in said else expected.equals(pd.Series(data.times).rank())
            )


def test_numbers_are_times_without_a_warning_unless_all_look_like_dates() -> None:
    data = fl.ClientData(np.arange(300), np.zeros(300))
    for times in (data.x, data.x / 4, data.x + 1800, data.x + 44_900, data.x * 9e4 + 1.7e9):
        assert not data.split(0.2, times=times)[1].doubts
    assert "time_format=" in data.split(0.2, times=data.x + 900)[1].doubts[0]
    assert not data.split(0.2, times=data.x + 900, time_format="number")[1].doubts
