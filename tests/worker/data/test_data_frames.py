"""Wherever data frames enter, their columns are matched by name, with any types of numbers."""

import re
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from fluffle import ClientData, Examples, Task, read_csv
from fluffle.schemas import UserError
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.tasks.per_client_metrics import ByClient
from fluffle.worker.tasks.task import examples_of

NORTH = pd.DataFrame({"age": [61.0, 72.0], "pulse": [110.0, 120.0]})
SOUTH = pd.DataFrame({"pulse": [130, 140], "age": [55, 48]})
SOUTH_AS_NORTH = [[55, 130], [48, 140]]
Y = np.array([0, 1])


def task_of(training: Any, testing: Any, **members: Any) -> Task:
    methods = {"model": None, "dataset": lambda self: training, "test": lambda self: testing}
    return type("Visits", (Task,), methods | members)(2, PartitionTable(kind="natural"), 0)


def in_test(training: Any, testing: Any, **members: Any) -> Examples:
    return examples_of(task_of(training, testing, **members), "test")


@pytest.mark.parametrize(
    "south",
    [SOUTH, SOUTH.convert_dtypes(), SOUTH.rename(columns=str.title), pa.table(SOUTH)],
    ids=["plain", "nullable", "capitals", "arrow"],
)
def test_one_hospitals_pulse_is_not_read_as_age(south: Any) -> None:
    data = ClientData.of({"north": (NORTH, Y), "south": (south, Y)})
    assert data.x.tolist() == [[61, 110], [72, 120], *SOUTH_AS_NORTH]
    assert data.columns == ("age", "pulse")
    assert np.asarray(in_test((NORTH, Y), (south, Y)).x).tolist() == SOUTH_AS_NORTH


def test_test_examples_follow_the_training_examples_from_any_source(tmp_path: Path) -> None:
    NORTH.assign(y=Y).to_csv(tmp_path / "north.csv", index=False)
    south = ClientData.of({"south": (SOUTH, Y)})
    for training in (
        ClientData.of({"north": (NORTH, Y)}).split(0.5)[0],
        ClientData(NORTH, Y),
        read_csv(tmp_path / "north.csv", target="y", features=["age", "pulse"]),
    ):
        for testing in ((SOUTH, Y), south):
            assert np.asarray(in_test(training, testing).x).tolist() == SOUTH_AS_NORTH
    assert in_test(south, south, columns=("age", "pulse")).x.tolist() == SOUTH_AS_NORTH


def test_targets_and_several_inputs_are_matched_too() -> None:
    data = ClientData.of({"north": (NORTH, NORTH), "south": (SOUTH, SOUTH)})
    assert data.y[2:].tolist() == SOUTH_AS_NORTH
    x, y = in_test(({"vitals": NORTH, "n": Y}, NORTH), ({"n": Y, "vitals": SOUTH}, SOUTH))
    assert np.asarray(x["vitals"]).tolist() == np.asarray(y).tolist() == SOUTH_AS_NORTH


def test_columns_that_are_numbered_are_matched_by_their_numbers() -> None:
    numbered = pd.DataFrame([[1, 2], [3, 4]])
    assert np.asarray(in_test((numbered, Y), (numbered[[1, 0]], Y)).x).tolist() == [[1, 2], [3, 4]]


def test_any_mix_of_numbers_becomes_one_array() -> None:
    mixed = pd.DataFrame(
        {
            "smokes": [True, False],
            "visits": pd.array([3, None], "Int64"),
            "price": [Decimal("1.5"), Decimal(2)],
            "stage": pd.Categorical([1, 2]),
        }
    )
    labels = pd.Series(["mild", "severe"])
    data = ClientData.of({"north": (mixed, labels)})
    assert data.y.tolist() == ["mild", "severe"]
    declared = in_test((mixed, Y), (mixed, Y), columns=tuple(mixed.columns))
    for x in (data.x, in_test((mixed, Y), (mixed, Y)).x, declared.x):
        expected = np.array([[1, 3, 1.5, 1], [0, np.nan, 2, 2]], np.float32)
        np.testing.assert_array_equal(np.asarray(x), expected, strict=True)


@pytest.mark.parametrize(
    ("north", "south", "says"),
    [
        (NORTH, SOUTH.assign(bmi=1), "south: x has the column bmi, unlike x of north"),
        (NORTH.assign(kg=1), SOUTH.assign(lb=1), "has the column lb and lacks the column kg"),
        (NORTH.assign(ward="a"), SOUTH.assign(ward="b"), "column 'ward', whose cells are not num"),
    ],
)
def test_other_columns_are_refused_until_the_user_lists_the_right_ones(
    north: Any, south: Any, says: str
) -> None:
    clients = {"north": (north, Y), "south": (south, Y)}
    with pytest.raises(UserError, match=re.escape(says) + r".* columns=\[…\]"):
        ClientData.of(clients)
    assert ClientData.of(clients, columns=["age", "pulse"]).x[2:].tolist() == SOUTH_AS_NORTH


def test_columns_in_another_language_are_matched_by_position_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    german = NORTH.set_axis(["Alter", "Puls"], axis=1)
    data = ClientData.of({"north": (NORTH, Y), "süd": (german, Y)})
    assert data.x[2:].tolist() == NORTH.to_numpy().tolist()
    assert "süd and north have no column name in common" in caplog.text


def test_a_client_without_test_examples_does_not_get_those_of_the_next() -> None:
    training = ClientData.of({"north": (NORTH, Y), "south": (SOUTH, Y)})
    testing = ClientData.of({"north": (NORTH[:0], Y[:0]), "south": (SOUTH, Y)})
    task = task_of(
        training,
        testing,
        owners=lambda self: training.owners,
        test_owners=lambda self: testing.owners,
    )
    indices = np.arange(2, dtype=np.int32)
    assert ByClient(task, indices, only=1).groups[0].tolist() == [0, 1]
    assert ByClient(task, indices, only=0).groups == []
