"""A refusal names the file or the column that is the cause."""

import pandas as pd
import pytest

import fluffle as fl


@pytest.mark.parametrize("odd", ["b", "c"])
def test_the_file_with_other_dates_is_named(tmp_path, odd):
    days = pd.date_range("2025-06-25", periods=8)
    for name in "abc":
        times = days.strftime("%m/%d/%Y") if name == odd else days
        table = pd.DataFrame({"t": times, "x": range(8), "y": 0.5})
        table.to_csv(tmp_path / f"{name}.csv", index=False)
    with pytest.raises(fl.UserError, match=rf"{odd}\.csv, column 't'.*'2025-06-25' in a\.csv"):
        fl.read_csv(tmp_path, target="y", features=["x"], time="t")


def test_groups_that_float32_has_rounded_are_refused():
    table = pd.DataFrame({"patient": range(80_412_001, 80_412_021), "x": 1.5, "y": 0.5})
    arguments = {"target": "y", "features": ["x"], "group": "patient"}
    assert len({*fl.read_frame(table.astype("float64"), **arguments).groups}) == 20
    with pytest.raises(fl.UserError, match="float32, which has rounded this long number"):
        fl.read_frame(table.astype("float32"), **arguments)


def test_a_number_in_quotes_names_its_key():
    with pytest.raises(fl.UserError, match=r"experiment\.versions = '3': write the number without"):
        fl.run({"experiment": {"versions": "3"}})
