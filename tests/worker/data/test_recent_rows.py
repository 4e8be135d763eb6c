"""``task.window`` keeps the recent rows of a split."""

import numpy as np
import pandas as pd
import pytest

import fluffle as fl
from fluffle.worker.data.readings import Readings, recorded_in

DAYS = pd.DataFrame({"n": range(100), "day": pd.date_range("2027-01-01", periods=100), "y": 0.5})
SHUFFLED = DAYS.sample(frac=1, random_state=0)


def rows_in(window, frame, times=None, **arguments):
    with recorded_in(Readings(window=window)):
        data = fl.read_frame(frame, target="y", features=["n"], **arguments)
        return sorted(np.concatenate([part.x[:, 0] for part in data.split(0.2, times=times)]))


@pytest.mark.parametrize("window", [30, "30d", "720h"])
def test_with_times_the_newest_rows_stay_in_any_order(window):
    assert rows_in(window, SHUFFLED, time="day") == [*range(70, 100)]
    assert rows_in(window, SHUFFLED, times=SHUFFLED.day.to_numpy()) == [*range(70, 100)]


def test_a_mistyped_year_does_not_empty_the_window():
    typo = pd.DataFrame({"n": [100], "day": [pd.Timestamp("2072-01-01")], "y": 0.5})
    assert rows_in("30d", pd.concat([DAYS, typo]), time="day") == [*range(70, 101)]


def test_without_times_the_last_rows_stay_and_a_duration_is_refused():
    assert rows_in(30, DAYS[::-1]) == [*range(30)]
    assert rows_in(1000, DAYS) == [*range(100)]
    with pytest.raises(fl.UserError, match="needs the time of each row"):
        rows_in("30d", DAYS)
