"""A sweep gives the same runs in this process, in other processes and on a cluster."""

import errno
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import fluffle as fl
from fluffle.aggregator.ledger.disk import write_error
from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.base.toml_text import to_toml
from fluffle.simulation.checkpoint_schedule import EVERY
from fluffle.sweeps import archives
from fluffle.sweeps.run_copies import temporary_folder, text_for_sweep
from tests import toy
from tests.simulation.stopping import TABLES, TASK, record, trained

pytestmark = pytest.mark.slow


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "walk.py").write_text(TASK)
    (tmp_path / "signals").mkdir()
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture(scope="module")
def client() -> Iterator[Any]:
    from distributed import Client, LocalCluster

    with (
        LocalCluster(
            n_workers=2,
            threads_per_worker=1,
            host="127.0.0.1",
            dashboard_address=None,
            scheduler_kwargs={"dashboard": False, "dashboard_address": "127.0.0.1:0"},
        ) as cluster,
        Client(cluster, set_as_default=False) as client,
    ):
        yield client


def sweep(out: str, versions: int = 5, **how: Any) -> fl.Sweep:
    return fl.sweep(TABLES, {"quorum": [2, 3]}, out=out, versions=versions, progress=False, **how)


def records(done: fl.Sweep) -> list[Any]:
    assert (len(done.runs), done.failed) == (2, {})
    return [record(run.folder) for run in done]


def test_processes_give_the_same_runs_although_one_is_killed(
    here: Path, caplog: pytest.LogCaptureFixture
) -> None:
    wanted = records(sweep("here", epochs=2))
    trained(here)
    caplog.clear()
    Path("signals/15").write_text(str(int(signal.SIGKILL)))
    assert records(sweep("processes", jobs=2, epochs=2)) == wanted
    assert "Another one repeats its work" in caplog.text
    assert caplog.text.count("training.epochs has no effect") == 1  # both runs warn of it
    assert "training.learning_rate" not in caplog.text


def test_a_run_that_crashes_each_process_only_fails(here: Path) -> None:
    experiment = toy.write_toy(here / "project")
    crash = "        if self.rate > 1:\n            __import__('ctypes').string_at(0)\n"
    line = "        mine = self.client_indices(client)\n"
    (here / "project/clouds.py").write_text(toy.TASK.replace(line, crash + line))
    grid = {"task.parameters.rate": [0.5, 2]}
    done = fl.sweep(experiment, grid, jobs=2, out="s", progress=False)
    assert ["Segmentation fault" in why for why in done.failed.values()] == [True]
    assert [run.status for run in done] == ["finished"]
    assert (done.folder / "table.csv").exists()
    assert any('clouds.py", line' in log.read_text() for log in Path("s/logs").iterdir())


def test_a_worker_removes_the_copies_of_killed_workers_and_no_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", None)
    killed = (
        "import os, pathlib; from fluffle.sweeps.run_copies import temporary_folder\n"
        "with temporary_folder() as folder: pathlib.Path(folder, 'run').touch(); os._exit(0)"
    )
    with temporary_folder() as in_use:
        Path(in_use, "run").touch()
        subprocess.run([sys.executable, "-c", killed], check=True)
        assert len([*tmp_path.glob("*/run")]) == 2
        with temporary_folder():
            assert [*tmp_path.glob("*/run")] == [Path(in_use, "run")]


def test_a_full_disk_is_named_on_the_machine_that_has_it() -> None:
    copy, folder = Path("/scratch/copy"), Path("runs/s/base")
    full = write_error(copy, OSError(errno.ENOSPC, "No space left on device"))
    said = text_for_sweep(str(full), copy, folder)
    assert all(word in said for word in (socket.gethostname(), str(copy), "TMPDIR"))
    assert text_for_sweep(f"see {copy}/log", copy, folder) == "see runs/s/base/log"


@pytest.mark.nightly
def test_runs_travel_to_a_cluster_and_back_although_a_worker_is_killed(
    here: Path, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted = records(sweep("here"))
    trained(here)
    Path("signals/30").write_text(str(int(signal.SIGKILL)))
    # When the runs come back after each version, and a finished sweep gets a higher limit
    monkeypatch.setenv(EVERY, "0.000001s")
    sweep("cluster", versions=3, cluster=client)
    done = sweep("cluster", cluster=client.scheduler.address)
    assert trained(here) > 30
    # Then they are the same, and have continued each time
    assert records(done) == wanted
    for run in done:
        assert int(read_run_meta(run.folder)["epoch"]) >= 4
        assert run.verify()
        assert run.summary["folder"] == str(run.folder)
    assert not [path for path in done.folder.iterdir() if path.suffix in (".new", ".old")]


def test_a_folder_that_is_too_large_to_travel_fails_its_run(
    here: Path, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    sweep("cluster", versions=2)
    monkeypatch.setattr(archives, "MAX_BYTES", 1000)
    failed = sweep("cluster", cluster=client).failed
    assert ["a sweep moves at most" in why for why in failed.values()] == [True] * 2


@pytest.mark.parametrize("how", [{"jobs": 2}, {"slots": 2}, {"clock": "real"}])
def test_what_a_cluster_would_ignore_is_refused(here: Path, how: dict[str, Any]) -> None:
    with pytest.raises(fl.UserError, match=r"--cluster.* Remove --"):
        sweep("cluster", cluster="tcp://127.0.0.1:1", **how)


@pytest.mark.nightly
def test_after_sigterm_each_process_leaves_a_checkpoint(here: Path) -> None:
    # Given runs without an end, one of which sends SIGTERM to the sweep
    task = TASK.replace("os.kill(os.getpid(),", "os.kill(os.getppid(),")
    Path("walk.py").write_text(task)
    Path("walk.toml").write_text(to_toml(TABLES | {"experiment": {"versions": 10**6}}))
    Path("signals/50").write_text(str(int(signal.SIGTERM)))
    words = ["sweep", "walk.toml", "--grid", "quorum=2,3", "--jobs", "2", "--out", "s"]
    done = subprocess.run([sys.executable, "-m", "fluffle", *words], capture_output=True, text=True)
    assert (done.returncode, "To continue" in done.stderr) == (130, True), done.stderr
    assert [*Path("s").glob("*/.checkpoint/1/state.zip")]
