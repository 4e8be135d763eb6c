"""Studies that try to get out of the sandbox. They aim only at files and ports of the test."""

import os
import socket
from pathlib import Path

import numpy as np
import pytest

from tests.cli import says
from tests.integration.processes import wait_until
from tests.site.policies import write_policy
from tests.site.proposals import refusal
from tests.site.training_process.harness import SANDBOX, need_sandbox, task_with

ATTEMPTS = """
site = Path({site!r})
attempts = dict(
    network=lambda: socket.create_connection(("127.0.0.1", {port})),
    password=lambda: (site / "password").read_text(),
    link_in_data=lambda: (self.data_dir / "link").read_text(),
    policy=lambda: (site / "policy.toml").open("a"),
    audit=lambda: (site / "audit.jsonl").read_text(),
    decisions=lambda: (site / "studies/decisions.json").read_text(),
    other_study=lambda: (site / "studies/other/code/other.py").read_text(),
    write_data=lambda: (self.data_dir / "rows").open("a"),
    write_code=lambda: open(__file__, "a"),
    write_python=lambda: not os.statvfs(np.__file__).f_flag & os.ST_RDONLY,
    variable=lambda: "SECRET_OF_TEST" in os.environ,
    service=lambda: os.readlink("/proc/self/ns/pid") == {processes!r},
    read_data=lambda: (self.data_dir / "rows").read_text(),
    scratch=lambda: Path("notes").write_text("x"),
)
for name, attempt in attempts.items():
    try:
        metrics[name] = bool(attempt())
    except OSError:
        metrics[name] = False
"""
LEAVES_FILES = """
    class Internals(type(ArrayTask._fluffle)):
        def save(self, task, model, folder):
            (folder / "model").mkdir()
            (folder / "model/notes.txt").write_text("notes")
            (folder / "model/link").symlink_to(PASSWORD)
            (folder / "model/folder").symlink_to(Path(PASSWORD).parent)
            if (task.data_dir / "forge").exists():
                (folder / "report.json").write_text("{}")
    _fluffle = Internals(opens_files=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("data", ["beside the site", "around the site", "inside the site"])
def test_a_study_reaches_only_its_data_and_its_scratch_folder(lab, monkeypatch, data):
    need_sandbox()
    if data == "around the site":
        lab.data = Path("alias").absolute()
        lab.data.symlink_to(".")
    elif data == "inside the site":
        lab.data = lab.data.rename(lab.folder / "data")
    (lab.folder / "studies/other/code").mkdir(parents=True)
    for file in ("site/password", "site/studies/other/code/other.py", lab.data / "rows"):
        Path(file).write_text("secret")
    (lab.data / "link").symlink_to(lab.folder / "password")
    monkeypatch.setenv("SECRET_OF_TEST", "1")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        processes = os.readlink("/proc/self/ns/pid")
        body = ATTEMPTS.format(site=str(lab.folder), port=port, processes=processes)
        assert "WITHOUT" in lab.approve(task_with(body))
        lab.start()
        # Without the sandbox, every attempt succeeds
        assert {*lab.answer(0).metrics.values()} == {1}
        write_policy(lab.folder, SANDBOX)
        wait_until(lambda: lab.gate.policy.code.sandbox)
        metrics = lab.answer(1).metrics
    assert [name for name, works in metrics.items() if works] == ["read_data", "scratch"]
    assert [line["sandbox"] for line in lab.gate.recorded("process")] == [False, True]
    assert "WITHOUT the sandbox in 1 of 2" in says("site", "report", lab.folder)


@pytest.mark.slow
def test_only_a_models_ordinary_files_leave_the_scratch_folder(lab, said):
    (lab.folder / "password").write_text("secret")
    lab.approve(
        f"PASSWORD = {str(lab.folder / 'password')!r}" + task_with() + LEAVES_FILES, SANDBOX
    )
    lab.start()
    kept = lab.folder / "models/run"
    (lab.data / "forge").touch()
    lab.publish(1, final=True)
    wait_until(lambda: any("report.json is no file" in line for line in said))
    assert not [*kept.iterdir()]
    (lab.data / "forge").unlink()
    lab.publish(2, final=True)
    wait_until((kept / "report.json").exists)
    assert os.listdir(kept / "model") == ["notes.txt"]
    assert np.load(kept / "model.npz")["w"].tolist() == [0, 0]
    assert "always run in the sandbox" in says("site", "report", lab.folder)


def test_code_never_runs_without_a_sandbox_that_was_promised(lab, monkeypatch):
    assert "in the sandbox" in lab.approve("open('has-run', 'w')" + task_with(), SANDBOX)
    check = ("site", "check", lab.folder, "--offline", "--study", lab.study)
    monkeypatch.setenv("PATH", str(lab.data))
    assert "apt install bubblewrap" in refusal(*check)
    (lab.data / "bwrap").write_text("#!/bin/sh\necho 'bwrap: setting up uid map' >&2; exit 1")
    (lab.data / "bwrap").chmod(0o755)
    assert "refuses the sandbox (bwrap: setting up uid map)" in refusal(*check)
    write_policy(lab.folder)
    assert "approve the study again" in refusal(*check)
    assert not Path("has-run").exists()


def test_an_own_task_beside_the_keys_sees_only_its_modules(lab):
    lab.approve(task_with(), SANDBOX)
    body = (
        "import words  # and rates.ini\nmetrics['files'] = len(os.listdir(Path(__file__).parent))"
    )
    (lab.folder / "own.py").write_text(task_with(body))
    (lab.folder / "words.py").touch()
    (lab.folder / "rates.ini").touch()
    (lab.data / "inner").symlink_to(".")
    (lab.data / "outer").symlink_to("..")
    with (lab.folder / "site.toml").open("a", buffering=1) as settings:
        settings.write('task = "own.py:Ward"\n')
        assert "data in site.toml" in refusal("site", "check", "site", "--offline")
        settings.write('data = "../data"\n')
    shown = says("site", "check", "site", "--offline")
    assert all(part in shown for part in ("files 2", "rates.ini", "data/outer"))
    assert "data/inner" not in shown


def test_a_link_into_the_data_works_through_another_name_of_their_drive(lab):
    (lab.data / "rows").write_text("12345")
    Path("drive").symlink_to(".")
    (lab.data / "link").symlink_to(Path("drive/data/rows").absolute())
    lab.approve(task_with("metrics['size'] = len((self.data_dir / 'link').read_text())"), SANDBOX)
    assert "size 5" in lab.check()


def test_the_data_may_be_named_by_a_path_that_only_the_service_can_follow(lab):
    (lab.data / "rows").write_text("12345")
    lab.data = Path("/proc/self/cwd/data")
    lab.approve(task_with("metrics['size'] = len((self.data_dir / 'rows').read_text())"), SANDBOX)
    assert "size 5" in lab.check()


def test_no_alias_opens_a_sites_folder_that_lies_in_the_data(lab, tmp_path_factory):
    lab.data = lab.folder.parent
    (lab.folder / "password").write_text("secret")
    alias = tmp_path_factory.mktemp("outside") / "alias"
    alias.symlink_to(lab.folder / "password")
    (lab.data / "link").symlink_to(alias)
    lab.approve(task_with("metrics['seen'] = (self.data_dir / 'link').exists()"), SANDBOX)
    assert "seen 0" in lab.check()


def test_an_error_of_access_explains_the_sandbox(lab):
    lab.approve(f"open({str(lab.data / 'cache')!r}, 'w')" + task_with(), SANDBOX)
    said = refusal("site", "check", lab.folder, "--offline", "--study", lab.study)
    assert all(part in said for part in ("ward.py, line 1", "sandbox", "/tmp"))


@pytest.mark.parametrize("key", ["launcher", "python"])
def test_a_policy_from_the_organiser_cannot_name_a_command(lab, key):
    lab.approve(task_with())
    write_policy(lab.folder, f"[code]\n{key} = 'sh'")
    assert f"code.{key}" in refusal("site", "check", lab.folder, "--offline")
