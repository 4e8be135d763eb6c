"""A virtual run that was stopped starts over, with the updates that it has kept."""

from __future__ import annotations

import errno
import json
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import fluffle as fl
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.schemas import UserError
from fluffle.simulation.recorded import RECORDED
from tests.toy import write_toy

#: Slow clients, and lost turns; updates come from old versions, and some are too old.
DEVICES = {
    **{"dropout": 0.2, "stragglers": 0.0, "delay": "half_normal", "delay_s": 4.0},
    **{"seconds_per_example": 0.01, "latency_s": 0.2, "upload_bytes_per_s": 1000.0},
}
KEPT = {"keep_updates": True, "max_staleness": 3, "devices": DEVICES, "quorum": 2}

#: Trainings that nobody waits for when a run ends: whether they were begun is chance.
IN_FLIGHT = 6


@pytest.fixture
def toy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Its task writes down every training."""
    monkeypatch.chdir(tmp_path)
    file = write_toy(tmp_path / "mine")
    code = file.parent / "clouds.py"
    begins = "        mine = self.client_indices(client)\n"
    assert begins in code.read_text()
    noted = f"        open({str(tmp_path / 'trained.txt')!r}, 'a').write(client + chr(10))\n"
    code.write_text(code.read_text().replace(begins, noted + begins))
    return file


def run(toy: Path, out: str, **more: Any) -> fl.Run:
    given = {"versions": 30, "clock": "virtual", "progress": False, "slots": 2, **KEPT}
    return fl.run(toy, out=out, **{**given, **more})


def trained() -> int:
    """How many trainings there were since it was asked last."""
    path = Path("trained.txt")
    count = len(path.read_text().splitlines()) if path.exists() else 0
    path.unlink(missing_ok=True)
    return count


def record(folder: Path) -> list[Any]:
    """All that the ledger knows of versions and updates, and what happened when."""
    with closing(LedgerReader(folder)) as ledger:
        return [
            ledger.query("SELECT version, updates, weights_sha256, elapsed_s FROM versions"),
            ledger.query(
                "SELECT client, turn, base_version, staleness, examples, train_s, slot_s, metrics,"
                " version, bytes_up, bytes_down FROM updates ORDER BY version, position"
            ),
            ledger.query("SELECT version, metrics, elapsed_s FROM evaluations ORDER BY version"),
            (folder / "events.jsonl").read_text(),
        ]


def test_updates_that_were_kept_are_not_trained_again(toy: Path) -> None:
    # Given a run of thirty versions, and one that ended after twenty of them
    whole = run(toy, "whole")
    all_of_it = trained()
    run(toy, "part", versions=20)
    trained()
    # When that one goes on to the same end
    part = run(toy, "part")
    # Then only what it had not counted was trained
    with closing(LedgerReader(whole.folder)) as ledger:
        counted = ledger.count("updates WHERE turn > 0 AND version <= 20")
    assert counted > 30
    assert trained() == pytest.approx(all_of_it - counted, abs=IN_FLIGHT)
    # And all is as if it had never stopped
    assert record(part.folder) == record(whole.folder)
    assert part.verify(replay=True)
    # And nothing lies about any more
    assert not (part.folder / RECORDED).exists()


@pytest.mark.slow
def test_a_run_that_is_killed_again_and_again_loses_little_of_what_it_kept(toy: Path) -> None:
    # Given a run that takes a while
    code = toy.parent / "clouds.py"
    begins = "        x, y = self.parts[0].x[mine]"
    slowly = f"        import time; time.sleep(0.02)\n{begins}"
    code.write_text(code.read_text().replace(begins, slowly))
    whole = run(toy, "whole", devices={})
    all_of_it = trained()
    command = [sys.executable, "-m", "fluffle", "run", str(toy), "--clock", "virtual"]
    command += ["--out", "part", "--slots", "2", "--json"]
    for key, value in (("experiment.versions", 30), ("aggregation.quorum", 2)):
        command += ["--set", f"{key}={value}"]
    command += ["--set", "aggregation.keep_updates=true", "--set", "aggregation.max_staleness=3"]
    # When it is killed twice, the second time while it catches up or soon after
    for version in (12, 15):
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        while process.poll() is None and _latest(Path("part")) < version:
            time.sleep(0.005)
        process.kill()
        process.wait()
    before = trained()
    done = subprocess.run(command, capture_output=True, text=True)
    # Then it says what it takes from before, and ends with the same bytes
    assert done.returncode == 0, done.stderr
    assert "stored updates and repeats only the other trainings" in done.stderr
    summary = json.loads(done.stdout.splitlines()[-1])
    assert summary["weights_sha256"] == whole.summary["weights_sha256"]
    assert before > 0
    assert trained() < all_of_it - 20


def _latest(folder: Path) -> int:
    try:
        with closing(LedgerReader(folder)) as ledger:
            return ledger.latest_version()
    except fl.UserError:
        return -1


def test_what_was_kept_from_another_base_is_trained(toy: Path) -> None:
    # Given a run of which a version comes out otherwise, for its task starts from other weights
    run(toy, "part", versions=10)
    code = toy.parent / "clouds.py"
    code.write_text(code.read_text().replace("np.zeros(3, np.float32)", "np.ones(3, np.float32)"))
    part = run(toy, "part", accept_changes=True)
    # Then nothing of it is taken
    assert record(part.folder) == record(run(toy, "whole").folder)


@pytest.mark.parametrize(
    ("more", "why"),
    [
        ({"keep_updates": False}, "trains all clients again, because the run stores no updates"),
        (
            {"keep_state": True},
            "trains all clients again, because clients keep state between turns",
        ),
    ],
)
def test_it_says_why_all_of_it_is_trained_again(
    toy: Path, more: dict[str, Any], why: str, caplog: pytest.LogCaptureFixture
) -> None:
    whole = run(toy, "whole", **more)
    all_of_it = trained()
    run(toy, "part", versions=20, **more)
    trained()
    with caplog.at_level("INFO", "fluffle"):
        part = run(toy, "part", **more)
    assert why in caplog.text
    assert trained() == pytest.approx(all_of_it, abs=IN_FLIGHT)
    assert record(part.folder) == record(whole.folder)


def test_a_disk_without_room_for_what_is_set_aside_is_one_line(
    toy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a run that goes on, on a disk that is full
    run(toy, "part", versions=2)

    def full(*_: Any, **__: Any) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    # Then that is said, and the run is as it was
    with monkeypatch.context() as disk:
        disk.setattr(Path, "write_text", full)
        with pytest.raises(UserError, match="No space left"):
            run(toy, "part", versions=3)
    assert fl.load("part").summary["versions"] == 2
