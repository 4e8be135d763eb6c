"""The rows that release 0.5.0 (701c6068) has held out. ``splits/rows.json`` has its results."""

from __future__ import annotations

import json
import runpy
from pathlib import Path

import pytest

import fluffle as fl
from fluffle.worker.data.reading_context import reading_context
from tests.stored.commands import asked

RELEASE = "701c6068"


@pytest.fixture(autouse=True)
def in_folder(unpacked: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(unpacked / "splits")


@pytest.mark.parametrize("at_site", [True, False])
def test_only_wrong_splits_move_and_no_first_split_of_a_site(at_site: bool) -> None:
    before = json.loads(Path("rows.json").read_text())
    with reading_context(at_site=at_site):
        now = runpy.run_path("twice.py")["held_out"]()
    moved = {name for name in before if now[name] != before[name]}
    assert moved == ({"second"} if at_site else {"second", "uneven"})


def test_a_script_can_keep_all_its_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLUFFLE_SPLIT_RULES", "1")
    assert runpy.run_path("twice.py")["held_out"]() == json.loads(Path("rows.json").read_text())


@pytest.mark.slow
def test_a_run_keeps_the_rows_with_which_it_began(tmp_path: Path) -> None:
    def measured(folder: Path, versions: int) -> list[float]:
        """The task's metrics are the sums of the numbers of its held-out rows."""
        limit = f"experiment.versions={versions}"
        how = ["--clock", "virtual", "--slots", 1, "--set", limit, "--out", folder]
        summary = asked("run", "twice.toml", *how)
        assert summary["versions"] == versions
        return [summary["metrics"][name] for name in ("second", "uneven")]

    assert fl.load("run").summary["versions"] == 1
    before = json.loads(Path("rows.json").read_text())
    now = runpy.run_path("twice.py")["held_out"]()
    for versions in (2, 3):
        for folder, rows in ((Path("run"), before), (tmp_path / "new", now)):
            assert measured(folder, versions) == [sum(rows["second"]), sum(rows["uneven"])]
