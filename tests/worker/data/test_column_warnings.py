"""Columns without measurements get a warning wherever they come from, and others get none."""

import ast

import numpy as np
import pandas as pd
import pytest

import fluffle as fl
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.checks.data_warnings import warn_without_model
from fluffle.worker.data.column_warnings import missing_value_codes, numbers_rows

ROWS = 300
COUNT = np.arange(ROWS)
MEASURED = {
    "weight": lambda rng: rng.normal(80, 15, ROWS).round(),
    "age": lambda rng: rng.integers(20, 80, ROWS),
    "answer": lambda rng: rng.integers(1, 3, ROWS),
    "days": lambda rng: rng.integers(1, 31, ROWS),
    "celsius": lambda rng: rng.normal(8, 9, ROWS).round(1),
    "frost": lambda rng: rng.normal(8, 4, ROWS).round(),
    "score": lambda rng: rng.integers(0, 100, ROWS),
    "visits": lambda rng: rng.geometric(0.4, ROWS) - 1,
    "income": lambda rng: np.sort(rng.lognormal(11, 1, ROWS).round()),
    "dose": lambda rng: rng.choice([0, 0, 0, 50, 75, 100], ROWS),
    "sign": lambda rng: rng.choice([-1, 1], ROWS),
    "scale": lambda rng: rng.choice([-2, -1, 1, 2], ROWS),
    "price": lambda rng: rng.choice([199, 299, 399, 999], ROWS),
    "hour": lambda _: COUNT % 100,
    "Jahr": lambda _: 1900 + COUNT % 100,
    "user_id": lambda rng: rng.integers(50, size=ROWS),
    "Unnamed: 2": lambda rng: rng.normal(82, 9, ROWS).round(),
}
CODES = [
    ("weight", [7777, 9999]),
    ("weight", [996, 997, 998, 999]),
    ("weight", [-9, -8, -7]),
    ("weight", [-999, 999]),
    ("weight", [888]),
    ("weight", [365243]),
    ("age", [-1]),
    ("age", [99]),
    ("answer", [7, 9]),
    ("days", [77, 88, 99]),
    ("celsius", [-9999, -999]),
    ("celsius", [999.9]),
    ("celsius", [-200]),
]
NUMBERED = {
    "again in each file": ("nr", 1 + COUNT % 100),
    "from 1001": ("nr", 1001 + COUNT),
    "descending": ("nr", -COUNT),
    "with gaps": ("nr", COUNT * 3 // 2),
    "shuffled": ("nr", COUNT * 7 % ROWS),
    "sparse": ("PatientID", COUNT * 7 % ROWS * 7919),
    "joined": ("id", COUNT % 50),
}


def table_with(name, column):
    rng = np.random.default_rng(0)
    return pd.DataFrame(
        {"urea": rng.normal(size=ROWS), name: column, "y": rng.integers(0, 2, ROWS)}
    )


def warnings_of(table, source, folder, said):
    """Returns the warnings for a table of three hospitals."""
    parts = {f"h{k}": table[100 * k : 100 * (k + 1)] for k in range(3)}
    if source == "script":
        pairs = {name: (part.drop(columns="y"), part.y) for name, part in parts.items()}
        task = fl.keras_task(list, pairs, pairs["h0"])(3, PartitionTable(kind="natural"), 0)
        warn_without_model(task, False, False)
        return [line for line in said if "the column" in line]
    for name, part in parts.items():
        part.to_csv(folder / f"{name}.csv", index=False)
    return [line for line in fl.read_csv(folder, target="y").doubts if " at h" not in line]


@pytest.mark.parametrize("name", MEASURED)
def test_measurements_get_no_warning(name):
    for seed in range(20):
        column = MEASURED[name](np.random.default_rng(seed)).astype("float32")
        assert missing_value_codes(column) == ([], 0)
        assert not numbers_rows(name, column, COUNT // 100)


@pytest.mark.parametrize(("name", "codes"), CODES)
def test_the_remedy_for_codes_leaves_exactly_the_measurements(name, codes):
    column = MEASURED[name](np.random.default_rng(0)).astype(float)
    column[:24] = np.resize(codes, 24)
    table = table_with(name, column)
    (warning,) = fl.read_frame(table, target="y", fill="mean").doubts
    missing = ast.literal_eval(warning.partition("missing=")[2])
    data = fl.read_frame(table, target="y", fill="mean", missing=missing)
    assert (missing, data.doubts) == ({name: codes}, ())
    assert data.x[:, 1].mean() == pytest.approx(column[24:].mean(), rel=1e-5)


@pytest.mark.parametrize("source", ["files", pytest.param("script", marks=pytest.mark.tensorflow)])
@pytest.mark.parametrize("case", [*NUMBERED, "codes", "no heading"])
def test_files_and_frames_are_judged_alike(case, source, tmp_path, said):
    weights = MEASURED["weight"](np.random.default_rng(1))
    others = {"codes": ("kg", np.where(COUNT % 50, weights, 999)), "no heading": ("", weights)}
    found = warnings_of(table_with(*(NUMBERED | others)[case]), source, tmp_path, said)
    expected = {"codes": ["999"], "no heading": []}.get(case, ["row numbers"])
    assert len(found) == len(expected)
    assert all(word in line for word, line in zip(expected, found, strict=True))
