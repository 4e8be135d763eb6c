"""The locks and the extras have wheels for every platform that README names.

uv only resolves them here. Nothing is installed or run for another platform.
"""

import re
import subprocess
import sys
import tomllib

import pytest

from tests.docs import ROOT

pytestmark = [pytest.mark.network, pytest.mark.nightly]

#: Linux with glibc 2.28 or newer, and macOS 14 or newer.
PLATFORMS = ("x86_64-manylinux_2_28", "aarch64-manylinux_2_28", "aarch64-apple-darwin")
PYTHON = (ROOT / ".python-version").read_text().strip()
EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
#: The locks that the Makefile and the Dockerfile install with one command.
WITHOUT_TENSORFLOW = ("aggregator", "torch", "torch-base")
LOCKS = ("cpu build dev", "gpu build dev", "extras", "cpu build", "gpu build", *WITHOUT_TENSORFLOW)

on_every_platform = pytest.mark.parametrize("platform", PLATFORMS)


@pytest.fixture(autouse=True)
def macos_14(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MACOSX_DEPLOYMENT_TARGET", "14.0")


def pins(text: str) -> set[str]:
    return set(re.findall(r"^[\w.-]+==\S+", text, re.M))


def resolve(platform: str, *inputs: str) -> set[str]:
    """The packages that these inputs need there, if no compiler may be used."""
    target = ("--python-platform", platform, "--python-version", PYTHON, "--only-binary", ":all:")
    options = ("--quiet", "--overrides", "requirements/overrides.in")
    command = [sys.executable, "-m", "uv", "pip", "compile", *target, *options, *inputs]
    # The cache first: otherwise, each of these calls would ask the index about every package again.
    done = subprocess.run([*command, "--offline"], cwd=ROOT, capture_output=True, text=True)
    if done.returncode:
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, f"{inputs}: {done.stderr}"
    return pins(done.stdout)


def builds_of_tensorflow(packages: set[str]) -> list[str]:
    return [pin for pin in packages if re.match(r"tensorflow(-cpu)?==", pin)]


@on_every_platform
def test_every_lock_has_wheels_and_lacks_no_dependency(platform: str) -> None:
    for names in LOCKS:
        files = [f"requirements/{name}.txt" for name in names.split()]
        locked = pins("".join((ROOT / file).read_text() for file in files))
        # An override replaces the lock's version, so the lock is also a constraint.
        packages = resolve(platform, *files, "--constraint", files[0])
        assert packages <= locked, names
        assert len(builds_of_tensorflow(packages)) == (names not in WITHOUT_TENSORFLOW), names


@on_every_platform
@pytest.mark.parametrize("left_out", ["cpu", "gpu"])
def test_all_extras_have_wheels(platform: str, left_out: str) -> None:
    extras = [f"--extra={extra}" for extra in EXTRAS if extra != left_out]
    packages = resolve(platform, "pyproject.toml", *extras)
    assert len(builds_of_tensorflow(packages)) == 1


def test_these_tests_know_every_lock() -> None:
    files = {file.stem for file in (ROOT / "requirements").glob("*.txt")}
    assert files == set(" ".join(LOCKS).split())
