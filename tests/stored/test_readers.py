"""A run keeps the rules by which its release has read files and held out rows."""

import json
import os
import runpy
from pathlib import Path

import pytest

import fluffle as fl
from fluffle.worker.data.reading_context import reading_context
from tests.stored.checks import of_release
from tests.stored.commands import asked, versions

pytestmark = pytest.mark.usefixtures("unpacked")


@of_release("6f1d0fa")
@pytest.mark.slow
@pytest.mark.tensorflow
def test_a_run_keeps_the_order_of_classes_of_its_release() -> None:
    for last in (33, 36):  # first by the release's rule, then by the stored description
        run = fl.run("shapes.toml", out="runs/shapes", slots=1, versions=last, progress=False)
        assert run.accuracy == 1
    assert run.classes[:5] == ("0", "1", "10", "11", "2")


@of_release("6f1d0fa")
@pytest.mark.slow
@pytest.mark.tensorflow
def test_a_run_keeps_the_row_numbers_that_its_release_read() -> None:
    Path("runs/index/model.keras").unlink()
    assert fl.load("runs/index").model.input_shape == (None, 3)
    before = versions(Path("runs/index"))
    run = fl.run("keras.toml", out="runs/index", clock="virtual", versions=14, progress=False)
    assert versions(run.folder)[0] == before[0]
    assert len(versions(run.folder)) == 15
    # The simulation has trained again. Only if this processor rounds as the one of the stored run
    # did, the versions are the same, and the old run need not be kept.
    is_repeated = versions(run.folder)[: len(before)] == before
    assert [versions(old) for old in run.folder.glob("replaced-*")] == [before] * (not is_repeated)
    assert run.columns[1:] == ("age", "stay")


@of_release("701c6068")
@pytest.mark.parametrize("at_site", [True, False])
def test_only_wrong_splits_move_and_no_first_split_of_a_site(at_site: bool) -> None:
    os.chdir("splits")
    before = json.loads(Path("rows.json").read_text())
    with reading_context(at_site=at_site):
        now = runpy.run_path("twice.py")["held_out"]()
    moved = {name for name in before if now[name] != before[name]}
    assert moved == ({"second"} if at_site else {"second", "uneven"})


@of_release("701c6068")
def test_a_script_can_keep_all_its_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    os.chdir("splits")
    monkeypatch.setenv("FLUFFLE_SPLIT_RULES", "1")
    assert runpy.run_path("twice.py")["held_out"]() == json.loads(Path("rows.json").read_text())


@of_release("701c6068")
@pytest.mark.slow
def test_a_run_keeps_the_rows_with_which_it_began(tmp_path: Path) -> None:
    os.chdir("splits")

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
    for last in (2, 3):
        for folder, rows in ((Path("run"), before), (tmp_path / "new", now)):
            assert measured(folder, last) == [sum(rows["second"]), sum(rows["uneven"])]
