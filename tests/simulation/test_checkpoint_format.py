"""The values of a checkpoint are data."""

import io
import json
from collections import Counter, deque
from contextlib import suppress
from typing import Any
from zipfile import ZipFile

import ml_dtypes
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fluffle.aggregator.ledger.update_archive import ArchiveLocation
from fluffle.simulation.checkpoint_format import NotPlain, read_value, write_value
from fluffle.simulation.checkpoint_state import RECORDS


def again(value: Any) -> Any:
    with ZipFile(io.BytesIO(), "w") as archive:
        write_value(archive, value, RECORDS)
        return read_value(archive, RECORDS)


def test_values_keep_their_types() -> None:
    numbers = [None, True, 2**70, -0.0, float("inf"), np.float32(0.1), "é\n"]
    containers = [{("a", 1): {"b"}}, Counter(a=2), deque([0.1], 3), ArchiveLocation("s", 1, 2, "h")]
    assert repr(again([numbers, containers])) == repr([numbers, containers])


def test_arrays_keep_their_order_in_memory_and_stay_shared() -> None:
    by_columns = np.arange(6.0).reshape(2, 3).T
    by_columns.flags.writeable = False
    arrays = [by_columns, np.ones(2, ml_dtypes.bfloat16), np.array(3), np.empty((0, 2), bool)]
    *found, twice = again([*arrays, by_columns])
    assert twice is found[0]
    for old, new in zip(arrays, found, strict=True):
        np.testing.assert_array_equal(old, new, strict=True)
        assert (old.flags.fnc, old.flags.writeable) == (new.flags.fnc, new.flags.writeable)


@pytest.mark.parametrize("value", [print, object(), np.array([None])])
def test_what_is_not_data_is_refused(value: Any) -> None:
    with pytest.raises(NotPlain):
        again({"state": [value]})


KINDS = "shared list tuple set dict counter deque scalar error constant array Place float32 TooOld"
LEAVES = st.none() | st.integers(-2, 2) | st.floats() | st.sampled_from(KINDS.split())
TREES = st.recursive(LEAVES, lambda inner: st.lists(inner, max_size=5) | st.just({}))


@pytest.mark.slow
@given(root=TREES, shared=st.lists(TREES, max_size=2))
@settings(max_examples=300, deadline=None)
def test_any_other_archive_gives_a_value_or_a_value_error(root: Any, shared: Any) -> None:
    with ZipFile(io.BytesIO(), "w") as archive:
        archive.writestr("values.json", json.dumps({"root": root, "shared": shared}))
        archive.writestr("arrays/0", bytes(8))
        with suppress(ValueError):
            assert not callable(read_value(archive, RECORDS))
