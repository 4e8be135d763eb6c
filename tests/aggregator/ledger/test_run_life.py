"""Whether the run in a folder is alive, as every reader sees it."""

import os
import shutil
import subprocess
import sys
from contextlib import closing, suppress
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory

import fluffle as fl
from fluffle.aggregator.ledger.leader_file import LeaderFile, last_leader
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.base.command_lines import started_by
from fluffle.commands.status import folder_status
from fluffle.monitor.live.run_snapshot import RunReading
from fluffle.results.completion import completions
from fluffle.schemas import UserError
from tests.cli import says
from tests.runs import write_run

#: A leader with a forked child, which lives until its input ends.
LEADER = """
import os, pathlib, sys
from fluffle.aggregator.ledger.writer import Ledger
ledger = Ledger(pathlib.Path(sys.argv[1]))
ledger.lead()
if not os.fork():
    print(flush=True)
sys.stdin.read()
os._exit(0)
"""


def status(folder: Path) -> str:
    """What all readers say."""
    (word,) = {
        *(
            one["lapse"] or one["status"]
            for one in (fl.load(folder).summary, folder_status(folder))
        ),
        completions([folder])[folder].status,
        (RunReading(folder, "run").look() or {})["status"],
    }
    return word


def leading(folder: Path) -> Ledger:
    ledger = Ledger(folder, durable=False)
    ledger.lead()
    return ledger


def test_a_run_lives_as_long_as_its_newest_leader(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "run")
    assert status(folder) == "finished"
    replaced = leading(folder)
    assert status(folder) == "running"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", LEADER, folder], **pipes) as standby:
        standby.stdout.readline()
        replaced.close()
        assert status(folder) == "running"
        standby.kill()
        standby.wait()
        assert status(folder) == "interrupted"
        assert fl.load(folder).status == folder_status(folder)["status"] == "running"
        assert "The aggregator is gone" in says("show", folder)
    resumed = leading(folder)
    assert status(folder) == "running"
    with open_ledger(folder):  # a reader keeps the ledger from being sealed
        resumed.close()
        assert status(folder) == "stopped"


def test_the_command_continues_the_run_or_its_sweep_but_no_copy(tmp_path: Path) -> None:
    folder = tmp_path / "my sweep" / "run"
    folder.mkdir(parents=True)
    (folder.parent / "sweep.json").touch()
    for word, out in (("run", folder), ("sweep", folder.parent)):
        with started_by([word, "a.toml"], word == "sweep"), closing(LeaderFile(folder)):
            assert last_leader(folder).command.endswith(f" {word} a.toml --out '{out}'")
    assert last_leader(shutil.copytree(folder, tmp_path / "copy")).command == ""
    with closing(LeaderFile(folder)):
        assert last_leader(folder).command == ""


def read_by_stranger(folder: Path) -> str:
    """The version, or the refusal, for somebody who may not write to the folder."""
    with get_context("fork").Pool(1, _give_up_rights) as pool:
        return pool.apply(_version_in, (folder,))


def _give_up_rights() -> None:
    with suppress(PermissionError):
        os.setuid(65534)


def _version_in(folder: Path) -> str:
    try:
        with open_ledger(folder) as ledger:
            return f"{ledger.meta['status']} at {ledger.latest_version()}"
    except UserError as error:
        return str(error)


def test_a_read_only_copy_of_a_killed_run_needs_no_index_of_its_log(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "run")
    with TemporaryDirectory() as place, closing(leading(folder)):
        copy = Path(place)
        for name in ("ledger.sqlite", "ledger.sqlite-wal"):
            shutil.copyfile(folder / name, copy / name).chmod(0o444)
        copy.chmod(0o555)
        assert read_by_stranger(copy) == "running at 2"  # only the log has this status
        (copy / "ledger.sqlite").chmod(0)
        assert "check that this user may read" in read_by_stranger(copy)
