"""What ``make`` installs, and when. A recorder stands in for pip."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs import ROOT


@pytest.fixture
def environment(tmp_path: Path) -> Path:
    """An environment whose programs only print how they were called."""
    (tmp_path / "bin").mkdir()
    for name in ("pip", "python", "fluffle"):
        (tmp_path / "bin" / name).write_text(f'#!/bin/sh\necho {name} "$@"\n')
        (tmp_path / "bin" / name).chmod(0o755)
    return tmp_path


def make_run(environment: Path, *variables: str) -> str:
    # If make has started the tests, its own variables must not reach this make.
    command = ["make", "run", f"VENV={environment}", *variables]
    only_path = {"PATH": os.environ["PATH"]}
    done = subprocess.run(command, cwd=ROOT, env=only_path, capture_output=True, text=True)
    return done.stdout + done.stderr


def test_another_build_of_tensorflow_replaces_the_first_and_stays(environment: Path) -> None:
    assert "requirements/cpu.txt" in make_run(environment)
    assert "pip" not in make_run(environment)
    for extra in ("gpu", "cpu"):
        calls = make_run(environment, f"EXTRA={extra}")
        assert calls.index("uninstall") < calls.index(f"requirements/{extra}.txt")
        assert "pip" not in make_run(environment)


def test_the_newest_versions_replace_the_locked_ones(environment: Path) -> None:
    make_run(environment)
    assert "--upgrade" in make_run(environment, "LOCKED=")


def test_an_environment_of_another_python_is_refused(environment: Path) -> None:
    (environment / "bin/python").write_text("#!/bin/sh\nexit 1\n")
    calls = make_run(environment)
    assert "Run make clean" in calls
    assert "pip" not in calls


def test_an_unknown_extra_is_refused(environment: Path) -> None:
    assert "EXTRA must be cpu or gpu, not cuda" in make_run(environment, "EXTRA=cuda")


def test_a_python3_that_is_too_old_is_passed_over(tmp_path: Path) -> None:
    # Given the python3 of macOS, and a newer one
    (tmp_path / "python3").write_text("#!/bin/sh\nexit 1\n")
    (tmp_path / "python3").chmod(0o755)
    (tmp_path / "python3.14").symlink_to(sys.executable)
    path = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    script = ROOT / "scripts" / "find-python"
    assert subprocess.check_output([script], env=path, text=True) == "python3.14\n"
    # But a Python that the user has named is never replaced
    named = subprocess.run([script, "python3"], env=path, capture_output=True, text=True)
    assert (named.returncode, named.stdout) == (2, "")
    assert "needs Python 3.14" in named.stderr


def test_without_a_python_a_package_manager_gets_one(tmp_path: Path) -> None:
    (tmp_path / "uv").write_text('#!/bin/sh\necho "$@" > called; echo installed\n')
    (tmp_path / "uv").chmod(0o755)
    (tmp_path / "uname").symlink_to(shutil.which("uname"))
    script, path = ROOT / "scripts" / "find-python", {"PATH": str(tmp_path)}
    done = subprocess.run([script], cwd=tmp_path, env=path, capture_output=True, text=True)
    assert (done.stdout, done.stderr.count("\n")) == (".venv/bin/python\n", 1)
    assert (tmp_path / "called").read_text() == "venv --seed --python 3.14 .venv\n"


def test_a_python_without_zstandard_gets_one_line() -> None:
    program = "import sys; sys.modules['_zstd'] = None; from fluffle.cli import main; main()"
    words = [sys.executable, "-c", program, "run", "mnist"]
    done = subprocess.run(words, capture_output=True, text=True)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    assert "lacks Zstandard" in done.stderr


@pytest.mark.parametrize(
    ("tool", "command"),
    [
        ("conda", "conda create"),
        ("micromamba", "micromamba create"),
        ("uv", "uv venv --seed"),
        ("python3", "python3 -m pip install"),
    ],
)
def test_if_no_python_can_be_had_the_command_for_one_is_printed(
    tool: str, command: str, tmp_path: Path
) -> None:
    (tmp_path / tool).symlink_to(shutil.which("false"))
    (tmp_path / "uname").symlink_to(shutil.which("uname"))
    script = ROOT / "scripts" / "find-python"
    path = {"PATH": str(tmp_path)}
    done = subprocess.run([script], cwd=tmp_path, env=path, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (2, "")
    assert f"\n    {command} " in done.stderr
    # The Python that this command installs also makes the other environments
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/python").symlink_to(sys.executable)
    assert subprocess.check_output([script], cwd=tmp_path, env=path) == b".venv/bin/python\n"
