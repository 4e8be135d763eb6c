"""How the agent finds a Python, or gets one. Scripts stand in for the tools that download."""

import shlex
import shutil
import sys
from pathlib import Path

import pytest

from fluffle.hosts import probe
from fluffle.hosts.agent import programs, pythons
from fluffle.hosts.agent.connection import HostError
from fluffle.hosts.installations import PYTHON as VERSION

#: Without its packages, this Python is described sooner.
PYTHON = f"exec {shlex.quote(sys.executable)} -S"
#: Runs a file as ``python -E -B FILE`` does, but reports another version.
OTHER_VERSION = """
import collections, runpy, sys
from importlib import metadata
sys.version = {name!r}
sys.version_info = collections.namedtuple("Version", "major minor micro releaselevel")(*{parts})
del sys.argv[:3]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
CONDA = 'while [ "$1" != --prefix ]; do shift || exit; done; cp -R ~/download "$2"'
UV = 'cp -R ~/download "$UV_PYTHON_INSTALL_DIR/cpython"'
OWN_FOLDER = "mkdir -p ~/cache/python"


def write_program(file: Path, *lines: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("\n".join(["#!/bin/sh", *lines, ""]))
    file.chmod(0o755)


def write_python(file: Path, name: str, parts: tuple[int, int, int, str]) -> None:
    code = OTHER_VERSION.format(name=name, parts=parts)
    write_program(file, f'{PYTHON} -c {shlex.quote(code)} "$@"')


def found_in(home: Path) -> list[str]:
    found = pythons.supported(VERSION, str(home / "cache"), str(Path(probe.__file__).parents[2]))
    return [str(Path(one["path"]).relative_to(home)) for one in found]


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The home of a host that has only Python 3.10, and whose pip reaches no index."""
    write_python(tmp_path / "bin/python3", "3.10.12", (3, 10, 12, "final"))
    write_program(tmp_path / "download/bin/python3", f'{PYTHON} "$@"')
    for name in ("cp", "mkdir"):
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))
    (tmp_path / "pip").mkdir()
    (tmp_path / "pip/__init__.py").touch()
    (tmp_path / "pip/__main__.py").write_text("raise SystemExit('ERROR: no index')")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(programs, "_PREFIXES", "")  # this machine's own tools would download
    return tmp_path


def test_conda_installs_a_missing_python_once(home: Path) -> None:
    write_program(home / "bin/conda", OWN_FOLDER, CONDA)
    assert found_in(home) == ["cache/python/conda/bin/python3"]
    (home / "bin/conda").unlink()
    assert found_in(home) == ["cache/python/conda/bin/python3"]


@pytest.mark.parametrize("tool", ["conda", "mamba", "micromamba"])
def test_the_hosts_own_channels_serve_if_conda_forge_fails(home: Path, tool: str) -> None:
    only_mirror = 'case "$*" in *--override-channels* | *"-c conda-forge"*) exit 1; esac'
    write_program(home / "bin" / tool, only_mirror, OWN_FOLDER, CONDA)
    assert found_in(home) == ["cache/python/conda/bin/python3"]


def test_pip_brings_uv_if_conda_fails(home: Path) -> None:
    write_program(home / "bin/conda", OWN_FOLDER, CONDA, "exit 1")
    write_program(home / "wheel/bin/uv", OWN_FOLDER, UV)
    (home / "pip/__main__.py").write_text(
        "import shutil, sys\n"
        f"shutil.copytree({str(home / 'wheel')!r}, sys.argv[sys.argv.index('--target') + 1])"
    )
    assert found_in(home) == ["cache/python/cpython/bin/python3"]


def test_a_python_from_a_failed_download_is_never_used(home: Path) -> None:
    write_program(home / "bin/uv", OWN_FOLDER, UV, "echo error: cut off", "exit 1")
    for _ in range(2):
        with pytest.raises(HostError, match=r"uv: error: cut off.*UV_PYTHON_INSTALL_MIRROR=URL"):
            found_in(home)


def test_the_remedy_is_an_index_if_pip_cannot_get_uv(home: Path) -> None:
    with pytest.raises(HostError, match=f"no Python {VERSION}.*ERROR: no index.*PIP_INDEX_URL=URL"):
        found_in(home)


def test_only_the_version_of_the_centre_counts(home: Path) -> None:
    write_python(home / "bin/python3", "3.99.0", (3, 99, 0, "final"))
    write_program(home / f"bin/python{VERSION}", f'{PYTHON} "$@"')
    assert found_in(home) == [f"bin/python{VERSION}"]
