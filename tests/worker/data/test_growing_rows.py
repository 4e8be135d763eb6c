"""At a site whose files change, no row changes sides, and no reader takes half a row."""

import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import fluffle as fl
from fluffle.worker.data.growing_rows import GrowingRows, growing

#: Many rows have equal inputs, so only the target tells them apart.
X = np.random.default_rng(0).integers(20, size=(1200, 1)).astype(np.float32)
WINDOWS = st.lists(st.tuples(st.integers(0, 400), st.integers(100, 200)), min_size=2, max_size=5)


def parts_of(rows: Any, how: str) -> list[fl.ClientData]:
    data = fl.ClientData(X[rows], rows, times=rows if how == "times" else None)
    if how == "twice":
        rest, test = data.split(0.25)
        return [*rest.split(0.25), test]
    return [*(data.split(fold=1, folds=4) if how == "folds" else data.split(0.25))]


@pytest.mark.parametrize("how", ["rows", "times", "folds", "twice"])
@settings(max_examples=15, deadline=None, derandomize=True, phases=[Phase.generate])
@given(windows=WINDOWS)
def test_no_row_changes_sides(how: str, windows: list[tuple[int, int]]) -> None:
    sides: dict[str, Any] = {}
    side_of: dict[int, int] = {}
    for day, (start, count) in enumerate(windows):
        rows = np.r_[start : start + count, 600 + 100 * day : 700 + 100 * day]
        np.random.default_rng(start).shuffle(rows)
        with growing(memory := GrowingRows(dict(sides))):  # as in a new process
            parts = parts_of(rows, how)
        if not sides:
            assert [p.y.tolist() for p in parts] == [p.y.tolist() for p in parts_of(rows, how)]
        assert not (sides and memory.new_sides)
        sides |= memory.take_new_sides()
        for side, part in enumerate(parts):
            assert len(part.y) > 5
            assert {side_of.setdefault(row, side) for row in part.y.tolist()} == {side}


def test_equal_rows_go_to_both_sides() -> None:
    with growing(memory := GrowingRows()):
        fl.ClientData(X[:8], np.arange(8)).split(0.25)
        memory.take_new_sides()
        _, test = fl.ClientData(np.ones((400, 1)), np.ones(400)).split(0.25)
    assert 70 < len(test.y) < 130


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_a_table_that_is_cut_anywhere_gives_only_whole_rows(tmp_path: Path, end: str) -> None:
    head, rest = f"x,y{end}1,10.5{end}", f"2,20.25{end}3,30.75{end}"
    file = tmp_path / "rows.csv"
    for cut in range(len(rest) + 1):
        file.write_bytes((head + rest[:cut]).encode())
        with growing(GrowingRows()):
            found = fl.read_csv(file, target="y").y.tolist()
        assert found == [10.5, 20.25, 30.75][: 1 + rest[:cut].count(end[0])]


def test_an_old_table_needs_no_last_line_break_unless_it_has_changed(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("x,y\n1,10.5\n2,20.5")
    os.utime(file, (0, 0))
    with growing(GrowingRows()):
        assert len(fl.read_csv(file, target="y").y) == 2
    with growing(GrowingRows(have_changed=True)):
        assert "1 line without its line break" in fl.read_csv(file, target="y").understood


STORED_KINDS = {
    "numbers": (np.arange(24, dtype=np.float32).reshape(4, 3, 2)[:, ::2] % 12, np.arange(4) % 2),
    "words": (np.array([["a", "bc"], ["é", ""], ["a", "bc"], ["d", "e"]]), np.arange(4) % 2),
}


@pytest.mark.parametrize(
    ("kind", "stored"), [("numbers", 12815335143945166196), ("words", 2891730607064072735)]
)
def test_rows_keep_the_hashes_that_sites_have_stored(kind: str, stored: int) -> None:
    with growing(memory := GrowingRows()):
        fl.ClientData(*STORED_KINDS[kind]).split(0.25)
    assert int(np.concatenate([*memory.new_sides.values()]).sum()) == stored
