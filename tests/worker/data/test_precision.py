"""Long codes and times reach the task unchanged, or a warning names their column."""

import numpy as np
import pandas as pd
import pytest

import fluffle as fl
from fluffle.schemas.metadata.provenance import DataDescription
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.checks.data_warnings import warn_about_data, warn_without_model
from fluffle.worker.data.alignment import align_examples
from fluffle.worker.data.fingerprints import facts_of
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.data.stored_readings import reading_as

CODES = 61_230_000 + np.random.default_rng(0).integers(20, size=200)
TABLE = pd.DataFrame({"code": CODES, "dose": np.sin(CODES * np.arange(200)), "y": CODES % 2})


def read(table, form, folder, **arguments):
    arguments = {"target": "y"} | arguments
    if form == "frame":
        return fl.read_frame(table, **arguments)
    getattr(table, f"to_{form}")(folder / f"visits.{form}", index=False)
    return getattr(fl, f"read_{form}")(folder / f"visits.{form}", **arguments)


@pytest.mark.parametrize("form", ["csv", "parquet", "frame"])
@pytest.mark.parametrize("dtype", ["int64", "float64", "Int64"])
def test_readers_keep_long_numbers(form, dtype, tmp_path):
    table = TABLE.astype({"code": dtype})
    data = read(table, form, tmp_path, fill="mean")
    assert (data.x[:, 0].tolist(), data.doubts) == (CODES.tolist(), ())
    assert fl.read_inputs(table[:3], like=data)[:, 0].tolist() == CODES[:3].tolist()
    assert read(table, form, tmp_path, target=["code", "y"]).y[:, 0].tolist() == CODES.tolist()
    scaled = read(table, form, tmp_path, standardize=True).x
    expected = ((CODES - CODES.mean()) / CODES.std()).astype("float32")
    np.testing.assert_allclose(scaled[:, 0], expected, atol=1e-6, strict=True)
    kept = read(table, form, tmp_path, drop_rows_with=[61_230_001]).x[:, 0]
    assert kept.tolist() == CODES[CODES != 61_230_001].tolist()
    assert read(table.drop(columns="code"), form, tmp_path).x.dtype == np.float32


@pytest.mark.parametrize("form", ["csv", "parquet"])
def test_numbers_that_cannot_be_kept_get_a_warning(form, tmp_path):
    long = read(TABLE.assign(code=CODES + 10**17), form, tmp_path)
    with reading_context(by_patient=True):  # there, no patient may change the dtype
        private = read(TABLE, form, tmp_path, features=["code", "dose"])
    assert private.x.dtype == np.float32
    for data in (long, private):
        assert any(line.startswith("code: ") and "categories=" in line for line in data.doubts)


def test_a_run_that_began_with_rounded_numbers_keeps_them(tmp_path):
    TABLE.to_csv(tmp_path / "visits.csv", index=False)
    x = TABLE[["code", "dose"]].to_numpy("float32")
    stored = DataDescription(files={"visits.csv (y)": facts_of(x, CODES % 2)})
    with reading_as(stored, "task", tmp_path):
        data = fl.read_csv(tmp_path / "visits.csv", target="y")
    np.testing.assert_array_equal(data.x, x, strict=True)


@pytest.mark.parametrize("columns", [None, ("code",), ("code", "ill")])
@pytest.mark.parametrize("dtype", ["int64", "float64", "Int64", "object"])
def test_frames_keep_long_numbers(columns, dtype):
    frame = pd.DataFrame({"code": CODES, "ill": CODES % 3 == 0}).astype({"code": dtype})
    x, _ = align_examples(Examples(frame, CODES % 2), Examples(None, None), columns, None, "x")
    assert np.asarray(x)[:, 0].tolist() == CODES.tolist()


@pytest.mark.tensorflow
@pytest.mark.parametrize("taken", ["float32", "int64", None])
@pytest.mark.parametrize("are_codes", [True, False])
def test_a_model_that_gets_codes_as_float32_causes_a_warning(taken, are_codes, said):
    amounts = np.random.default_rng(0).integers(10**8, 10**9, 200)
    pair = TABLE[["code", "dose"]].assign(code=CODES if are_codes else amounts), TABLE.y
    task = fl.keras_task(list, pair, pair)(2, PartitionTable(kind="iid"), 0)
    if taken is None:
        warn_without_model(task, True, False, rounds=True)
    else:
        keras = pytest.importorskip("keras")
        model = keras.Sequential([keras.Input((2,), dtype=taken), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
        warn_about_data(task, model)
    assert any("values in column 'code'" in line for line in said) == (
        are_codes and taken != "int64"
    )
