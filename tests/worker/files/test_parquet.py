"""Parquet as Spark, pandas and databases write it."""

import uuid
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from fluffle import read_parquet
from fluffle.schemas import UserError

VISITS = {"age": [61, 47, 70], "pain": [1, 0, 0]}


def save(path: Path, **columns: Any) -> Path:
    parquet.write_table(pa.table({**VISITS, **columns}), path)
    return path


def test_a_column_of_float16(tmp_path: Path) -> None:
    file = save(tmp_path / "a.parquet", age=np.array([61.5, 47, 70], np.float16))
    assert read_parquet(file, target="pain").x.tolist() == [[61.5], [47], [70]]


def test_a_folder_that_is_partitioned_by_site(tmp_path: Path) -> None:
    table = pa.table({**VISITS, "site": ["north/east", "007", "north/east"]})
    parquet.write_to_dataset(table, tmp_path, partition_cols=["site"])
    for client in ("site", None):
        data = read_parquet(tmp_path, target="pain", client=client)
        assert (data.x.tolist(), data.clients) == ([[47], [61], [70]], ("007", "north/east"))
        assert "2 clients by site" in data.understood


def test_a_folder_that_is_partitioned_twice(tmp_path: Path) -> None:
    table = pa.table({**VISITS, "year": [2023, 2024, 2024], "site": ["n", "s", None]})
    parquet.write_to_dataset(table, tmp_path, partition_cols=["year", "site"])
    with pytest.raises(UserError, match=r"partitioned by year and site\. Name .* in client="):
        read_parquet(tmp_path, target="pain")
    with pytest.raises(UserError, match="column 'site': the cell is empty"):
        read_parquet(tmp_path, target="pain", client="site")
    data = read_parquet(tmp_path, target="pain", features=["year"], drop_rows_with=[""])
    assert (data.x.tolist(), data.clients) == ([[2023], [2024]], ("n", "s"))


def test_an_empty_part_of_a_spark_folder(tmp_path: Path) -> None:
    parquet.write_table(pa.table(VISITS)[:0], tmp_path / "part-00000-5f.snappy.parquet")
    save(tmp_path / "part-00001-5f.snappy.parquet")
    data = read_parquet(tmp_path, target="pain")
    assert (data.y.tolist(), data.owners) == ([1, 0, 0], None)
    assert data.understood.endswith("left out: 1 file without rows")


@pytest.mark.parametrize(
    "column",
    [
        pa.array([1, 2, 1], pa.timestamp("ns")),
        pa.array([2**60, 2, 2**60], pa.timestamp("us")),
        pa.array([1, 2, 1], pa.timestamp("s", "Mars/Olympus")),
        pa.array([3_000_000, -800_000, 3_000_000], pa.date32()),
        pa.array([1001, 2002, 1001], pa.time64("ns")),
        pa.array([1, 2, 1], pa.duration("ns")),
        pa.array([b"\xff" * 16, b"\xfe" * 16, b"\xff" * 16], pa.binary(16)),
    ],
    ids=lambda column: str(column.type),
)
def test_a_column_of_any_type_may_be_unused_or_name_the_clients(
    tmp_path: Path, column: Any
) -> None:
    lists = pa.array([[3_000_000]] * 3, pa.list_(pa.date32()))
    path = save(tmp_path / "visits.parquet", special=column, lists=lists)
    assert read_parquet(path, target="pain", features=["age"]).x.tolist() == [[61], [47], [70]]
    owners = read_parquet(path, target="pain", features=["age"], client="special").owners
    assert owners is not None
    assert owners[0] == owners[2] != owners[1]
    with pytest.raises(UserError, match=r"row 1, column 'special': .* features=\[…\]"):
        read_parquet(path, target="pain")


@pytest.mark.skipif(not hasattr(pa, "uuid"), reason="pyarrow has the type since version 18")
def test_a_uuid_names_a_client(tmp_path: Path) -> None:
    names = [uuid.UUID(int=number) for number in (1, 2, 1)]
    path = save(tmp_path / "visits.parquet", who=pa.array([n.bytes for n in names], pa.uuid()))
    assert read_parquet(path, target="pain", client="who").clients == (*map(str, names[:2]),)


def test_rows_with_a_number_that_means_a_gap_are_left_out_on_request(tmp_path: Path) -> None:
    path = save(tmp_path / "visits.parquet", stay=[2.5, -999.0, None])
    assert read_parquet(path, target="pain", drop_rows_with=["", "-999"]).x.tolist() == [[61, 2.5]]


def test_dates_in_a_column_without_a_name_are_no_row_numbers(tmp_path: Path) -> None:
    file = save(tmp_path / "a.parquet", **{"Unnamed: 0": pa.array([1, 2, 3], pa.date32())})
    with pytest.raises(UserError, match="the column has dates"):
        read_parquet(file, target="pain")
    assert read_parquet(file, target="pain", features=["age"]).x.shape == (3, 1)
