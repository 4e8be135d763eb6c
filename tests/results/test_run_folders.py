"""Folders of new runs: one for each, and none for a run that was refused."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import fluffle as fl
from fluffle.results.run_folders import new_folder
from tests.toy import TABLES, write_toy


def test_runs_that_begin_at_the_same_time_get_a_folder_each(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ThreadPoolExecutor(16) as starters:
        found = list(starters.map(new_folder, ["first"] * 64))
    assert len(set(found)) == 64
    assert all(folder.is_dir() for folder in found)


def test_a_run_that_is_refused_leaves_no_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_toy(tmp_path)
    with pytest.raises(fl.UserError, match="Missing"):
        fl.run(TABLES, **{"task.name": "clouds.py:Missing"}, progress=False)
    assert not (tmp_path / "runs").exists()


def test_a_new_folder_stays_with_its_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_toy(tmp_path)
    run = fl.run(TABLES, clock="virtual", versions=1, progress=False)
    assert run.folder.parent.name == "runs"
    assert (run.folder / "ledger.sqlite").is_file()
